"""Leads the connections that servers open to other PostgreSQL servers to the simulated database.

A module that creates its engine on import has read its URL before the simulation exists. The drivers' parameters are
replaced before they resolve a name or open a socket, so nothing is sent to the real address.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any

from palm.errors import HarnessError
from palm.sim.services.postgres.addresses import Destination, destination_of
from palm.sim.services.postgres.server import NAME, PostgresServer
from palm.sim.services.service import LOOPBACK
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.unsupported.refusals import POSTGRES
from palm.sim.user_code.unsupported.refused_calls import refusal

_SESSION_PARAMETERS = ("options", "application_name", "fallback_application_name", "client_encoding", "connect_timeout")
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

    def is_off_limits(self, destination: Destination) -> bool:
        """Whether the destination is a real server that the calling code must not reach."""
        if destination.port == str(self.server.port):
            return False
        return self._is_scenario or current_environment() is not None or destination.address in self._redirected

    def redirect(self, destination: Destination) -> bool:
        """Record that the calling code is connecting, and return whether it must get the simulated database instead.

        Raises:
            HarnessError: The caller may use neither database.
        """
        address = destination.address
        if not self.is_off_limits(destination):
            self._used_by_test.add(address)
            return False
        if not self._is_scenario and not _is_in_server():
            raise _error(self._advice_for_test(address) if address in self._redirected else POSTGRES)
        self._check_name(destination.database)
        self._redirected.add(address)
        if address in self._used_by_test:
            self._used_by_test.remove(address)
            warnings.warn(self._advice_for_test(address), RuntimeWarning, stacklevel=1)
        return True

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


def redirect_drivers(redirects: Redirects, patches: Patches) -> None:
    """Make the installed drivers follow `redirects`, until `patches` are restored."""
    for patch in (_patch_psycopg, _patch_psycopg2, _patch_asyncpg):
        # If a version of the driver lacks the function, its connections are refused later, when they use their socket.
        with suppress(ImportError, AttributeError):
            patch(redirects, patches)


def _patch_psycopg(redirects: Redirects, patches: Patches) -> None:
    psycopg = import_module("psycopg")
    parse = psycopg.Connection._get_connection_params
    parse_async = psycopg.AsyncConnection._get_connection_params

    def parameters_from(real: Callable[..., Any]) -> object:
        def parameters(conninfo: str, **options: Any) -> Any:
            wanted = psycopg.conninfo.conninfo_to_dict(conninfo, **options)
            if redirects.redirect(destination_of(wanted)):
                return real("", **_libpq_parameters(redirects.server, wanted))
            return real(conninfo, **options)

        return staticmethod(parameters)

    patches.set(psycopg.Connection, "_get_connection_params", parameters_from(parse))
    patches.set(psycopg.AsyncConnection, "_get_connection_params", parameters_from(parse_async))


def _patch_psycopg2(redirects: Redirects, patches: Patches) -> None:
    psycopg2 = import_module("psycopg2")
    real = psycopg2._connect

    def connect(dsn: str, *args: Any, **options: Any) -> Any:
        wanted = psycopg2.extensions.parse_dsn(dsn)
        if redirects.redirect(destination_of(wanted)):
            dsn = psycopg2.extensions.make_dsn(**_libpq_parameters(redirects.server, wanted))
        return real(dsn, *args, **options)

    patches.set(psycopg2, "_connect", connect)


def _libpq_parameters(server: PostgresServer, wanted: Mapping[str, Any]) -> dict[str, Any]:
    kept = {name: wanted[name] for name in _SESSION_PARAMETERS if name in wanted}
    # Without `hostaddr` and `sslmode`, libpq would take them from the environment.
    return {**kept, **_login(server), "dbname": NAME, "hostaddr": LOOPBACK, "sslmode": "disable"}


def _patch_asyncpg(redirects: Redirects, patches: Patches) -> None:
    connect_utils = import_module("asyncpg.connect_utils")
    real = connect_utils._parse_connect_arguments

    def parse(**arguments: Any) -> Any:
        without_tls = {**arguments, "ssl": False}  # production's certificates need not exist here
        addresses, wanted, _ = real(**without_tls)
        first = addresses[0]
        host, port = first.rsplit(".", 1) if isinstance(first, str) else first  # a Unix socket ends in `.PORT`
        if redirects.redirect(destination_of({"host": host, "port": port, "dbname": wanted.database})):
            arguments = {**without_tls, **_login(redirects.server), "database": NAME}
        return real(**arguments)

    patches.set(connect_utils, "_parse_connect_arguments", parse)


def _login(server: PostgresServer) -> dict[str, Any]:
    return {"host": LOOPBACK, "port": server.port, "user": NAME, "password": server.password}
