"""Ends the threads of in-memory and read-only DuckDB databases, and starts them again in each worker.

Without them, a fork would run each query on one thread, and crash when it closes the database.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

from palm.process.preload.heap import Heap

_WITHOUT_THREADS = {"threads": "1", "async_threads": "0"}
"""DuckDB counts the calling thread in the first setting. Older versions lack the second."""


class DuckDbThreads:
    def __init__(self, heap: Heap) -> None:
        self._connections = heap.instances_of("duckdb", "DuckDBPyConnection")
        self._settings: list[tuple[Any, dict[str, str]]] = []

    def end(self) -> bool:
        """Return False if a database does not allow it, as with `lock_configuration`."""
        while self._connections:
            duckdb, connection = sys.modules["duckdb"], self._connections.pop()
            try:
                # A cursor leaves the connection's result and transaction alone.
                with suppress(duckdb.ConnectionException), connection.cursor() as cursor:  # unless it is closed
                    rows = cursor.execute("SELECT name, value FROM duckdb_settings()").fetchall()
                    settings = {name: value for name, value in rows if _WITHOUT_THREADS.get(name, value) != value}
                    _apply(cursor, {name: _WITHOUT_THREADS[name] for name in settings})
                    self._settings.append((connection, settings))
            except duckdb.Error:
                return False
        return True

    def restart(self) -> None:
        while self._settings:  # a reference here would keep a database open that the program has dropped
            connection, settings = self._settings.pop()
            with suppress(sys.modules["duckdb"].ConnectionException), connection.cursor() as cursor:  # a hook closed it
                _apply(cursor, settings)


def _apply(cursor: Any, settings: dict[str, str]) -> None:
    for name, value in settings.items():
        cursor.execute(f"SET {name} = {value}")
