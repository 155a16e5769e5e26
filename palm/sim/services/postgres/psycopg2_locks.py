"""Lets simulated threads share a psycopg2 connection.

psycopg2 holds a real mutex during a statement. All simulated threads run on one real thread, so a second statement on
the same connection would block the whole simulation. The subclasses here take a simulated lock first.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache, cached_property
from importlib import import_module
from typing import Any

_extensions: Any = import_module("psycopg2.extensions")
_real_connect = import_module("psycopg2._psycopg")._connect


def connect(dsn: str, connection_factory: Any = None, **options: Any) -> Any:
    """Replace `psycopg2._connect`."""
    return _real_connect(dsn, _combined(_Connection, connection_factory or _extensions.connection), **options)


def _locked(base: type, name: str) -> Callable[..., Any]:
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        with getattr(self, "connection", self)._palm_lock:
            return getattr(base, name)(self, *args, **kwargs)

    return method


@cache
def _combined(mixin: type, factory: Any) -> Any:
    """Return a class that puts `mixin` between the user's subclass and psycopg2's own class."""
    if not isinstance(factory, type):
        return factory
    return mixin if issubclass(mixin, factory) else type(factory.__name__, (factory, mixin), {})


class _Connection(_extensions.connection):  # type: ignore[misc]  # psycopg2 has no types
    commit, rollback, close = (_locked(_extensions.connection, name) for name in ("commit", "rollback", "close"))

    @cached_property
    def _palm_lock(self) -> Any:
        return threading.RLock()

    def cursor(self, name: Any = None, cursor_factory: Any = None, *args: Any, **kwargs: Any) -> Any:
        factory = _combined(_Cursor, cursor_factory or self.cursor_factory or _extensions.cursor)
        return super().cursor(name, factory, *args, **kwargs)


class _Cursor(_extensions.cursor):  # type: ignore[misc]  # as above
    execute, executemany, callproc = (
        _locked(_extensions.cursor, name) for name in ("execute", "executemany", "callproc")
    )
