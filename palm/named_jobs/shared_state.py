"""`SharedState`, through which the threads of a running named job pass work to each other and stop together."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any, Callable, Literal, Sequence, TypeVar

from palm.core.backoff import Backoff
from palm.errors import ConnectorError, JobTakenOver, JournalError, PalmError
from palm.messaging.core import ClientCore
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.progress import CaughtUp, Inputs, JobStopped, Progress
from palm.named_jobs.records import results_of
from palm.ports.journal import Transaction, journal_timeout
from palm.wire.source_record import Record

Value = TypeVar("Value")
Role = Literal["reader", "sender", "helper", "outbox", "iterator"]

MAX_BACKLOG = 32_768
MAX_BACKLOG_BYTES = 32 << 20
"""The maximum count and size of the inputs that have been read but not yet sent. The same limits apply to outcomes that
are waiting for a commit. The limits are large enough to buffer more than half a second of work at full throughput, so
that the workers stay busy during a slow commit.
"""

JOURNAL_RETRY_S = 30.0
"""How long a running job retries while the journal or a table's database is unavailable. If the client has a `timeout`,
that value is used instead.
"""
START_RETRY_S = 5.0
"""How long to retry a database at the start of a run. The limit is short because the likely cause at that time is a
wrong address.
"""
JOURNAL_BACKOFF = Backoff(first_ns=50_000_000, max_ns=1_000_000_000)
FOREVER_S = 1e9


class CommitsLost(JournalError):
    """The journal has gone back to a state before the last commit of this run, as after a failover or a restore."""


@dataclass(slots=True)
class UnsavedInputs:
    """Records that have been read from the source since the last commit."""

    payloads: list[bytes] = field(default_factory=list)
    type_codes: list[str] = field(default_factory=list)
    ids: dict[int, str] = field(default_factory=dict)
    """The message ids that the source supplied, by sequence number."""
    records: dict[int, Record] = field(default_factory=dict)
    unreadable: dict[int, str] = field(default_factory=dict)
    writes: list[Callable[[Transaction], None]] = field(default_factory=list)
    """The source's own records, which must be stored together with its position."""
    position: Any = None
    is_last: bool = False


@dataclass(slots=True)
class OpenChunk:
    """A stored chunk of consecutive inputs in which some messages are still unfinished."""

    previous_position: Any
    """The position in the source just before this chunk of inputs. The job can acknowledge this position to the source
    once all messages in older chunks have finished.
    """
    ids: Sequence[str] = ()
    remaining: int = 0


@dataclass(frozen=True, slots=True)
class Retry:
    """A failed message that is being sent again."""

    id: str
    start: int
    had_results: bool
    """Whether an earlier attempt produced results that were then rejected by a sink outside the journal's database."""


