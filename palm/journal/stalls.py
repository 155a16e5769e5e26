"""Ends the PostgreSQL sessions that a frozen or disconnected process of PALM has left in the middle of a request.

The server's idle timeout does not run between the statements of a pipeline, so such a session would keep its locks. It
is *stalled* once it has waited `MAX_SILENCE_S` for its next statement.

A session's id does not tell whose it is, because poolers share sessions. Each write transaction of a job, a table or a
dispatcher therefore has a *label*: a shared advisory lock, which every role sees in `pg_locks`.
A process looks only for the labels of work that it takes over, from another process or from its own lost connection.

One case escapes both the timeout and this module. After a `SELECT` with a function that it has not cached, Pgpool-II
runs a query of its own, which leaves the session `idle in transaction`. A Flush message then stops the timeout without
changing that state. PALM sends one only after every 32nd statement of a pipeline, so the request must break off exactly
there.
"""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager
from typing import ContextManager, Iterable, Iterator, NamedTuple, Protocol, Sequence
from zlib import crc32

from palm.errors import JournalError
from palm.journal import stall_queries as queries
from palm.ports.journal import TIMEOUT_S, Dialect, Row, Statement, Transaction

MAX_SILENCE_S = 10.0
"""The same as the idle timeout of a transaction."""

POLL_INTERVAL_S = 0.25

log = logging.getLogger("palm.journal")


class Database(Protocol):
    """A journal, or the database of a `Table`."""

    @property
    def url(self) -> str: ...

    @property
    def dialect(self) -> Dialect: ...

    def transaction(self, *, read_only: bool = False) -> ContextManager[Transaction]: ...


class Label(NamedTuple):
    """The `keys` of an advisory lock, the work's name for the log, and the queries that find its sessions."""

    keys: tuple[int, int]
    subject: str
    searches: Sequence[Statement]


def job_label(namespace: str, name: str) -> Label:
    keys = _key("job", namespace), _key("job", name)
    labelled: Statement = queries.LABELLED_JOB_WRITERS.format(*keys), ()
    return Label(keys, f"the job {name!r}", [labelled])


def table_label(job_token: str, table: str) -> Label:
    keys = _key("table", table), _key("job", job_token)  # jobs of other journals can have the same name
    name_without_schema = table.split(".", 1)[-1]
    labelled: Statement = queries.LABELLED_TABLE_WRITERS.format(*keys), ()
    unlabelled: Statement = queries.UNLABELLED_TABLE_WRITERS, [name_without_schema]
    return Label(keys, f"the table {table!r}", [labelled, unlabelled])


def dispatcher_label(namespace: str, dispatcher: str) -> Label:
    keys = _key("dispatcher", namespace), _key("dispatcher", dispatcher)
    labelled: Statement = queries.DISPATCHER_WRITERS.format(*keys), ()
    return Label(keys, "this worker's tasks", [labelled])


class LabelledWriter:
    """Opens write transactions with a label. Any thread may use it, and on SQLite it adds nothing.

    After a lost connection, and at first if it `takes_over`, it waits for the open transactions with that label, and
    ends those that stall. It could not do so later, while its own statement is waiting for their locks.
    """

    def __init__(self, database: Database, label: Label, *, takes_over: bool) -> None:
        self._database = database
        self._label = label
        self._interruptions = int(takes_over)
        self._handled_interruptions = 0
        self._uses_labels = database.dialect == "postgresql"

    @contextmanager
    def transaction(self, *, exclusive: bool = False) -> Iterator[Transaction]:
        """A caller without a timeout needs `exclusive`, because a session can also stall after the check.

        The transaction then begins by waiting for the others with its label. That fails after `MAX_SILENCE_S`, and the
        retry checks again. The retry itself is not exclusive, so that it can outwait a session that may not be ended.
        """
        keys = self._label.keys
        is_retry = self._interruptions != self._handled_interruptions
        self.clear_stalls()
        try:
            with self._database.transaction() as tx:
                if self._uses_labels and exclusive and not is_retry:
                    tx.defer(queries.SET_EXCLUSIVE_LABEL, [f"{MAX_SILENCE_S:g}s", *keys, *keys])
                elif self._uses_labels:
                    tx.defer(queries.SET_LABEL, keys)
                yield tx
        except JournalError as error:
            if error.reason == "unavailable":
                self._interruptions += 1
            raise

    def clear_stalls(self) -> None:
        """Wait for the open transactions now, if the next transaction would have to."""
        interruptions = self._interruptions  # another thread may lose its connection during the wait
        if interruptions != self._handled_interruptions and self._database.dialect == "postgresql":
            self._wait_for_open_transactions()
            self._handled_interruptions = interruptions

    def _wait_for_open_transactions(self) -> None:
        """Later transactions are not awaited, because a live owner keeps beginning new ones until it is taken over."""
        watch = _Watch(self._database, self._label.subject)
        deadline = time.monotonic() + TIMEOUT_S.get()
        awaited = watch.check(self._label.searches)
        self._uses_labels = watch.is_supported
        while awaited:
            # Even a shorter timeout must leave a request the time to count as stalled.
            if time.monotonic() >= deadline and not any(session.may_be_in_request for session in awaited):
                return
            time.sleep(POLL_INTERVAL_S)
            transactions = {session.transaction for session in awaited}
            awaited = [session for session in watch.check(self._label.searches) if session.transaction in transactions]


