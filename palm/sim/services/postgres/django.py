"""Points Django's default database at the simulation's PostgreSQL server."""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from typing import Any

from palm.sim.services.postgres.server import NAME, PostgresServer
from palm.sim.services.service import LOOPBACK
from palm.sim.user_code.patches import Patches


def redirect_django(server: PostgresServer, patches: Patches) -> None:
    """If Django's default database is PostgreSQL, replace it with the simulation's until `patches` are restored."""
    if "django.db" not in sys.modules or not sys.modules["django.conf"].settings.configured:
        return
    connections = sys.modules["django.db"].connections
    _bypass_blockers(server, patches)
    original = connections["default"]
    if original.vendor == "postgresql":
        settings = connections.settings["default"]
        patches.undo += partial(connections.__setitem__, "default", original), partial(settings.update, dict(settings))
        settings.update(NAME=NAME, USER=NAME, PASSWORD=server.password, HOST=LOOPBACK, PORT=server.port)
        settings["OPTIONS"] = {
            name: value for name, value in settings["OPTIONS"].items() if not name.startswith(("ssl", "service"))
        }
        del connections["default"]  # pytest-django may have a transaction open on it

    def close_connections() -> None:
        for connection in connections.all(initialized_only=True):
            if _uses(connection, server):
                connection.close()
                connection.close_pool()

    patches.undo.append(close_connections)


def _bypass_blockers(server: PostgresServer, patches: Patches) -> None:
    """Allow connections to the simulation's database. pytest-django blocks all others, to protect real data."""
    try:
        wrapper = import_module("django.db.backends.postgresql.base").DatabaseWrapper
    except sys.modules["django.core.exceptions"].ImproperlyConfigured:  # neither psycopg nor psycopg2 is installed
        return

    def ensure_connection(self: Any) -> None:
        if not _uses(self, server):
            super(wrapper, self).ensure_connection()
        elif self.connection is None:
            with self.wrap_database_errors:
                self.connect()

    patches.set(wrapper, "ensure_connection", ensure_connection)


def _uses(connection: Any, server: PostgresServer) -> bool:
    return str(connection.settings_dict["PORT"]) == str(server.port)
