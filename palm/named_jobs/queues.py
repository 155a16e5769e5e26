"""The bounded queues between the threads of a running named job.

    reader --> InputQueue.unsaved --> committer --> InputQueue.ready --> sender
    sender --> OutcomeQueue       --> committer --> the journal, and its outbox for each external sink

Their attributes change only under the lock `JobThreads.changed`.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any, Callable, Sequence

from palm.named_jobs.blocks.raw_rows import NO_LAYOUT, RawRows
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.progress import Inputs, Progress
from palm.named_jobs.records import results_of
from palm.ports.journal import Transaction
from palm.wire.source_record import Record

MAX_BACKLOG = 32_768
MAX_BACKLOG_BYTES = 32 << 20
"""The maximum count and size of the inputs that have been read but not yet sent. The same limits apply to outcomes that
are waiting for a commit. The limits are large enough to buffer more than half a second of work at full throughput, so
that the workers stay busy during a slow commit.
"""

RAW_ROWS_PER_INPUT = 4
"""How many unparsed rows count as one input of the backlog. They take less memory, and pass several times as fast."""

MAX_TABLE_BACKLOG_BYTES = 8 << 20
"""The same for tables that are waiting for a commit. A commit copies its results several times as one value, and the
allocator takes fresh pages from the system for every value over 32 MiB.
"""

OutboxBytes = Counter[int]
"""The size of the results that each external sink has yet to write, by the sink's index."""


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
    raw: dict[int, RawRows] = field(default_factory=dict)
    """The rows for which `payloads` has placeholders, by their first sequence number."""
    position: Any = None
    is_last: bool = False


class InputQueue:
    """The inputs that have been read but not yet sent. They are `unsaved` until their commit, and then `ready`."""

    def __init__(self, threads: JobThreads, outbox_bytes: OutboxBytes) -> None:
        self.unsaved: UnsavedInputs | None = None
        self.ready: deque[Inputs] = deque()
        self.backlog = 0
        """The number of inputs in the queue, including those that are being committed."""
        self.has_all_inputs = False
        """Whether the source has ended, and its last inputs are committed."""
        self._backlog_bytes = 0
        self._threads = threads
        self._outbox_bytes = outbox_bytes

    @property
    def can_read_more(self) -> bool:
        """Whether more inputs may be read. A slow sink pauses the source too, or its outbox would fill the disk."""
        outbox_bytes = max(self._outbox_bytes.values(), default=0)
        return self.backlog < MAX_BACKLOG and max(self._backlog_bytes, outbox_bytes) < MAX_BACKLOG_BYTES

    @property
    def awaits_commit(self) -> bool:
        """Whether the sender gets no more inputs until the next commit."""
        return self.unsaved is not None and not self.ready

    def add_backlog(self, payloads: Sequence[bytes] | RawRows) -> None:
        count, size_bytes = _weight_of(payloads)
        self.backlog += count
        self._backlog_bytes += size_bytes

    def remove_backlog(self, payloads: Sequence[bytes] | RawRows) -> None:
        count, size_bytes = _weight_of(payloads)
        self.backlog -= count
        self._backlog_bytes -= size_bytes

    def put_committed(self, inputs: Inputs) -> None:
        """Queue inputs that are already in the journal. This blocks while the queue is full."""
        with self._threads.changed:
            self._threads.wait(lambda: self.can_read_more)
            self.ready.append(inputs)
            self.add_backlog(inputs.payloads)
            self._threads.changed.notify_all()

    def next_inputs(self, timeout_s: float | None = None) -> Inputs | None:
        """Wait for the next committed inputs to send. Returns an empty batch if `timeout_s` passes first, and None once
        the source has no more inputs.
        """
        with self._threads.changed:
            if not self._threads.wait(lambda: self.ready or self.has_all_inputs, timeout_s):
                return Inputs((), (), ())
            if not self.ready:
                return None
            inputs = self.ready.popleft()
            was_reader_paused = not self.can_read_more
            self.remove_backlog(inputs.payloads)
            if was_reader_paused or self.awaits_commit:
                self._threads.changed.notify_all()
        return inputs


def _weight_of(payloads: Sequence[bytes] | RawRows) -> tuple[int, int]:
    """Return the count and the size that inputs add to the backlog."""
    if isinstance(payloads, RawRows):
        count = len(payloads) if payloads.layout == NO_LAYOUT else len(payloads) // RAW_ROWS_PER_INPUT + 1
        return count, len(payloads.text)
    return len(payloads), sum(map(len, payloads))


class OutcomeQueue:
    """The `Progress` reports that are waiting for a commit."""

    def __init__(self, threads: JobThreads) -> None:
        self.reports: list[Progress] = []
        self.is_preparing = False
        """Whether the servers are waiting for a stream's sender to prepare their next batch. A commit would compete
        with the sender for the GIL, so it is put off until the servers are busy.
        """
        self.max_bytes = MAX_BACKLOG_BYTES
        """The size of the waiting results at which `record` blocks."""
        self._threads = threads
        self._ending_count = 0
        self._ending_bytes = 0
        # These three count reports since the start of the run.
        self._recorded = 0
        self._awaited = 0
        self._committed = 0

    @property
    def has_uncommitted(self) -> bool:
        """Whether any report is waiting, or is in the commit that is being written."""
        return self._committed < self._recorded

    @property
    def awaits_commit(self) -> bool:
        """Whether `record` or `flush` blocks until the next commit."""
        return self._is_full or self._awaited > self._committed

    @property
    def _is_full(self) -> bool:
        return self._ending_count >= MAX_BACKLOG or self._ending_bytes >= self.max_bytes

    def record(self, progress: Progress) -> None:
        """Queue outcomes for the next commit. This blocks only if many are already waiting."""
        endings: Any = [*progress.endings, *(payload for _, payload in progress.emitted)]
        if set(map(type, endings)) <= {bytes}:  # the usual case, which needs no Python call for each message
            size = sum(map(len, endings))
        else:
            size = sum(len(result) for ending in endings for result in results_of(ending))
        size += sum(len(block.data) for block in progress.blocks)
        with self._threads.changed:
            self._threads.wait(lambda: not self._is_full)
            self.reports.append(progress)
            self._ending_count += len(endings)
            self._ending_bytes += size
            self._recorded += 1
            # The first report has already woken the committer, which is now collecting more.
            if len(self.reports) == 1 or self.awaits_commit:
                self._threads.changed.notify_all()

    def set_preparing(self, is_preparing: bool) -> None:
        with self._threads.changed:
            self.is_preparing = is_preparing
            self._threads.changed.notify_all()

    def flush(self) -> None:
        """Wait until all queued outcomes are committed."""
        with self._threads.changed:
            recorded = self._recorded
            self._awaited = recorded
            self.set_preparing(False)  # also wakes the committer
            self._threads.wait(lambda: self._committed >= recorded)

    def take_reports(self) -> list[Progress]:
        """Empty the queue for a commit. The caller holds the lock, and notifies."""
        reports = self.reports
        self.reports = []
        self._ending_count = 0
        self._ending_bytes = 0
        return reports

    def mark_committed(self, reports: list[Progress]) -> None:
        """Let `flush` return for reports that `take_reports` gave out. The caller holds the lock, and notifies."""
        self._committed += len(reports)
