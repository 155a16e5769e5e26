"""The journal's adapter for SQLite. It uses write-ahead logging, and syncs every commit to disk."""

from __future__ import annotations

import os
import re
import sqlite3
import time
from contextlib import suppress
from functools import partial
from typing import Any, Callable, Iterable, Sequence

from palm.errors import JournalError
from palm.journal import forks, named_pipes, sqlite_checkpoints, sqlite_returning
from palm.ports.journal import TIMEOUT_S, Dialect, Row, Statement, execute_each
from palm.private_files import create_private_file

LOCK_TIMEOUT_S = 10.0
"""How long a transaction waits for another writer. A writer normally holds the database lock for only milliseconds, but
holds it longer if the writer's process is frozen.
"""

_PAGE_BYTES = 8192
"""The page size of a new file. SQLite makes several system calls for each page, so twice its default saves a fifth of
the CPU time of a large commit. Still larger pages slow down small commits.
"""
_LOCK_RETRY_S = 0.001
lock_backoff = 0.0
"""The pause between attempts to lock, as a share of the wait so far. Only `palm check` raises it, to save CPU time."""
_WRITE_LOCK_BYTE = 120
_FAILURES = (sqlite3.Error, OverflowError, UnicodeEncodeError)


class SqliteDatabase:
    """A SQLite database file. The first connection creates the file and its directory.

    If `connector` is given, it opens the connections, which must be in autocommit mode and usable on any thread.
    """

    dialect: Dialect = "sqlite"

    def __init__(self, path: str, connector: Callable[[], sqlite3.Connection] | None = None) -> None:
        self._connector = connector or self._open
        self.path = os.path.abspath(os.path.expanduser(path))
        self.url = f"sqlite:///{self.path}"

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Load the pickle of a `Table` or `Query`, in which earlier releases wrote no connector."""
        vars(self).update({"_connector": self._open} | state)

    def connect(self) -> SqliteConnection:
        try:
            os.makedirs(os.path.dirname(self.path), mode=0o700, exist_ok=True)  # payloads may be private
            raw = self._connector()
        except (OSError, sqlite3.Error) as error:
            raise JournalError(f"the journal {self.url} cannot be opened: {error}", "refused") from error
        path = os.path.realpath(self.path)
        connection = SqliteConnection(raw, self.url, partial(named_pipes.notify, path))
        try:
            forks.register(connection, path)
            # Retry, because SQLite ignores its busy timeout when several processes switch a new file to WAL mode at
            # once.
            _execute_when_unlocked(connection, "PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            connection.execute("PRAGMA foreign_keys = ON")
            if sqlite_checkpoints.IS_NEEDED:
                connection.checkpoints = sqlite_checkpoints.Checkpoints(connection.execute, path, self._connector)
        except JournalError:
            connection.close()
            raise
        return connection

    def _open(self) -> sqlite3.Connection:
        create_private_file(self.path)
        raw = sqlite3.connect(self.path, timeout=_lock_timeout_s(), isolation_level=None, check_same_thread=False)
        raw.execute(f"PRAGMA page_size = {_PAGE_BYTES}")
        return raw

    def listen(self, *channels: str) -> named_pipes.PipeListener:
        with forks.postponing_forks():
            self.connect().close()  # Create the database file first, because the named pipe copies its permissions.
        return named_pipes.PipeListener(os.path.realpath(self.path), *channels)


def _lock_timeout_s() -> float:
    return min(LOCK_TIMEOUT_S, TIMEOUT_S.get())


def _execute_when_unlocked(connection: SqliteConnection, sql: str) -> None:
    deadline = (began := time.monotonic()) + _lock_timeout_s()
    while True:
        try:
            connection.execute(sql)
            return
        except JournalError as error:
            if error.reason != "unavailable":
                raise
            if time.monotonic() > deadline:
                if pid := _writer_pid(connection.url.removeprefix("sqlite:///")):
                    error.args = (f"{error}: resume or kill process {pid}",)
                raise
        time.sleep(max(_LOCK_RETRY_S, lock_backoff * (time.monotonic() - began)))


def _writer_pid(path: str) -> int | None:
    """Return the id of the other process that has the database's write lock, if Linux reveals it.

    The lock is on one byte of the `-shm` file. Asking with `fcntl` would need a descriptor of that file, and closing
    the descriptor would release all of this process's own locks on it.
    """
    with suppress(OSError), open("/proc/locks") as locks:
        file = os.stat(f"{os.path.realpath(path)}-shm")
        name = f"{os.major(file.st_dev):02x}:{os.minor(file.st_dev):02x}:{file.st_ino}"
        for pid, start, end in re.findall(rf"\d: POSIX +ADVISORY +WRITE (\d+) {name} (\d+) (\d+)", locks.read()):
            if int(start) <= _WRITE_LOCK_BYTE <= int(end) and int(pid) != os.getpid():
                return int(pid)
    return None


class SqliteConnection:
    """Implements `palm.journal.pool.Connection` for a connection in autocommit mode."""

    is_reusable = True
    checkpoints: sqlite_checkpoints.Checkpoints | None = None

    def __init__(self, raw: sqlite3.Connection, url: str, publish: Callable[[str, str], None]) -> None:
        """Wrap a connection. After a commit, `publish` is called with the channel and text of each notification."""
        self._publish = publish
        self._notifications: dict[tuple[str, str], None] = {}
        self._raw = raw
        self._returning = None if sqlite_returning.IS_BUILT_IN else sqlite_returning.Returning(raw)
        self.url = url
        self._is_read_only = self._refuses_writes = False
        self.is_open = True

    @property
    def changes(self) -> int:
        """The number of rows that this connection has changed so far."""
        return self._raw.total_changes

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        try:
            self._update_write_protection(sql)
            if self._returning is not None:
                return self._returning.execute(sql, parameters)
            return self._raw.execute(sql, parameters).fetchall()
        except _FAILURES as error:
            raise self._journal_error(error) from error

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        return execute_each(self.execute, statements)

    def commit_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        return self.execute_batch(statements)

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> None:
        try:
            self._update_write_protection(sql)
            self._raw.executemany(sql, rows)
        except _FAILURES as error:
            raise self._journal_error(error) from error

    def defer(self, sql: str, parameters: Sequence[Any] = ()) -> None:
        self.execute(sql, parameters)

    def notify(self, channel: str, text: str = "") -> None:
        self._notifications[channel, text] = None

    def begin(self, read_only: bool) -> None:
        self._notifications.clear()
        self._is_read_only = read_only
        if read_only:
            self.execute("BEGIN DEFERRED")
            return
        self._lock()
        if self.checkpoints is not None and self.checkpoints.is_due():
            self.checkpoints.run()
            self.rollback()  # only a transaction that begins after the checkpoint can reset the log
            self._lock()

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        self.begin(read_only=True)
        return self.execute_batch(queries)

    def _lock(self) -> None:
        # Poll for the write lock here. SQLite's busy handler sleeps for up to 100 ms between attempts, which would let
        # a process that commits in a loop starve the other processes.
        self.execute("PRAGMA busy_timeout = 0")
        try:
            _execute_when_unlocked(self, "BEGIN IMMEDIATE")
        finally:
            self.execute(f"PRAGMA busy_timeout = {LOCK_TIMEOUT_S * 1000:.0f}")

    def commit(self) -> None:
        self.execute("COMMIT")
        for channel, text in self._notifications:
            self._publish(channel, text)

    def rollback(self) -> None:
        if self._raw.in_transaction:
            self.execute("ROLLBACK")

    def confirm(self) -> None:
        self.rollback()  # SQLite shows a commit only once it is on disk

    def close(self) -> None:
        if self.checkpoints is not None:
            self.checkpoints.close()
        self._raw.close()
        self.is_open = False

    def _update_write_protection(self, sql: str) -> None:
        """Make SQLite refuse writes in a read-only transaction, and allow them in others.

        Changing the setting discards all prepared statements, so it waits for a statement that might write.
        """
        if self._refuses_writes != self._is_read_only and not sql.startswith(("SELECT", "BEGIN DEFERRED", "ROLLBACK")):
            self._raw.execute(f"PRAGMA query_only = {int(self._is_read_only)}")
            self._refuses_writes = self._is_read_only

    def _journal_error(self, error: Exception) -> JournalError:
        journal = f"the journal {self.url}"
        match getattr(error, "sqlite_errorcode", 0) & 0xFF:
            case sqlite3.SQLITE_FULL:
                return JournalError(f"{journal} cannot be written: the disk is full", "full")
            case sqlite3.SQLITE_IOERR:
                return JournalError(f"{journal} had a {error}: is the disk full, or a quota exceeded?", "full")
            case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_PROTOCOL:
                return JournalError(f"{journal} is locked by another process, which may be frozen", "unavailable")
            case sqlite3.SQLITE_CONSTRAINT | sqlite3.SQLITE_MISMATCH | sqlite3.SQLITE_TOOBIG:
                return JournalError(f"{journal} rejected a value: {error}", "data")
        if not isinstance(error, sqlite3.Error):
            return JournalError(f"{journal} rejected a value: {error}", "data")
        is_too_old = sqlite3.sqlite_version_info < (3, 34)
        hint = f" (this is SQLite {sqlite3.sqlite_version}, but PALM needs 3.34 or later)" if is_too_old else ""
        return JournalError(f"{journal} cannot be used: {error}{hint}", "refused")
