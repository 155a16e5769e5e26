"""The interface to the journal: the SQL database that stores named jobs and tasks so that they survive restarts.

`palm.journal` implements the interface with SQLite and PostgreSQL, and `palm.sim.journal` implements it for the
simulator. The same SQL statements run on all three implementations. Every method blocks, so never call one on an event
loop.
"""

from __future__ import annotations

import hashlib
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Callable, ContextManager, Iterable, Iterator, Literal, Protocol, Sequence

from palm.errors import JournalError, PalmError

Dialect = Literal["sqlite", "postgresql"]
Row = tuple[Any, ...]
Statement = tuple[str, Sequence[Any]]
"""The text of one SQL statement, and its parameters."""

MAX_BUFFERED_BYTES = 4_096
"""The size up to which a row's values are written into the SQL text, which saves round trips but doubles bytes."""

TIMEOUT_S: ContextVar[float] = ContextVar("journal_timeout_s", default=float("inf"))
"""The current thread's limit on each wait for the database. Set it with `journal_timeout`."""

TCP_DEFAULTS = {
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "3",
    "tcp_user_timeout": "15000",
}
"""libpq's TCP settings for PALM's own connections, by which the simulator also recognizes them."""

DEFAULT_TIMEOUT_S = 60.0
"""The limit in `timed_transaction` for a caller that has no timeout of its own."""

MIN_TIMEOUT_S = 2.0
"""The lowest limit, which is libpq's for connecting. A healthy database can need a good part of it under load."""

_CONFIRMS_READS: ContextVar[bool] = ContextVar("journal_confirms_reads", default=False)


class PlannerHint(str):
    """A statement that only tunes PostgreSQL's planner until the end of the transaction, and whose rows nobody reads.

    A journal that has joined the application's transaction skips it, or the application's queries would get it too.
    """


@lru_cache(maxsize=256)
def channel_id(channel: str) -> str:
    """Return a name for the channel that is valid as a file name and as a PostgreSQL identifier."""
    return f"palm_{hashlib.sha256(channel.encode()).hexdigest()[:16]}"


@contextmanager
def journal_timeout(seconds: float) -> Iterator[None]:
    """Within the block, raise an "unavailable" JournalError if a connection, a lock or an answer takes this long."""
    token = TIMEOUT_S.set(max(seconds, MIN_TIMEOUT_S))
    try:
        yield
    finally:
        TIMEOUT_S.reset(token)


@contextmanager
def timed_transaction(journal: Journal, timeout_s: float | None, *, read_only: bool = False) -> Iterator[Transaction]:
    """Open a transaction under `journal_timeout`."""
    with journal_timeout(timeout_s or DEFAULT_TIMEOUT_S), journal.transaction(read_only=read_only) as tx:
        yield tx


@contextmanager
def confirmed_reads() -> Iterator[None]:
    """Within the block, confirm read-only transactions too. Use it if a read may find an operation's work done."""
    token = _CONFIRMS_READS.set(True)
    try:
        yield
    finally:
        _CONFIRMS_READS.reset(token)


@contextmanager
def confirming(confirm: Callable[[], None], read_only: bool) -> Iterator[None]:
    """For adapters: call `confirm` after the block's transaction if it needs a confirmation that no commit gives."""
    try:
        yield
    except PalmError as error:
        if type(error) is not JournalError:  # an answer, such as NoSuchTask, and not a failure of the database
            confirm()
        raise
    if read_only and _CONFIRMS_READS.get():
        confirm()


def execute_each(execute: Callable[..., list[Row]], statements: Sequence[Statement]) -> list[list[Row]]:
    """For adapters without a network: implement `Transaction.execute_batch`."""
    results = []
    try:
        for sql, parameters in statements:
            results.append(execute(sql, parameters))
    except JournalError as error:
        error.statement_index = len(results)
        raise
    return results


class Transaction(Protocol):
    """An open transaction on the journal database. Only the thread that opened the transaction may use it.

    SQL statements use `?` as the placeholder for parameters. Each parameter, and each value in a returned row, is None,
    int, float, str or bytes; a parameter may also be a bytearray. Text must not contain NUL, which PostgreSQL cannot
    store. To continue after a statement has failed, roll back to a `SAVEPOINT`.
    """

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        """Run one statement and return its rows. Use `RETURNING` to learn which rows a change affected."""

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        """Run statements in order and in one round trip, and return the rows of each.

        Each sees the effects of the earlier ones. If one fails, its error is raised, and the later ones do not run.
        A JournalError has that statement's position as `statement_index`.
        """

    def commit_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        """Like `execute_batch`, but a writing transaction may also commit in that round trip.

        Any later statements of the block then form a new transaction, without this one's locks and settings.
        """

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> None:
        """Run one statement for each row of parameters. Until the transaction has called `execute`, the statement may
        be buffered, in which case a later statement or the commit raises its error.
        """

    def defer(self, sql: str, parameters: Sequence[Any] = ()) -> None:
        """Run one statement, whose rows are not needed, before the next `execute` or the commit.

        It shares the round trip of that call, which may raise its error. PostgreSQL receives the last deferred
        statements and the commit as one message, unless one has large binary values or hundreds of values. A process
        that freezes therefore never holds a lock that they take.
        """

    def notify(self, channel: str, text: str = "") -> None:
        """Publish one short line of text on a notification channel. Subscribers in all processes receive the text, but
        only if the transaction commits.
        """


class Journal(Protocol):
    """A thread-safe handle on a journal. The first transaction connects, and creates or migrates the tables."""

    @property
    def url(self) -> str:
        """The journal's URL without its password, for use in log and error messages."""

    @property
    def dialect(self) -> Dialect: ...

    @property
    def failures(self) -> tuple[type[Exception], ...]:
        """The exceptions with which a transaction can fail without rolling back the caller's own work."""

    def now(self) -> float:
        """Return the Unix time, for comparison with times stored in the journal. In the simulator, this is simulated
        time.
        """

    def transaction(self, *, read_only: bool = False) -> ContextManager[Transaction]:
        """Open a transaction that commits when the `with` block ends, and rolls back if the block raises.

        Once the `with` block has ended normally, the committed changes are on disk. SQLite runs one writing transaction
        at a time. PostgreSQL runs writing transactions concurrently, at the isolation level READ COMMITTED. Before you
        rely on a row's value, lock the row by updating it. A read-only transaction sees one snapshot and does not wait
        for writers. Keep transactions short, and do not nest them.

        A writing transaction is **confirmed**, even if it changes nothing: it ends only once all that it has seen is as
        durable as its own changes, and fails on a server that may be behind. So is any transaction whose block raises
        an answer, such as NoSuchTask.

        Raises:
            JournalError: The database failed or refused a statement. If the commit raised the error and the error's
                `reason` is "unavailable", the transaction may have been committed anyway.
        """

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        """Run queries in a read-only transaction, and return the rows of each. All of it takes one round trip."""

    def subscribe(self, channel: str, callback: Callable[[str], None], *others: str) -> Callable[[], object]:
        """Call `callback` with the text of each notification on the channel. Returns a function that unsubscribes.

        `others` are further channels, which share the callback and the connection.

        This method does not block. The callback runs on another thread, and must not block or raise. The callback
        receives an empty string if notifications may have been missed while the subscription was connecting to the
        database. Notifications can also be lost silently, for example if the sender dies right after its commit. A
        subscriber must therefore also poll the journal periodically.
        """

    def close(self) -> None:
        """End the subscriptions and close the idle connections. A later transaction connects again."""
