"""Lets all threads of the fakes' process use an SQLite connection, one call at a time, as they can in the simulator.

A fake is imported on one thread and served on others, and the checks then read its database on the first.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from palm.sim.libraries.sqlite import CONNECT_ARGUMENTS

# These release the GIL between asking whether a transaction is open, and beginning or ending it.
_STATEMENTS = "execute", "executemany", "executescript"
_ENDINGS = "commit", "rollback", "__exit__"

_real_connect = sqlite3.connect


def share_connections_between_threads() -> None:
    """Replace `sqlite3.connect` for the rest of this process."""
    for module in sqlite3, sqlite3.dbapi2:
        vars(module)["connect"] = _connect


def _connect(database: Any, *args: Any, **named: Any) -> Any:
    options = dict(zip((*CONNECT_ARGUMENTS, "cached_statements", "uri"), args, strict=False), **named)
    factory = options.get("factory") or sqlite3.Connection
    # Two threads that run the same SQL must not get the same prepared statement.
    options |= {"check_same_thread": False, "cached_statements": 0}
    if isinstance(factory, type):
        options["factory"] = _connection_class(factory)
    return _real_connect(database, **options)


@cache
def _connection_class(base: Any) -> type:
    def __init__(self: Any, *args: Any, **options: Any) -> None:
        self._palm_lock = threading.RLock()
        base.__init__(self, *args, **options)

    def cursor(self: Any, *args: Any, **options: Any) -> Any:
        is_plain = not args and not options and base.cursor is sqlite3.Connection.cursor
        return base.cursor(self, _Cursor) if is_plain else base.cursor(self, *args, **options)

    methods = _locked_methods(base, (*_STATEMENTS, *_ENDINGS))
    return type(base.__name__, (base,), {"__init__": __init__, "cursor": cursor, **methods})


def _locked_methods(base: type, names: Sequence[str]) -> dict[str, Callable[..., Any]]:
    def locked(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: Any, /, *args: Any, **options: Any) -> Any:
            connection: Any = self.connection if isinstance(self, sqlite3.Cursor) else self
            with connection._palm_lock:
                return method(self, *args, **options)

        return call

    return {name: locked(getattr(base, name)) for name in names}


_Cursor = type("Cursor", (sqlite3.Cursor,), _locked_methods(sqlite3.Cursor, _STATEMENTS))
