"""`Feed`, the thread that reads one source of a `Merge`.

A source may block, and may work on only one thread. Its feed therefore opens, reads, acknowledges and closes it, and
stays one batch ahead: it puts a batch in `ready`, and reads the next once the job's reader has called `take`.
"""

from __future__ import annotations

import time
from contextlib import closing
from math import inf
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from msgspec.structs import replace

from palm.core.backoff import Backoff
from palm.errors import JobChanged
from palm.named_jobs.connector import FileConnector, JobContext, RecordBatch, Source
from palm.named_jobs.incremental import is_incremental
from palm.named_jobs.iterable_sources import batch_of, hooks_of
from palm.named_jobs.iterator_source import IterableSource
from palm.named_jobs.merge.payloads import wrap_payloads
from palm.named_jobs.records import Snapshot
from palm.named_jobs.stalls import ReadTimer
from palm.named_jobs.unreadable import Unreadable
from palm.ports.journal import Transaction
from palm.wire.source_record import NO_RECORD, Record

if TYPE_CHECKING:
    from palm.named_jobs.job_threads import JobThreads

EMPTY_READ_BACKOFF = Backoff(first_ns=1_000_000, max_ns=50_000_000)


class FeedPosition(NamedTuple):
    """How far one source has been read. The journal stores it as an array."""

    position: Any = None
    """The source's own position."""
    record_count: int = 0
    """The number of records so far, which numbers those that have no ids."""
    source_id: str = ""
    is_finished: bool = False


