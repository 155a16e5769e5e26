"""Leads the connections that servers open to other PostgreSQL servers to the simulated database.

A module that creates its engine on import has read its URL before the simulation exists. The drivers' parameters are
replaced before they resolve a name or open a socket, so nothing is sent to the real address.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any

from palm.errors import HarnessError
from palm.sim.libraries import asyncpg, psycopg, psycopg2
from palm.sim.services.postgres.addresses import Destination, destination_of
from palm.sim.services.postgres.server import NAME, PostgresServer
from palm.sim.services.service import LOOPBACK
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.unsupported.refusals import POSTGRES
from palm.sim.user_code.unsupported.refused_calls import refusal

_SESSION_PARAMETERS = (
    "options",
    "application_name",
    "fallback_application_name",
    "client_encoding",
    "connect_timeout",
    "tcp_user_timeout",
    "keepalives",  # libpq ignores `tcp_user_timeout` if this is 0
    "keepalives_idle",  # these three tell the bridge that a connection may be PALM's own
    "keepalives_interval",
    "keepalives_count",
)
"""The parameters of libpq that a redirected connection keeps. The others select a server, or authenticate with it."""


class Redirects:
    """Decides which connections of one simulation are redirected.

    `declared` is the database that a scenario declares. A scenario has no test that could need a real database, so
    the connections of all its code are redirected.
    """

    def __init__(self, server: PostgresServer, declared: Destination | None) -> None:
        self.server = server
        self._is_scenario = declared is not None
        self._database = None if declared is None else declared.database
        self._redirected: set[str] = set()
        self._used_by_test: set[str] = set()

    def patch_drivers(self, patches: Patches) -> None:
        """Make the installed drivers follow these decisions, until `patches` are restored."""
        for name, driver in {"psycopg": psycopg, "psycopg2": psycopg2, "asyncpg": asyncpg}.items():
            # If a version of the driver lacks the function, its connections are refused when they use their socket.
            with suppress(ImportError, AttributeError):
                driver.redirect_connections(self._redirect, patches.set, import_module(name))

    def is_off_limits(self, destination: Destination) -> bool:
        """Whether the destination is a real server that the calling code must not reach."""
        if destination.port == str(self.server.port):
            return False
        return self._is_scenario or current_environment() is not None or destination.address in self._redirected

    def _redirect(self, wanted: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]] | None:
        """Record that the calling code is connecting, and return the simulated database if it must get that instead.

        Raises:
            HarnessError: The caller may use neither database.
        """
        destination = destination_of(wanted)
        address = destination.address
        if not self.is_off_limits(destination):
            self._used_by_test.add(address)
            return None
        if not self._is_scenario and not _is_in_server():
            raise _error(self._advice_for_test(address) if address in self._redirected else POSTGRES)
        self._check_name(destination.database)
        self._redirected.add(address)
        if address in self._used_by_test:
            self._used_by_test.remove(address)
            warnings.warn(self._advice_for_test(address), RuntimeWarning, stacklevel=1)
        kept = {name: wanted[name] for name in _SESSION_PARAMETERS if name in wanted}
        login = {"host": LOOPBACK, "port": self.server.port, "user": NAME, "password": self.server.password}
        # Without `hostaddr` and `sslmode`, libpq would take them from the environment.
        return "", {**kept, **login, "dbname": NAME, "hostaddr": LOOPBACK, "sslmode": "disable"}

    def _check_name(self, database: str) -> None:
        if database in (NAME, self._database):
            return
        if self._database is not None:
            raise _error(
                f"two PostgreSQL databases are in use, {self._database!r} and {database!r}, but the simulator has only "
                "one, in which their tables would be mixed; if they may share a database, give both the same URL"
            )
        self._database = database

    def _advice_for_test(self, address: str) -> str:
        return (
            f"the test connects to the real PostgreSQL server at {address}, but its servers are redirected from there "
            f"to the simulated database: connect to the URL that `sim.postgres()` returns, {self.server.url}"
        )


def _is_in_server() -> bool:
    if (process := current_process()) is not None:
        return process.state.is_server
    return current_environment() is not None  # a constructor runs once before its process exists


def _error(reason: str) -> HarnessError:
    environment = current_environment()
    return refusal(reason, None if environment is None else environment.world)