class SharedState:
    """The state that the threads of a running named job share.

    Work passes through three kinds of thread:

    - The *reader* reads records from the source and adds them to `unsaved`.
    - The *committer* saves `unsaved` and `progress` in the journal, and moves the saved records to `ready`.
    - The *sender* sends the inputs in `ready` to the servers and adds their outcomes to `progress`.

    Hold the condition variable `changed` while modifying an attribute, and notify it afterwards. The first error in any
    thread stops all the threads.
    """

    def __init__(self, core: ClientCore, name: str) -> None:
        self.core = core
        self.name = name
        self.prefix = ""
        """The job's name and token, with which numbered ids start. It is set once the job has been claimed."""
        self.claimed: tuple[int, str] | None = None
        """The job's id and token, once it has been claimed. An id alone may be given out again after a failover."""
        self.owner = ""
        """The fencing token of the claim."""
        self.changed = threading.Condition()
        self.error: BaseException | None = None
        self.late_error: PalmError | None = None
        """The error to raise once the sinks have written all results."""
        self.is_stopping = False
        self.on_stop: list[Callable[[], None]] = []
        self.threads = Counter[Role]()
        self.pending_opens = 1
        """The number of startup steps that have not finished: opening each sink, and finding the route's servers. The
        source is not read until this count is zero.
        """
        self.is_reducing = False
        """Whether the route has a reduction, in which case no message finishes until the whole source has been read."""
        self.is_stateful = False
        """Whether the route has a keyed or windowed stage, whose later results supersede its earlier ones."""
        self.is_incremental = False
        """Whether the source may have more records in a later run."""
        self.has_set_aside = False
        """Whether a stream has ever set a result aside that a retry may bring back. See `palm.named_jobs.ranks`."""
        self.types = JobTypes()
        self.is_draining = False
        """Set once the outcomes of all messages are committed, to tell the remaining threads to finish."""

        self.unsaved: UnsavedInputs | None = None
        self.ready: deque[Inputs] = deque()
        self.backlog = self.backlog_bytes = 0
        self.has_all_inputs = False
        self.source_wait: tuple[float, float | None] = (0.0, None)
        """A pair: the total seconds that the job has spent waiting for its source, and the monotonic time at which the
        current wait began.
        """
        self.partitions: dict[Any, CaughtUp | None] = {}
        """The source's partitions, with None for each one that has unread records. It is empty if the source has none,
        and until this run has read the source. The reader replaces the dict, and never changes it.
        """
        self.watermark_holder: Any = None
        """The key in `partitions` that has the lowest watermark."""
        self.open_chunks: dict[int, OpenChunk] = {}
        """The input chunks that have unfinished messages, keyed and ordered by their first sequence number."""
        self.retrying: dict[int, Retry] = {}
        self.postponed: set[int] = set()
        """The messages whose retries stay queued until this run has ended, and another begins."""
        self.commits = 0
        """The serial number of the last commit whose effects have been applied to this object."""
        self.retries = 0
        """The number of times that a user has asked to retry the job's failed messages, as of the last commit."""
        self._seen_retries = 0
        self.ackable: tuple[int, Any] = (0, None)
        """How far the source can be acknowledged, as a pair `(sequence, position)`. Every message numbered below
        `sequence` has a committed outcome, and `position` is the corresponding position in the source.
        """
        self.acked = 0

        self.progress: list[Progress] = []
        self.progress_count = self.progress_bytes = 0
        self.recorded = self.flushed = self.committed = 0
        """Three counters of `Progress` reports. The first counts the reports that have been queued for a commit. The
        second counts the reports that `flush` must wait for. The third counts the reports that have been committed.
        """
        self.is_preparing = False
        """Whether the servers are waiting for a stream's sender to prepare their next batch. A commit would compete
        with the sender for the GIL, so it is put off until the servers are busy.
        """
        self.outbox_bytes = Counter[int]()
        """The size of the results that each sink has yet to write, by the sink's index."""

    # -- threads ------------------------------------------------------------------------------------------------------

    def spawn(self, role: Role, body: Callable[[], None]) -> None:
        def run() -> None:
            try:
                body()
            except JobStopped:
                pass
            except (Exception, SystemExit) as error:  # raised again by `Client.run`
                if "thread" in str(error) and not isinstance(
                    error, PalmError
                ):  # Objects of SQLite and Django work only on the thread that created them.
                    error.add_note("PALM calls sources and sinks on their own threads: connect on first use")
                self.stop(error)
            with self.changed:
                self.threads[role] -= 1
                self.changed.notify_all()

        with self.changed:
            self.threads[role] += 1
        self.core.world.spawn(role, run)

    def stop(self, error: BaseException | None) -> None:
        with self.changed:
            if not self.is_stopping:
                self.is_stopping, self.error = True, error
            self.changed.notify_all()
            for callback in self.on_stop:
                callback()

    def wait(self, is_done: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until `is_done()` returns true. Returns False if `timeout_s` seconds pass first. Raises JobStopped if
        the job is stopping.
        """
        with self.changed:
            # Always use a timeout: the simulator forbids an unlimited wait on the thread that reads a job's payloads.
            wait_s = FOREVER_S if timeout_s is None else timeout_s
            has_happened = bool(self.changed.wait_for(lambda: self.is_stopping or is_done(), wait_s))
        if self.is_stopping:
            raise JobStopped
        return has_happened

    def mark_opened(self) -> None:
        with self.changed:
            self.pending_opens -= 1
            self.changed.notify_all()

    def transact(
        self, work: Callable[[Transaction], Value], *, read_only: bool = False, retry_for_s: float = JOURNAL_RETRY_S
    ) -> Value:
        """Run `work` in a transaction, retrying while the journal is unavailable. `work` must be idempotent.

        Raises CommitsLost, and does not run `work`, if the journal lacks something that this run has already seen.
        """

        def attempt() -> Value:
            commits, retries = self.commits, self._seen_retries  # before the transaction takes its snapshot
            with (
                journal_timeout(self.core.timeout or JOURNAL_RETRY_S),
                self.core.journal.transaction(read_only=read_only) as tx,
            ):
                self._check_history(tx, commits, retries)
                return work(tx)

        return self.retry(attempt, retry_for_s)

    def retry(self, work: Callable[[], Value], retry_for_s: float = JOURNAL_RETRY_S) -> Value:
        """Call `work`, and again while it fails with a passing error of any database. `work` must be idempotent."""
        deadline, failures = None, 0
        while True:
            try:
                return work()
            except (JournalError, ConnectorError) as error:
                cause = error.__cause__ if isinstance(error, ConnectorError) else error
                is_passing = isinstance(cause, JournalError) and cause.reason == "unavailable"
                if not is_passing or self.is_stopping or self.core.is_closed:
                    raise
                if deadline is None:
                    retry_for_s = self.core.timeout or retry_for_s
                    deadline = time.monotonic() + retry_for_s
                    self.warn(f"retrying for up to {retry_for_s:g} s: {error}")
                if time.monotonic() >= deadline:
                    raise
            failures += 1
            time.sleep(JOURNAL_BACKOFF.delay_ns(failures) / 1e9)

    def check_owner(self, tx: Transaction) -> None:
        """Raise JobTakenOver unless this run still owns the job."""
        assert self.claimed is not None, "only a claimed job has sinks"
        if not tx.execute("SELECT 1 FROM palm_jobs WHERE id = ? AND owner = ?", [self.claimed[0], self.owner]):
            self._check_history(tx, self.commits, 0)  # a failover may have lost the claim
            raise JobTakenOver(
                f"another process has taken over the job {self.name!r}, and continues from its last commit"
            )

    def _check_history(self, tx: Transaction, commits: int, retries: int) -> None:
        if self.claimed is None:
            return
        rows = tx.execute("SELECT commits, retries FROM palm_jobs WHERE id = ? AND token = ?", self.claimed)
        if not rows:
            raise JobTakenOver(
                f"the job {self.name!r} was deleted while it was running, or the journal has lost it in a failover"
            )
        [(stored_commits, stored_retries)] = rows
        if stored_commits < commits or stored_retries < retries:
            raise CommitsLost(
                f"the journal {self.core.journal.url} has lost the last commits of the job {self.name!r}, as it can "
                "in a failover or a restore"
            )
        self._seen_retries = stored_retries

    def warn(self, text: str) -> None:
        if self.core.world.warn is not None:
            logging.getLogger("palm.client").warning("job %r: %s", self.name, text)

    # -- inputs and outcomes ------------------------------------------------------------------------------------------

    @property
    def can_read_more(self) -> bool:
        """Whether more inputs may be read."""
        outbox_bytes = max(self.outbox_bytes.values(), default=0)
        return self.backlog < MAX_BACKLOG and max(self.backlog_bytes, outbox_bytes) < MAX_BACKLOG_BYTES

    @property
    def is_commit_awaited(self) -> bool:
        """Whether the job cannot make progress or finish until the next commit."""
        needs_inputs = self.unsaved is not None and not self.ready
        is_full = self.progress_count >= MAX_BACKLOG or self.progress_bytes >= MAX_BACKLOG_BYTES
        return needs_inputs or is_full or self.flushed > self.committed or not self.threads["sender"]

    def explain_holdup(self) -> str:
        """Say what holds up the messages that the job has read but is not sending, or return "" if it has none."""
        if self.unsaved is not None or self.committed < self.recorded or (self.backlog and not self.ready):
            return "it is waiting for its journal to commit the messages that it has read"
        if any(list(self.outbox_bytes.values())):  # a copy, because other threads add sinks
            return "it is waiting for a sink to write its results"
        return "it is waiting for earlier messages" if self.backlog else ""

    def add_backlog(self, payloads: Sequence[bytes], sign: int = 1) -> None:
        self.backlog += sign * len(payloads)
        self.backlog_bytes += sign * sum(map(len, payloads))

    def next_inputs(self, timeout_s: float | None = None) -> Inputs | None:
        """Wait for the next committed inputs to send. Returns an empty batch if `timeout_s` passes first, and None once
        the source has no more inputs.
        """
        with self.changed:
            if not self.wait(lambda: self.ready or self.has_all_inputs, timeout_s):
                return Inputs((), (), ())
            if not self.ready:
                return None
            inputs = self.ready.popleft()
            could_read = self.can_read_more
            self.add_backlog(inputs.payloads, -1)
            if not could_read or self.is_commit_awaited:
                self.changed.notify_all()
        return inputs

    def record(self, progress: Progress) -> None:
        """Queue outcomes for the next commit. This blocks only if many are already waiting."""
        endings: Any = [*progress.endings, *(payload for _, payload in progress.emitted)]
        if set(map(type, endings)) <= {bytes}:
            size = sum(map(len, endings))
        else:
            size = sum(len(result) for ending in endings for result in results_of(ending))
        with self.changed:
            self.wait(lambda: self.progress_count < MAX_BACKLOG and self.progress_bytes < MAX_BACKLOG_BYTES)
            self.progress.append(progress)
            self.progress_count += len(endings)
            self.progress_bytes += size
            self.recorded += 1
            if len(self.progress) == 1 or self.is_commit_awaited:
                self.changed.notify_all()

    def set_preparing(self, is_preparing: bool) -> None:
        with self.changed:
            self.is_preparing = is_preparing
            self.changed.notify_all()

    def flush(self) -> None:
        """Wait until all queued outcomes are committed."""
        with self.changed:
            recorded = self.flushed = self.recorded
            self.set_preparing(False)
            self.wait(lambda: self.committed >= recorded)
