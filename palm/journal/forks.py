"""Closes the connections to SQLite journals before the process forks.

SQLite records in memory which file locks the process holds. A forked child inherits the record but not the locks, so
even its new connections to the file take no lock. When the parent closes its last connection, it sees no other user and
deletes the write-ahead log, in which the child keeps committing. See https://sqlite.org/howtocorrupt.html, section 2.
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import contextmanager, nullcontext
from typing import Iterator, Protocol
from weakref import WeakKeyDictionary

from palm.errors import JournalError

FORK_TIMEOUT_S = 15.0
"""How long a fork waits for other threads' transactions, which may themselves wait 10 s for SQLite's write lock."""


class Connection(Protocol):
    is_open: bool

    def close(self) -> None: ...


_gate = threading.RLock()
_busy_threads: list[int] = []
_connections: WeakKeyDictionary[Connection, tuple[int, str]] = WeakKeyDictionary()
"""The process id and the file of each connection."""


@contextmanager
def postponing_forks() -> Iterator[None]:
    """Make other threads wait with forking until the block has ended. Use registered connections only in this block."""
    thread = threading.get_ident()
    with nullcontext() if thread in _busy_threads else _gate:  # a fork may already be waiting for this thread
        _busy_threads.append(thread)
    try:
        yield
    finally:
        _busy_threads.remove(thread)


def register(connection: Connection, path: str) -> None:
    """Close the connection before the next fork. Raises JournalError if the process has inherited one to that file."""
    for reference in _connections.keyrefs():
        other = reference()
        if other is not None and other.is_open and _connections[other][1] == path and not _is_own(other):
            raise JournalError(
                f"the journal sqlite:///{path} was in use when this process was forked, and SQLite would lose data: "
                "fork before using it (with uWSGI, set lazy-apps), start processes with 'spawn', or use PostgreSQL"
            )
    _connections[connection] = os.getpid(), path


def _is_own(connection: Connection) -> bool:
    return _connections[connection][0] == os.getpid()


def _before_fork() -> None:
    _gate.acquire()
    deadline = time.monotonic() + FORK_TIMEOUT_S
    while _busy_threads:
        if threading.get_ident() in _busy_threads or time.monotonic() > deadline:
            return  # `register` refuses the files in the child
        time.sleep(0.001)
    for connection in filter(_is_own, list(_connections)):
        connection.close()


def _after_fork_in_child() -> None:
    _busy_threads[:] = [thread for thread in _busy_threads if thread == threading.get_ident()]
    _gate.release()


os.register_at_fork(before=_before_fork, after_in_parent=_gate.release, after_in_child=_after_fork_in_child)
