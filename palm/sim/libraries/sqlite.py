"""The connections of `sqlite3` and aiosqlite that a test has opened. The simulated ones are in `filesystem.sqlite`."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from palm.sim.libraries.wrappers import Opener

PRIVATE_NAMES = {
    "aiosqlite:Connection._connection": "it has the arguments with which to connect again",
    "aiosqlite:Connection._tx": "`orphans` finds the owning process through this queue",
}
CONNECT_ARGUMENTS = ("timeout", "detect_types", "isolation_level", "check_same_thread", "factory")


class RecordedConnection(sqlite3.Connection):
    """An SQLite connection of the tests. Unlike its base class, it allows weak references.

    Attributes:
        palm_database: The name under which it was opened.
        palm_options: The other arguments of `connect`.
        palm_on_statement: Receives each statement, and returns False if it is the recorder's own.
    """

    palm_database: Any
    palm_options: dict[str, Any]
    palm_on_statement: Callable[[str], bool]

    def set_trace_callback(self, trace_callback: Callable[[str], object] | None) -> None:
        """Keep the recorder's callback beside that of the test, because SQLite has room for only one."""
        own = self.palm_on_statement

        def call_both(sql: str) -> None:
            if own(sql) and trace_callback is not None:
                trace_callback(sql)

        super().set_trace_callback(call_both)


def connection_opener(old: Any) -> Opener | None:
    try:
        settings = {name: getattr(old, name) for name in ("isolation_level", "row_factory", "text_factory")}
    except sqlite3.ProgrammingError:  # it is closed
        return None
    database, options = old.palm_database, old.palm_options
    checks_foreign_keys = 0
    with suppress(sqlite3.ProgrammingError):  # it belongs to another thread, and so cannot be used here
        [(checks_foreign_keys,)] = sqlite3.Cursor(old).execute("PRAGMA foreign_keys")
        old.set_authorizer(lambda *args: sqlite3.SQLITE_DENY)  # for its cursors, which would use the test's file

    def open_connection() -> Any:
        connection = sqlite3.connect(database, **options | {"check_same_thread": False})
        connection.execute(f"PRAGMA foreign_keys = {checks_foreign_keys}")
        for name, value in settings.items():
            setattr(connection, name, value)
        return connection

    return open_connection


def aiosqlite_opener(old: Any) -> Opener | None:
    if not isinstance(inner := getattr(old, "_connection", None), RecordedConnection):
        return None
    database, options, row_factory = inner.palm_database, inner.palm_options, inner.row_factory

    async def open_connection() -> Any:
        connection = await sys.modules["aiosqlite"].connect(database, **options)
        connection.row_factory = row_factory
        return connection

    return open_connection
