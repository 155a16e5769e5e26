"""`PooledJournal`, the connection pooling and schema migration that the SQLite and PostgreSQL journals share."""

from __future__ import annotations

import os
import threading
import time
from contextlib import contextmanager
from functools import partial
from typing import Callable, Iterator, Protocol, Sequence

from palm.errors import JournalError
from palm.journal.schema import MIGRATIONS, Migration, is_current, migrate
from palm.journal.subscriptions import Listener, Subscriptions
from palm.ports.journal import Dialect, Transaction

MAX_CONNECTIONS = 8
"""The maximum number of concurrent transactions in one process. Any further transaction waits for a free connection.
PostgreSQL allows only 100 connections in total by default.
"""

ACQUIRE_TIMEOUT_S = 30.0


class Connection(Transaction, Protocol):
    """One connection to a database. Its methods raise only JournalError."""

    def begin(self, read_only: bool) -> None: ...
    def commit(self) -> None: ...
    def rollback(self) -> None: ...
    def close(self) -> None: ...


class Database(Protocol):
    url: str
    dialect: Dialect

    def connect(self) -> Connection: ...
    def listen(self, channel: str) -> Listener: ...


class PooledJournal:
    """Implements `palm.ports.journal.Journal`. Each open transaction has its own connection."""

    def __init__(self, database: Database, migrations: Sequence[Migration] = MIGRATIONS) -> None:
        self.url = database.url
        self.dialect = database.dialect
        self._database = database
        self._migrations = migrations
        self._is_migrated = False
        self._idle: dict[int, list[Connection]] = {}
        """The idle connections by process id. A forked child must neither use nor close the connections that its parent
        opened.
        """
        self._semaphores: dict[tuple[int, bool], threading.Semaphore] = {}
        """Semaphores that limit concurrent transactions, keyed by process id and by whether the transaction needs
        SQLite's write lock. Writers wait on a semaphore because they would otherwise have to poll for SQLite's write
        lock.
        """
        self._subscriptions: dict[int, dict[str, Subscriptions]] = {}
        """The subscriptions to the journal's notification channels, keyed by the ID of the process that is
        listening.
        """

    def now(self) -> float:
        return time.time()

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        key = os.getpid(), self.dialect == "sqlite" and not read_only
        semaphore = self._semaphores.get(key) or self._semaphores.setdefault(
            key, threading.Semaphore(1 if key[1] else MAX_CONNECTIONS)
        )
        if not semaphore.acquire(timeout=ACQUIRE_TIMEOUT_S):
            raise JournalError(f"the journal {self.url} has been busy for {ACQUIRE_TIMEOUT_S:g} s", "unavailable")
        try:
            if not self._is_migrated:
                self._migrate()
            with self._transaction(read_only) as tx:
                yield tx
        finally:
            semaphore.release()

    def subscribe(self, channel: str, callback: Callable[[str], None]) -> Callable[[], object]:
        channels = self._subscriptions.setdefault(os.getpid(), {})
        return channels.setdefault(channel, Subscriptions(partial(self._database.listen, channel))).add(callback)

    def close(self) -> None:
        for subscriptions in self._subscriptions.pop(os.getpid(), {}).values():
            subscriptions.close()
        for connection in self._idle.pop(os.getpid(), []):
            connection.close()

    def _migrate(self) -> None:
        with self._transaction(read_only=True) as tx:
            is_needed = not is_current(tx, self.dialect, self.url, self._migrations)
        if is_needed:
            with self._transaction(read_only=False) as tx:
                migrate(tx, self.dialect, self.url, self._migrations)
        self._is_migrated = True

    @contextmanager
    def _transaction(self, read_only: bool) -> Iterator[Transaction]:
        connection = self._begin(read_only)
        try:
            yield connection
            connection.commit()
        except BaseException:  # re-raised
            try:
                connection.rollback()
            except JournalError:
                connection.close()
            else:
                self._release(connection)
            raise
        self._release(connection)

    def _begin(self, read_only: bool) -> Connection:
        while True:
            try:
                connection, is_new = self._idle[os.getpid()].pop(), False
            except LookupError:
                connection, is_new = self._database.connect(), True
            try:
                connection.begin(read_only)
                return connection
            except JournalError:
                connection.close()
                # Otherwise try another connection, because the database server may have closed this idle one.
                if is_new or self.dialect == "sqlite":
                    raise

    def _release(self, connection: Connection) -> None:
        self._idle.setdefault(os.getpid(), []).append(connection)