class Feed:
    """The source that is argument number `index` of a `Merge`, read from `start` on.

    Attributes:
        ready: The next batch, whose position is a `FeedPosition`, or the exception that the source has raised.
        taken_position: The position after the last batch that was taken.
        taken_at: The monotonic time at which that was.
        delivered_at: The same for the last batch that had records, or the time of the start.
        ackable: The source's own position that the thread is to acknowledge.
        is_closing: Whether the thread is to close the source and end.
        is_stream: Whether the source has ever had to wait for new records.
        types: The column types of this source alone.

    Change `ready`, `ackable` and `is_closing` only under `JobThreads.changed`.
    """

    def __init__(
        self,
        name: str,
        index: int,
        source: Source,
        start: FeedPosition,
        job: JobContext,
        threads: JobThreads,
        prefix: str,
    ) -> None:
        assert job.types is not None, "a named job has types"
        self._merged_types = job.types
        self._merged_journal = job.source_journal
        self._writes: list[Callable[[Transaction], None]] = []
        """The writes that a source of files wants to have committed with the batch that is ready."""
        own_journal = None
        if job.source_journal is not None and (is_incremental(source) or isinstance(source, FileConnector)):
            own_journal = job.source_journal._replace(commit_with_batch=self._writes.append, source_index=index)
        if is_incremental(source):
            start = start._replace(is_finished=False)  # it may have new records in every run

        self.name = name
        self.source = source
        self.ready: RecordBatch | Exception | None = None
        self.taken_position = start
        self.taken_at = -inf
        self.delivered_at = time.monotonic()
        self.ackable: Any = None
        self.is_closing = False
        self.is_stream = False
        self.types = job.types.of_field(name)
        self._job = job._replace(types=self.types, source_journal=own_journal)
        self._threads = threads
        self._id_prefix = prefix
        self._read_until = start
        self._acked: Any = None
        self._read_timer = ReadTimer()

    # -- the job's reader ---------------------------------------------------------------------------------------------

    @property
    def has_records(self) -> bool:
        return isinstance(self.ready, RecordBatch) and len(self.ready.payloads) > 0

    def waiting_since(self) -> float | None:
        """Return the monotonic time since which the source has neither given records nor said that it has none."""
        if isinstance(self.source, IterableSource):  # its empty batches mean only that no item has come yet
            return self.delivered_at
        return self._read_timer.stalled_since()

    def take(self) -> RecordBatch:
        """Return the batch that is ready, or raise the source's exception."""
        batch = self.ready
        if isinstance(batch, Exception):
            raise batch
        assert batch is not None, "the batch is ready"
        while self._writes and self._merged_journal is not None:
            self._merged_journal.commit_with_batch(self._writes.pop(0))
        self.ready = None
        self.taken_position = batch.position
        self.taken_at = time.monotonic()
        if batch.payloads:
            self.delivered_at = self.taken_at
        return batch

    # -- the source's thread ------------------------------------------------------------------------------------------

    def run(self) -> None:
        if isinstance(self.source, IterableSource):
            self.source.start(self._threads, self._read_until.position, self._read_until.is_finished)
        hooks = hooks_of(self.source)
        hooks.open(self._job)
        with closing(hooks):
            self._read_until_closed()

    def _read_until_closed(self) -> None:
        empty_reads = 0
        while True:
            self._threads.wait(lambda: self._has_request() or self._can_read())
            is_closing = self.is_closing  # read first, because the last acknowledgement comes before it
            if self.ackable != self._acked:
                self._acked = self.ackable
                self.source.ack(self._acked)
            if is_closing:
                return
            if self._can_read():
                has_advanced = self._prepare_batch()
                empty_reads = 0 if has_advanced else empty_reads + 1
            if empty_reads:
                self._threads.wait(self._has_request, EMPTY_READ_BACKOFF.delay_ns(empty_reads) / 1e9)

    def _has_request(self) -> bool:
        return self.is_closing or self.ackable != self._acked

    def _can_read(self) -> bool:
        return self.ready is None and not self._read_until.is_finished and not self._threads.pending_opens

    def _prepare_batch(self) -> bool:
        """Make the next batch ready. Returns False if the source had nothing new."""
        before = self._read_until
        ready: RecordBatch | Exception
        self._read_timer.on_start()
        try:
            ready = self._read()
        except Exception as error:  # raised by `take`, after which the job finishes the records that it has
            ready = error
        had_nothing = self._read_until == before
        with self._threads.changed:
            self.ready = ready
            self._read_timer.on_end(had_nothing=had_nothing)  # only now, or the source would seem idle in between
            self._threads.changed.notify_all()
        if had_nothing and not isinstance(self.source, IterableSource):
            self.is_stream = True
        return not had_nothing

    def _read(self) -> RecordBatch:
        """Read the source once, and label its records with the source's name."""
        before = self._read_until
        batch = batch_of(self.source.read(before.position), before.position, type(self.source).__name__)
        if batch is None:
            self._read_until = before._replace(is_finished=True)
            return RecordBatch((), self._read_until)
        if before.source_id and batch.source_id not in ("", before.source_id):
            raise JobChanged(f"its source {self.name} was deleted and created again, so its position is void")

        numbers = range(before.record_count, before.record_count + len(batch.payloads))
        self._read_until = FeedPosition(batch.position, numbers.stop, batch.source_id or before.source_id)
        own_ids = batch.ids or [f"{self._id_prefix}{number}" for number in numbers]
        ids = [f"{self.name}:{id}" for id in own_ids]
        return RecordBatch(self._payloads_of(batch), self._read_until, ids, self._records_of(batch), batch.partitions)

    def _payloads_of(self, batch: RecordBatch) -> list[bytes | Unreadable]:
        if self._job.sinks:  # only sinks use the column types
            self.types.add_values([value.value if type(value) is Snapshot else value for value in batch.payloads])
        fields = self._merged_types.payload() or {}
        hint = fields[self.name].type if self.name in fields else None
        return wrap_payloads(batch.payloads, self.name, hint)

    def _records_of(self, batch: RecordBatch) -> dict[int, Record]:
        if not batch.payloads:
            return {}
        # A payload without an entry has the record before it, so an entry for the first one labels them all.
        records = {0: NO_RECORD, **batch.records}
        return {index: replace(record, source=self.name) for index, record in records.items()}
