"""Points Django's PostgreSQL databases at the simulation's PostgreSQL server.

Django connects to the databases in its settings, and never sees the URL that `sim.postgres()` returns. So the settings
are changed while the simulation runs, and the project needs no change.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

from palm.sim.libraries.django.project import is_configured
from palm.sim.services.postgres.addresses import destination_of
from palm.sim.services.postgres.server import NAME, PostgresServer
from palm.sim.services.service import LOOPBACK
from palm.sim.user_code import web_test
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches

PRIVATE_NAMES = {"django.db.backends.postgresql.base:DatabaseWrapper._connection_pools": "each process has its own"}
_ADDRESS_OPTIONS = ("ssl", "service", "hostaddr", "dbname", "target_session_attrs")
"""The prefixes of libpq's options that would lead to another server, or reject the simulation's."""


def redirect_django(server: PostgresServer, patches: Patches) -> None:
    """Replace Django's default PostgreSQL database, and in a web test all others, until `patches` are restored."""
    if not is_configured():
        return
    connections = sys.modules["django.db"].connections
    with suppress(sys.modules["django.core.exceptions"].ImproperlyConfigured):  # it needs psycopg or psycopg2
        wrapper = import_module("django.db.backends.postgresql.base").DatabaseWrapper
        _bypass_blockers(wrapper, server, patches)
        if hasattr(wrapper, "pool"):  # since Django 5.1
            _separate_pools(wrapper, patches)
    # Other tests may use a real database through a second alias.
    for alias in list(connections) if web_test.is_running() else ["default"]:
        if _is_postgres(connections, alias):
            _redirect_alias(connections, alias, server, patches)

    def close_connections() -> None:
        options = {"initialized_only": True} if sys.modules["django"].VERSION >= (4, 1) else {}
        for connection in connections.all(**options):
            if _uses(connection, server):
                connection.close()

    patches.undo.append(close_connections)


def merged_databases() -> list[str]:
    """Return the names of the different databases that `redirect_django` would replace with one."""
    if not web_test.is_running() or not is_configured():
        return []
    databases = sys.modules["django.db"].connections.settings.values()
    names = {str(settings["NAME"]) for settings in databases if "postg" in settings["ENGINE"]}  # or PostGIS
    return sorted(names) if len(names) > 1 else []


def _is_postgres(connections: Any, alias: str) -> bool:
    try:
        return bool(connections[alias].vendor == "postgresql")
    except (ImportError, sys.modules["django.core.exceptions"].ImproperlyConfigured):
        if alias == "default":
            raise
        return False  # the tests need not have the driver of a database that they never use


def _redirect_alias(connections: Any, alias: str, server: PostgresServer, patches: Patches) -> None:
    original = connections[alias]
    settings = original.settings_dict
    patches.undo += partial(connections.__setitem__, alias, original), partial(settings.update, dict(settings))
    settings.update(NAME=NAME, USER=NAME, PASSWORD=server.password, HOST=LOOPBACK, PORT=server.port)
    settings["OPTIONS"] = {
        name: value for name, value in settings["OPTIONS"].items() if not name.startswith(_ADDRESS_OPTIONS)
    }
    del connections[alias]  # pytest-django may have a transaction open on it


def _bypass_blockers(wrapper: Any, server: PostgresServer, patches: Patches) -> None:
    """Allow connections to the simulation's database. pytest-django blocks all others, to protect real data."""

    def ensure_connection(self: Any) -> None:
        if not _uses(self, server):
            super(wrapper, self).ensure_connection()
        elif self.connection is None:
            with self.wrap_database_errors:
                self.connect()

    patches.set(wrapper, "ensure_connection", ensure_connection)


def _separate_pools(wrapper: Any, patches: Patches) -> None:
    """Give each simulated process its own pools. The test connects without one, which would need real threads."""
    pools: defaultdict[object, dict[str, Any]] = defaultdict(dict)
    get_pool = wrapper.pool.fget
    patches.set(wrapper, "_connection_pools", property(lambda self: pools[current_process()]))
    patches.set(wrapper, "pool", property(lambda self: current_process() and get_pool(self)))


def _uses(connection: Any, server: PostgresServer) -> bool:
    settings = connection.settings_dict
    destination = destination_of({"host": settings["HOST"], "port": settings["PORT"]})
    return destination.address == f"localhost:{server.port}"
