"""The progress of Django's tasks.

A value that is set in an `atomic` block describes work that may yet be rolled back. It is shown at once, but becomes
the task's checkpoint only through `on_commit`, so Django drops it together with that work. `palm.django.rollbacks`
keeps the callback if a rollback has undone nothing.

Two undocumented attributes of a connection save callbacks, and let the task read a value before its commit. Without
them, each value gets a callback of its own, and the task reads the last committed one.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import Any, Iterator

from django.db import connections

from palm.django.control import find_task
from palm.django.rollbacks import UnlessUndone
from palm.runtime.user_code.envelope import CURRENT, Envelope, current
from palm.wire.metadata import decode_progress

log = logging.getLogger("palm.server")

_unwarned: set[str] = set()
"""The tasks that are running in this process, and have started since the last warning about a lost value."""


def set_progress(value: Any) -> None:
    """Report the running task's progress, which the admin shows within about two seconds.

    The function is cheap enough for a tight loop. Outside a task, as in a view or a test, it does nothing. In a thread
    that the task has started, call it through `contextvars.copy_context().run`. Otherwise the worker logs a warning and
    stores nothing.

    A value that is set in `atomic` blocks is shown at once, except while one holds the write lock of an SQLite journal.
    It becomes the checkpoint when all of these blocks have ended. It is dropped if the process dies first, or if one of
    them rolls back. As with `on_commit`, your own call of `savepoint_rollback` does not count as a rollback.

    The value survives the rollback of a `READ ONLY` transaction of PostgreSQL, unless that has run no query, has had a
    database error or has `on_commit` callbacks. Any other block may have failed just before its writes.

    Args:
        value: Anything that can be encoded as up to 4 KiB of JSON.

    Raises:
        palm.errors.BadRequest: The value is too large.
        TypeError: The value cannot be encoded as JSON.
    """
    if CURRENT.get() is None:
        _warn_of_lost_value()
        return
    message, blocks = current(), _open_blocks()
    if not blocks:
        message.set_progress(value)
        return
    encoded = message._show_progress(value)
    if encoded is None:
        return
    latest = _last_callback(blocks[0])
    if isinstance(latest, _Uncommitted) and latest.shares_fate_with(blocks):
        latest.encoded = encoded  # so that a loop does not add a callback for each row
    else:
        callback = _Uncommitted(message, encoded, blocks)
        for connection in blocks:
            connection.on_commit(callback)


def get_progress(result: Any = None) -> Any:
    """Read the progress of any task, as for a progress bar, or else the running task's checkpoint.

    Args:
        result: A `TaskResult` or its id. Without it, the function returns the running task's last value that was not
            rolled back, with which a later try starts too.

    Returns:
        The value of `set_progress`, decoded from JSON. It is None if there is none, outside a task, and for the result
        of a backend that is not PALM's.

    Raises:
        TaskResultDoesNotExist: Django's exception, if there is no such task or it has expired.
    """
    if result is not None:
        found = find_task(result)
        return found and found.info.progress
    if CURRENT.get() is None:
        return None
    latest = _latest_uncommitted(_open_blocks())
    return current().progress if latest is None else decode_progress(latest.encoded)


class _Uncommitted(UnlessUndone):
    """An `on_commit` callback that makes a value the checkpoint, once each of the connections has committed."""

    def __init__(self, message: Envelope, encoded: bytes, blocks: list[Any]) -> None:
        self.encoded = encoded
        self._message = message
        self._savepoints = _savepoints_of(blocks)
        self._uncommitted = len(blocks)

    def shares_fate_with(self, blocks: list[Any]) -> bool:
        """Whether a value that is set now would be committed or rolled back together with this one."""
        is_last_on_all = all(_last_callback(connection) is self for connection in blocks)
        return is_last_on_all and _savepoints_of(blocks) == self._savepoints

    def __call__(self) -> None:
        self._uncommitted -= 1
        if not self._uncommitted:
            self._message._set_checkpoint(self.encoded)


def _open_blocks() -> list[Any]:
    """Return this thread's connections that are in an `atomic` block."""
    return [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]


def _savepoints_of(blocks: list[Any]) -> dict[Any, list[object]]:
    """Return each connection's open savepoints. Unknown ones are unequal to all others."""
    return {connection: list(getattr(connection, "savepoint_ids", [object()])) for connection in blocks}


def _callbacks(connection: Any) -> Iterator[object]:
    """Yield the callbacks that are waiting for a commit, newest first. A rollback removes those that it affects."""
    for entry in reversed(getattr(connection, "run_on_commit", ())):
        match entry:
            case (_, callback, *_):
                yield callback


def _last_callback(connection: Any) -> object:
    return next(_callbacks(connection), None)


def _latest_uncommitted(blocks: list[Any]) -> _Uncommitted | None:
    """Return the last value that is waiting for a commit."""
    for connection in blocks:
        for callback in _callbacks(connection):
            if isinstance(callback, _Uncommitted) and not callback.is_undone:
                return callback
    return None


@contextmanager
def warning_of_lost_values(id: str) -> Iterator[None]:
    """While this task runs, warn if a thread without a task sets progress. Guessing whose it is could give one task
    the checkpoint of another.
    """
    _unwarned.add(id)
    try:
        yield
    finally:
        _unwarned.discard(id)


def _warn_of_lost_value() -> None:
    if _unwarned:
        _unwarned.clear()
        log.warning(
            "the progress is not stored, because set_progress was called in a thread that has no task: "
            "start the thread's work with contextvars.copy_context().run"
        )