class DeadDispatchers:
    """Ends the stalled sessions of a namespace's dead dispatchers. It never waits, because claims skip locked tasks."""

    def __init__(self, journal: Database, namespace: str) -> None:
        self._watch = _Watch(journal, "the tasks of a dead worker")
        self._namespace_key = _key("dispatcher", namespace)
        self._last_suspects: set[str] = set()

    def suspects_query(self) -> Statement:
        """Return a query for the writers that may be stalled. It is cheap enough for a heartbeat."""
        return queries.SUSPECTS, [MAX_SILENCE_S]

    def check(self, suspects: Sequence[Row], alive: Iterable[str]) -> None:
        """Act on the rows of `suspects_query`. The dispatchers that are `alive` may only have a slow link."""
        earlier = self._last_suspects
        self._last_suspects = {xid for xid, _ in suspects}
        # Every hidden writer is a suspect, so it counts only if its transaction has lasted since the previous check.
        if any(not is_hidden or xid in earlier for xid, is_hidden in suspects):
            alive_keys = [_key("dispatcher", dispatcher) for dispatcher in alive]
            self._watch.check([(queries.DEAD_DISPATCHER_WRITERS, [self._namespace_key, alive_keys])])


class _Session(NamedTuple):
    """A row of a search for sessions. `transaction` is PostgreSQL's virtual transaction id, such as "3/17"."""

    pid: int
    transaction: str
    role: str
    may_end: bool
    is_hidden: bool
    silence_s: float | None
    """How long the session has waited for the rest of a request, or None if it is not waiting or is hidden."""

    @property
    def may_be_in_request(self) -> bool:
        return self.is_hidden or self.silence_s is not None

    @property
    def is_stalled(self) -> bool:
        return self.silence_s is not None and self.silence_s > MAX_SILENCE_S


class _Watch:
    """Follows transactions from one check to the next, to log once about each that it cannot end."""

    def __init__(self, database: Database, subject: str) -> None:
        self._database = database
        self._subject = subject
        self.is_supported = True
        """False once the server or role has turned out to lack advisory locks, or the views that show them."""
        self._seen_since: dict[str, float] = {}
        self._reported: set[tuple[str, str]] = set()

    def check(self, searches: Sequence[Statement]) -> list[_Session]:
        """End the stalled sessions among those found, and return the ones that are worth another check."""
        now = time.monotonic()
        sessions = self._find(searches)
        self._seen_since = {transaction: self._seen_since.get(transaction, now) for transaction in sessions}
        self._reported = {(transaction, reason) for transaction, reason in self._reported if transaction in sessions}
        return [session for session in sessions.values() if not self._settle(session, now)]

    def _find(self, searches: Sequence[Statement]) -> dict[str, _Session]:
        key = _key("probe", "")
        probe = queries.PROBE_LOCKS, [key, 0, key]
        try:
            with self._database.transaction() as tx:  # not `read`, which fails if a pooler sends it to a standby
                _, *results = tx.commit_batch([probe, *searches])
        except JournalError as error:
            if error.reason == "unavailable" or error.statement_index is None:  # as for a refused login
                raise
            log.warning("cannot look for stalled sessions that lock %s: %s", self._subject, error)
            self.is_supported = False
            return {}
        sessions: dict[str, _Session] = {}
        for rows in results:
            for session in map(_Session._make, rows):
                sessions.setdefault(session.transaction, session)
        return sessions

    def _settle(self, session: _Session, now: float) -> bool:
        """End or report the session if that is due. Returns whether nothing more can be done about it."""
        if session.is_stalled and session.may_end:
            return self._end(session)
        if session.is_stalled:
            self._report(session, "it has stalled, but may belong to another job or program")
            return True
        if now - self._seen_since[session.transaction] <= MAX_SILENCE_S + POLL_INTERVAL_S:
            return False
        if session.is_hidden:
            self._report(session, "this role lacks the right to see whether it has stalled (pg_read_all_stats)")
            return True
        if session.may_end:
            self._report(session, "its transaction is still running")
        return not session.may_end

    def _end(self, session: _Session) -> bool:
        # Pgpool-II takes a terminated session for a shutdown of the server and starts a failover, unless it has seen
        # the id as a constant in a simple query. So this needs a read-only transaction, which buffers no BEGIN, and no
        # parameters.
        statement = queries.END_STALLED_SESSION.format(
            pid=session.pid, transaction=session.transaction, max_silence_s=MAX_SILENCE_S
        )
        try:
            with self._database.transaction(read_only=True) as tx:
                has_ended = bool(tx.execute(statement))
        except JournalError as error:
            if error.reason == "unavailable":
                raise
            self._report(session, "it has stalled, but this role lacks the right to end it (pg_signal_backend)")
            return True
        if has_ended:
            log.warning("ended the stalled PostgreSQL session %d, which locked %s", session.pid, self._subject)
        return has_ended

    def _report(self, session: _Session, reason: str) -> None:
        if (session.transaction, reason) in self._reported:
            return
        self._reported.add((session.transaction, reason))
        log.warning(
            "%s may have to wait for the locks of the PostgreSQL session %d (role %r) in %s: %s. If its process is "
            "frozen or gone, run SELECT pg_terminate_backend(%d)",
            *(self._subject, session.pid, session.role, self._database.url, reason, session.pid),
        )


def _key(kind: str, name: str) -> int:
    return crc32(f"palm {kind} {name}".encode(errors="replace")) >> 1
