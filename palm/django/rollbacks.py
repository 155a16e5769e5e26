"""Runs certain `on_commit` callbacks whenever a transaction has undone nothing.

Django drops a callback at any rollback, even that of a block which has only read, and after a commit if an earlier
callback raises. It has no signal for the end of a transaction, so a `_Watch` wraps the methods that end one. If a
connection has no watch, or the watch is unsure, Django's own rule applies.

A block that has only read may have failed just before its writes, such as a final `bulk_update`. Its rollback therefore
counts as harmless only if the transaction was `READ ONLY`. Writes to another database prove nothing, because they may
be just an audit log.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from contextlib import contextmanager
from typing import Any, Callable, Iterator

from django.db import connections
from django.db.backends.signals import connection_created

_QUERY = re.compile(r"[\s(]*(SELECT|WITH)\b", re.IGNORECASE)
_CONTROL = re.compile(r"\s*(SAVEPOINT|RELEASE|ROLLBACK|SET)\b", re.IGNORECASE)


class UnlessUndone(ABC):
    """The base class of the callbacks that a rollback drops only if it may have undone something."""

    is_undone = False
    """Whether one of the connections on which the callback is registered has dropped it."""

    @abstractmethod
    def __call__(self) -> None:
        """Act on the end of one connection's transaction."""


@contextmanager
def watching_rollbacks() -> Iterator[None]:
    """Watch this thread's connections, and those that any thread opens in the block. A connection keeps its watch."""

    def on_created(connection: Any, **ignored: Any) -> None:
        _watch(connection)

    for connection in connections.all(initialized_only=True):
        _watch(connection)
    connection_created.connect(on_created)
    try:
        yield
    finally:
        connection_created.disconnect(on_created)


def _watch(connection: Any) -> None:
    if _watch_of(connection) is None and hasattr(connection, "run_on_commit"):
        # It goes first, because the project's `execute_wrapper` blocks remove the last one.
        connection.execute_wrappers.insert(0, _Watch(connection))


def _watch_of(connection: Any) -> _Watch | None:
    return next((wrapper for wrapper in connection.execute_wrappers if isinstance(wrapper, _Watch)), None)


class _Watch:
    """Follows one connection's transactions. It is a wrapper of the connection's statements."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._has_read = False
        self._may_have_written = connection.in_atomic_block  # its earlier statements are unknown
        self._commit = connection.commit
        self._rollback = connection.rollback
        self._savepoint_rollback = connection.savepoint_rollback
        connection.commit = self.commit
        connection.rollback = self.rollback
        connection.savepoint_rollback = self.savepoint_rollback

    def __call__(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        text = str(sql)
        if self._connection.autocommit:
            self._forget_statements()
            return execute(sql, *arguments)
        if _QUERY.match(text):
            self._has_read = True
        elif not _CONTROL.match(text):
            self._may_have_written = True
        try:
            return execute(sql, *arguments)
        except BaseException:  # re-raised
            self._may_have_written = True  # it may have been meant to write
            raise

    def commit(self) -> None:
        self._commit()
        self._forget_statements()
        callbacks = self._own_callbacks()
        if callbacks:
            # Run them before the project's callbacks, which may raise, or set a later value.
            pending = self._connection.run_on_commit
            pending[:] = [entry for entry in pending if not isinstance(entry[1], UnlessUndone)]
            for callback in callbacks:
                callback()

    def rollback(self) -> None:
        callbacks = self._own_callbacks()
        undoes_nothing = bool(callbacks) and self._is_only_for_reading()
        self._forget_statements()
        if not undoes_nothing:
            for callback in callbacks:
                callback.is_undone = True
        self._rollback()
        if undoes_nothing:
            for callback in callbacks:
                callback()

    def savepoint_rollback(self, savepoint: str) -> None:
        pending = self._connection.run_on_commit
        callbacks = self._own_callbacks(savepoint)
        undoes_nothing = bool(callbacks) and self._is_only_for_reading()
        self._savepoint_rollback(savepoint)
        if undoes_nothing:
            self._connection.run_on_commit = pending  # the enclosing block may still write
        else:
            for callback in callbacks:
                callback.is_undone = True

    def _forget_statements(self) -> None:
        self._has_read = False
        self._may_have_written = False

    def _own_callbacks(self, savepoint: str | None = None) -> list[UnlessUndone]:
        """Return the pending callbacks of this module's kind, or only those that were added within a savepoint."""
        return [
            callback
            for savepoints, callback, *_ in self._connection.run_on_commit
            if isinstance(callback, UnlessUndone) and (savepoint is None or savepoint in savepoints)
        ]

    def _is_only_for_reading(self) -> bool:
        """Whether the transaction has done nothing but read, and was declared `READ ONLY`."""
        connection = self._connection
        if connection.vendor != "postgresql":
            return False
        has_deferred_work = len(self._own_callbacks()) < len(connection.run_on_commit)
        if has_deferred_work or self._may_have_written or not self._has_read or connection.connection is None:
            return False
        # A query can call a function that writes, and COPY bypasses the wrappers, so the database has the last word.
        try:
            with connection.connection.cursor() as cursor:
                cursor.execute("SELECT txid_current_if_assigned(), current_setting('transaction_read_only')")
                writer_id, read_only = cursor.fetchone()
        except connection.Database.Error:  # the transaction has failed, or the connection is lost
            return False
        return writer_id is None and read_only == "on"
