"""`PooledJournal`, the connection pooling and schema migration that the SQLite and PostgreSQL journals share."""

from __future__ import annotations

import os
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Callable, Iterator, Protocol, Sequence, TypeVar, cast
from weakref import ref

from palm.errors import JournalError
from palm.journal.connection_limits import advice_for, reached_limit
from palm.journal.forks import postponing_forks
from palm.journal.old_tasks import upgrade_tasks
from palm.journal.schema import MIGRATIONS, Migration
from palm.journal.subscriptions import Listener, Subscriptions, pause_listeners
from palm.journal.upgrade import upgrade
from palm.ports.journal import TIMEOUT_S, Dialect, Row, Statement, Transaction, confirming, journal_timeout

MAX_CONNECTIONS = 8
"""The maximum number of concurrent transactions of one client. Any further transaction waits for a free connection.
PostgreSQL allows only 100 connections in total by default.
"""

ACQUIRE_TIMEOUT_S = 30.0

TRIM_DELAY_S = 5.0
"""How long after a burst of concurrent transactions all idle connections but one are closed."""

FREED_CONNECTION_WAITS_S = 0.02, 0.1, 0.3
"""The pauses before each attempt to get a listener's connection, which counts until its server process has exited."""

KEEP_NONE_S = 60.0
"""For how long after `make_room` no idle connection is kept."""

LISTEN_TIMEOUT_S = 5.0
"""How long a new listener waits for an answer. Behind a full pooler, it holds one session while awaiting another."""

MAX_OPENING_BATCHES = 4
"""How many batches of a server's old tasks get their names when the journal is opened. `palm journal migrate` names all
of them, and a worker those that it is about to run.
"""

Result = TypeVar("Result")


class Connection(Transaction, Protocol):
    """One connection to a database. Its methods raise only JournalError."""

    is_reusable: bool
    """False if the server is read-only. After a failover, a new connection may reach the new primary."""

    def begin(self, read_only: bool) -> None: ...
    def commit(self) -> None: ...
    def rollback(self) -> None: ...
    def close(self) -> None: ...

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        """Begin a read-only transaction, and run its only queries. The `commit` that follows takes no round trip."""

    def confirm(self) -> None:
        """Roll back, and wait until all that this connection has seen is durable. Raises if it may be out of date."""


class PostgresSession(Protocol):
    """The part of a connection to PostgreSQL that other threads may use."""

    backend_pid: int
    is_pooled: bool

    def cancel(self) -> None: ...


class Database(Protocol):
    url: str
    dialect: Dialect

    def connect(self) -> Connection: ...
    def listen(self, *channels: str) -> Listener | None: ...


