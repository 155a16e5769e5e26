"""`JobJournal` runs a named job's transactions. It retries during an outage, and notices if commits were lost."""

from __future__ import annotations

import time
from typing import Any, Callable, ContextManager, Sequence, TypeVar

from palm.core.backoff import Backoff
from palm.errors import ConnectorError, JobTakenOver, JournalError
from palm.journal.stalls import Label, LabelledWriter, job_label
from palm.messaging.core import ClientCore
from palm.named_jobs.job_threads import JobThreads
from palm.ports.journal import Journal, Row, Statement, Transaction, journal_timeout

Value = TypeVar("Value")

JOURNAL_RETRY_S = 30.0
"""How long a running job retries while the journal or a table's database is unavailable. If the client has a `timeout`,
that value is used instead.
"""
START_RETRY_S = 5.0
"""How long to retry a database at the start of a run. The limit is short because the likely cause at that time is a
wrong address.
"""
JOURNAL_BACKOFF = Backoff(first_ns=50_000_000, max_ns=1_000_000_000)

_HISTORY = "SELECT commits, retries FROM palm_jobs WHERE id = ? AND token = ?"


class CommitsLost(JournalError):
    """The journal has gone back to a state before the last commit of this run, as after a failover or a restore."""


class JobJournal:
    """The journal as one run of a named job uses it. Any thread may call the methods."""

    def __init__(self, core: ClientCore, job_name: str, threads: JobThreads) -> None:
        self.commits = 0
        """The serial number of the last commit whose effects the run's threads can see."""
        self.retries = 0
        """The number of times that a user has asked to retry the job's failed messages, as of the last commit."""
        self.owner = ""
        """The fencing token of this run's claim."""
        self.labelled: Journal = core.journal
        """The journal without retries and checks, for the job's sources and sinks."""
        if core.journal.dialect == "postgresql":
            self.labelled = _LabelledJournal(core.journal, job_label(core.namespace, job_name))
        self._core = core
        self._job_name = job_name
        self._threads = threads
        self._claimed: tuple[int, str] | None = None
        """The job's id and token, once it has been claimed. An id alone may be given out again after a failover."""
        self._seen_retries = 0

    @property
    def dialect(self) -> str:
        return self._core.journal.dialect

    def set_claim(self, job_id: int, token: str, owner: str) -> None:
        """Note that this run has claimed the job with the fencing token `owner`. Later transactions check the job."""
        self._claimed = (job_id, token)
        self.owner = owner

    def transact(
        self, work: Callable[[Transaction], Value], *, read_only: bool = False, retry_for_s: float = JOURNAL_RETRY_S
    ) -> Value:
        """Run `work` in a transaction, retrying while the journal is unavailable. `work` must be idempotent.

        Raises CommitsLost, and does not run `work`, if the journal lacks something that this run has already seen.
        """

        def attempt() -> Value:
            # Read these before the transaction takes its snapshot, or a commit meanwhile would look like a loss.
            commits = self.commits
            retries = self._seen_retries
            with (
                journal_timeout(self._core.timeout or JOURNAL_RETRY_S),
                self.labelled.transaction(read_only=read_only) as tx,
            ):
                self._check_history(tx, commits, retries)
                return work(tx)

        return self.retry(attempt, retry_for_s)

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        """Return the rows of each query. It works like a read-only `transact`, but takes only one round trip."""

        def attempt() -> list[list[Row]]:
            assert self._claimed is not None, "only a claimed job has a history"
            commits = self.commits
            retries = self._seen_retries
            with journal_timeout(self._core.timeout or JOURNAL_RETRY_S):
                history, *results = self._core.journal.read([(_HISTORY, self._claimed), *queries])
            self._compare_history(history, commits, retries)
            return results

        return self.retry(attempt)

    def retry(self, work: Callable[[], Value], retry_for_s: float = JOURNAL_RETRY_S) -> Value:
        """Call `work`, and again while it fails with a passing error of any database. `work` must be idempotent."""
        deadline = None
        failures = 0
        while True:
            try:
                return work()
            except (JournalError, ConnectorError) as error:
                cause = error.__cause__ if isinstance(error, ConnectorError) else error
                is_passing = isinstance(cause, JournalError) and cause.reason == "unavailable"
                if not is_passing or self._threads.is_stopping or self._core.is_closed:
                    raise
                if deadline is None:
                    retry_for_s = self._core.timeout or retry_for_s
                    deadline = time.monotonic() + retry_for_s
                    self._threads.warn(f"retrying for up to {retry_for_s:g} s: {error}")
                if time.monotonic() >= deadline:
                    raise
            failures += 1
            time.sleep(JOURNAL_BACKOFF.delay_ns(failures) / 1e9)

    def check_owner(self, tx: Transaction) -> None:
        """Raise JobTakenOver unless this run still owns the job."""
        assert self._claimed is not None, "only a claimed job has sinks"
        if not tx.execute("SELECT 1 FROM palm_jobs WHERE id = ? AND owner = ?", [self._claimed[0], self.owner]):
            self._check_history(tx, self.commits, 0)  # a failover may have lost the claim
            raise JobTakenOver(
                f"another process has taken over the job {self._job_name!r}, and continues from its last commit"
            )

    def _check_history(self, tx: Transaction, commits: int, retries: int) -> None:
        if self._claimed is not None:
            self._compare_history(tx.execute(_HISTORY, self._claimed), commits, retries)

    def _compare_history(self, rows: list[Row], commits: int, retries: int) -> None:
        if not rows:
            raise JobTakenOver(
                f"the job {self._job_name!r} was deleted while it was running, or the journal has lost it in a failover"
            )
        [(stored_commits, stored_retries)] = rows
        if stored_commits < commits or stored_retries < retries:
            raise CommitsLost(
                f"the journal {self._core.journal.url} has lost the last commits of the job {self._job_name!r}, as "
                "it can in a failover or a restore"
            )
        self._seen_retries = stored_retries


class _LabelledJournal:
    """Implements `Journal`, with a `LabelledWriter` for the write transactions."""

    def __init__(self, journal: Journal, label: Label) -> None:
        self.url = journal.url
        self.dialect = journal.dialect
        self.failures = journal.failures
        self.now = journal.now
        self.read = journal.read
        self.subscribe = journal.subscribe
        self.close = journal.close
        self._journal = journal
        self._writer = LabelledWriter(journal, label, takes_over=True)

    def transaction(self, *, read_only: bool = False) -> ContextManager[Transaction]:
        return self._journal.transaction(read_only=True) if read_only else self._writer.transaction()


class SeparateQueries:
    """Implements `Queries` for one thread, with a `JobJournal.read` for each call. `waited_s` is their total time."""

    def __init__(self, journal: JobJournal) -> None:
        self.waited_s = 0.0
        self._journal = journal

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        return self.execute_batch([(sql, parameters)])[0]

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        if not statements:
            return []
        started_at = time.monotonic()
        results = self._journal.read(statements)
        self.waited_s += time.monotonic() - started_at
        return results