class PooledJournal:
    """Implements `palm.ports.journal.Journal`. Each open transaction has its own connection."""

    failures = (JournalError,)

    def __init__(
        self, database: Database, migrations: Sequence[Migration] = MIGRATIONS, *, migrates: bool = True
    ) -> None:
        self.url = database.url
        self.dialect = database.dialect
        self._database = database
        self._connections = set[ref[Connection]]()
        """The connections for transactions, whether idle or in use. A `WeakSet` cannot be copied thread-safely."""
        self._migrations = migrations
        self._is_migrated = not migrates
        self._may_have_old_tasks = migrates
        self._may_lack_connection = False
        """Whether a connection has been refused, or a listener has lost its own, since the last transaction."""
        self._keeps_none_until = 0.0
        self._fork_guard = postponing_forks if self.dialect == "sqlite" else nullcontext
        self._trim_timers: dict[int, threading.Timer] = {}
        self._idle: dict[int, list[Connection]] = {}
        """The idle connections by process id. A forked child must neither use nor close the connections that its parent
        opened.
        """
        self._semaphores: dict[tuple[int, bool], threading.Semaphore] = {}
        """Semaphores that limit concurrent transactions, keyed by process id and by whether the transaction needs
        SQLite's write lock. Writers wait on a semaphore because they would otherwise have to poll for SQLite's write
        lock.
        """
        self._subscriptions: dict[int, dict[tuple[str, ...], Subscriptions]] = {}
        """The subscriptions to the journal's notification channels, keyed by the ID of the process that is
        listening.
        """

    def now(self) -> float:
        return time.time()

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        with self._reserving_connection(read_only):
            yield from self._transact(read_only)

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        with self._reserving_connection(read_only=True):
            connection, results = self._begin(lambda connection: connection.read(queries))
            with contextmanager(self._complete)(connection, read_only=True):
                return results

    @contextmanager
    def _reserving_connection(self, read_only: bool) -> Iterator[None]:
        key = os.getpid(), self.dialect == "sqlite" and not read_only
        semaphore = self._semaphores.get(key) or self._semaphores.setdefault(
            key, threading.Semaphore(1 if key[1] else MAX_CONNECTIONS)
        )
        timeout_s = min(ACQUIRE_TIMEOUT_S, TIMEOUT_S.get())
        if not semaphore.acquire(timeout=timeout_s):
            raise JournalError(f"the journal {self.url} has been busy for {timeout_s:.3g} s", "unavailable")
        try:
            with self._fork_guard():
                if not self._is_migrated:
                    self._migrate()
                    self._upgrade_tasks(read_only)
                elif self._may_have_old_tasks and not read_only:
                    self._upgrade_tasks(read_only)
                yield
        finally:
            semaphore.release()

    def subscribe(self, channel: str, callback: Callable[[str], None], *others: str) -> Callable[[], object]:
        channels = channel, *others
        new = Subscriptions(self.url, partial(self._open_listener, channels), self._on_connection_failed)
        return self._subscriptions.setdefault(os.getpid(), {}).setdefault(channels, new).add(callback)

    def _open_listener(self, channels: Sequence[str]) -> Listener | None:
        with journal_timeout(LISTEN_TIMEOUT_S):
            # Get a connection for transactions first. After a restart of the database, listeners could take them all.
            if self._may_lack_connection:
                connection, _ = self._begin(lambda connection: connection.read([]))
                self._release(connection)
            return self._database.listen(*channels)

    def _on_connection_failed(self) -> None:
        self._may_lack_connection = self.dialect == "postgresql"

    def make_room(self, refusal: Exception, limit: str) -> None:
        """Give up the listeners and the idle connections, because the database has refused one of the application's."""
        self._keeps_none_until = time.monotonic() + KEEP_NONE_S
        self._trim(keep=0)
        pause_listeners(self.url, f"{refusal}. {advice_for(limit)}")

    def connect_unpooled(self) -> Connection:
        """Open a connection that the caller must close. It waits neither for the pool nor for a migration."""
        return self._database.connect()

    def postgres_sessions(self) -> list[PostgresSession]:
        """Return the connections of a PostgreSQL journal, including those that other threads are using."""
        connections = [reference() for reference in self._connections.copy()]
        return cast("list[PostgresSession]", list(filter(None, connections)))  # the caller has checked the dialect

    def close(self) -> None:
        for subscriptions in self._subscriptions.pop(os.getpid(), {}).values():
            subscriptions.close()
        self._trim(keep=0)

    def _trim(self, keep: int) -> None:
        """Close the idle connections, except for the `keep` most recently used ones."""
        if timer := self._trim_timers.pop(os.getpid(), None):
            timer.cancel()
        idle = self._idle.get(os.getpid(), [])
        with self._fork_guard(), suppress(IndexError):  # another thread may take the last connection
            while len(idle) > keep:
                idle.pop(0).close()

    def _migrate(self) -> None:
        upgrade(contextmanager(self._transact), self.dialect, self.url, self._migrations)
        self._is_migrated = True

    def _upgrade_tasks(self, read_only: bool) -> None:
        """Convert old tasks. A reader goes on if that fails, as on a standby, and so does a role without the right."""
        try:
            upgrade_tasks(contextmanager(self._transact), self.dialect, MAX_OPENING_BATCHES)
        except JournalError as error:
            if error.reason != "refused":
                if read_only:
                    return
                raise
        self._may_have_old_tasks = False

    def _transact(self, read_only: bool) -> Iterator[Transaction]:
        connection, _ = self._begin(lambda connection: connection.begin(read_only))
        yield from self._complete(connection, read_only)

    def _complete(self, connection: Connection, read_only: bool) -> Iterator[Transaction]:
        try:
            with confirming(connection.confirm, read_only):
                yield connection
                connection.commit()
        except BaseException:  # re-raised
            try:
                connection.rollback()
            except JournalError:
                connection.close()
                self._trim(keep=0)  # they probably lead to the same failed or demoted server
            else:
                self._release(connection)
            raise
        self._release(connection)

    def _begin(self, begin: Callable[[Connection], Result]) -> tuple[Connection, Result]:
        """Return a connection on which `begin` has succeeded, and its result."""
        deadline = time.monotonic() + TIMEOUT_S.get()
        while True:
            try:
                connection, is_new = self._idle[os.getpid()].pop(), False
            except LookupError:
                connection, is_new = self._connect(), True
                self._connections.add(ref(connection, self._connections.discard))
            try:
                return connection, begin(connection)
            except JournalError as error:
                connection.close()
                # Otherwise try another connection, because the server or a fork may have closed this idle one.
                if is_new or (self.dialect == "sqlite" and error.reason == "unavailable"):
                    raise
                if time.monotonic() >= deadline:
                    self._trim(keep=0)  # they probably lead to the same frozen server
                    raise
            except BaseException:  # Ctrl-C or a thread's time limit must not leave the write lock held
                connection.close()
                raise

    def _connect(self) -> Connection:
        """Open a connection. At the database's limit, this worker's listeners give up theirs for it."""
        try:
            return self._database.connect()
        except JournalError as error:
            self._on_connection_failed()
            if reached_limit(error) and pause_listeners(self.url, str(error)):
                for wait_s in FREED_CONNECTION_WAITS_S:
                    time.sleep(wait_s)
                    with suppress(JournalError):
                        return self._database.connect()
            raise

    def _release(self, connection: Connection) -> None:
        self._may_lack_connection = False
        if not connection.is_reusable or time.monotonic() < self._keeps_none_until:
            connection.close()
            return
        pid = os.getpid()
        idle = self._idle.setdefault(pid, [])
        idle.append(connection)
        if len(idle) > 1 and pid not in self._trim_timers:
            timer = self._trim_timers[pid] = threading.Timer(TRIM_DELAY_S, self._trim, [1])
            timer.name, timer.daemon = "palm-journal-trim", True
            timer.start()
