"""The thread of a named job that supplies its inputs: unfinished messages, retries, and new records of the source."""

from __future__ import annotations

import time
from collections import deque
from contextlib import closing
from functools import partial
from math import inf
from typing import Any, Callable, Sequence

from palm.core.backoff import Backoff
from palm.errors import JobChanged
from palm.named_jobs import empty_input
from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.checked_payloads import CheckedPayloads, check_payloads
from palm.named_jobs.connector import FileConnector, JobContext, RecordBatch, Source, SourceJournal, replaces_folder
from palm.named_jobs.incremental import is_incremental, with_reload_advice
from palm.named_jobs.iterable_sources import batch_of, hooks_of
from palm.named_jobs.iterator_source import IterableSource
from palm.named_jobs.job_journal import JobJournal
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.jobs import JobInfo
from palm.named_jobs.merge import Merge
from palm.named_jobs.partition_states import reported_ends, states_after
from palm.named_jobs.progress import CaughtUp, Inputs
from palm.named_jobs.queues import InputQueue, UnsavedInputs
from palm.named_jobs.records import BYTES, Chunk, load_results, load_unfinished, unpack
from palm.named_jobs.run_state import OpenMessages, Retry, RouteTraits, SourceStatus
from palm.named_jobs.source_records import records_of
from palm.named_jobs.stalls import STALL_S, ReadTimer
from palm.named_jobs.stored_inputs import load_chunk
from palm.named_jobs.unreadable import Unreadable
from palm.ports.journal import Transaction
from palm.wire.source_record import NO_RECORD

IDLE_BACKOFF = Backoff(first_ns=1_000_000, max_ns=50_000_000)
"""The pause after a read that returned nothing. The pause doubles after each further empty read."""

MAX_REMEMBERED_IDS = 65_536
"""The number of acknowledged record ids that the job remembers, so that it can detect duplicates if the source delivers
these records again.
"""


class Reader:
    """Reads a named job's source on a thread of its own, and acknowledges records once their outcomes are committed.

    The reader first queues the messages that an earlier run left unfinished. It then reads ahead of the servers, and
    pauses whenever the backlog of unsent inputs is full.
    """

    def __init__(
        self,
        job: JobInfo,
        source: Source,
        position: Any,
        is_read: bool,
        *,
        threads: JobThreads,
        journal: JobJournal,
        input_queue: InputQueue,
        open_messages: OpenMessages,
        source_status: SourceStatus,
        traits: RouteTraits,
        max_payload_bytes: int,
    ) -> None:
        self.is_stream = False
        """Whether a read has ever come back empty although the source was not finished. Such empty reads are typical of
        an endless stream.
        """
        self._threads = threads
        self._journal = journal
        self._input_queue = input_queue
        self._open_messages = open_messages
        self._source_status = source_status
        self._traits = traits
        self._max_payload_bytes = max_payload_bytes
        self._job = job
        self._source = source
        self._position = position
        self._is_read = is_read
        self._next_sequence = job.ledger.sent
        self._acked: tuple[int, Any] | None = None
        self._retries: int | None = None
        self._source_id = ""
        self._read_timer = ReadTimer()
        self._must_warn_if_endless = False
        self._writes: list[Callable[[Transaction], None]] = []
        """The writes that the source wants to have committed with its next batch."""
        self._known_ids: set[str] = set()
        self._id_batches: deque[tuple[int, Sequence[str]]] = deque()
        """The ids in `_known_ids`, grouped in batches, oldest first. Each batch is stored with the sequence number of
        its last message plus one.
        """

    def run(self, context: JobContext) -> None:
        source = self._source
        if not isinstance(context.source, FileConnector):
            self._must_warn_if_endless = any(map(replaces_folder, context.sinks))
        if is_incremental(source) or isinstance(source, FileConnector | Merge):
            journal = SourceJournal(self._job.id, partial(self._journal.transact, read_only=True), self._writes.append)
            context = context._replace(source_journal=journal)
        if isinstance(source, IterableSource):
            source.start(self._threads, self._position, self._is_read)
        if isinstance(source, Merge):
            source.start(self._threads, self._source_status, self._job.prefix, self._position, context)
        hooks_of(source).open(context)
        with closing(hooks_of(source)):
            self._threads.wait_until_opened()
            self._resume()
            self._read_all(context)
            while not self._threads.is_draining:
                self._ack()
                self._threads.wait(lambda: self._threads.is_draining or self._can_ack())
            self._ack()

    # -- messages that are already in the journal ---------------------------------------------------------------------

    def _resume(self) -> None:
        for start, open_chunk in list(self._open_messages.chunks.items()):
            chunk, sequences = self._journal.transact(partial(self._load_unfinished, start), read_only=True)
            open_chunk.ids, open_chunk.remaining = chunk.ids, len(sequences)
            self._queue_inputs(chunk.inputs(sequences))
        for stop, ids in self._journal.transact(self._load_ids, read_only=True):
            self._remember_ids(stop, unpack(ids))

    def _load_unfinished(self, start: int, tx: Transaction) -> tuple[Chunk, list[int]]:
        chunk = load_chunk(tx, self._job.id, self._job.prefix, start)
        return chunk, load_unfinished(tx, self._job.id, chunk.sequences)

    def _load_ids(self, tx: Transaction) -> list[Any]:
        return tx.execute(
            "SELECT stop, ids FROM palm_inputs WHERE job = ? AND start >= ? AND ids IS NOT NULL ORDER BY start",
            [self._job.id, self._open_messages.acked - MAX_REMEMBERED_IDS],
        )

    def _queue_retries(self) -> None:
        next_sequence = 0
        self._retries = self._journal.retries
        while True:
            with self._threads.changed:
                # Copy the set before the query. Otherwise a retry that finishes during the query would be sent twice.
                running = set(self._open_messages.retrying)
            retry_chunk = self._journal.transact(partial(self._load_retries, next_sequence), read_only=True)
            if retry_chunk is None:
                return
            chunk, queued, had_results = retry_chunk
            retries = {
                sequence: Retry(chunk.ids[sequence - chunk.start], chunk.start, sequence in had_results)
                for sequence in queued
                if sequence not in running and sequence not in self._open_messages.postponed
            }
            with self._threads.changed:
                self._open_messages.retrying.update(retries)
            self._queue_inputs(chunk.inputs(list(retries)))
            next_sequence = chunk.sequences.stop

    def _load_retries(self, next_sequence: int, tx: Transaction) -> tuple[Chunk, list[int], set[int]] | None:
        job, queued = self._job, "FROM palm_failures WHERE job = ? AND state = 'queued' AND sequence >= ?"
        [(first,)] = tx.execute(f"SELECT min(sequence) {queued}", [job.id, next_sequence])
        if first is None:
            return None
        chunk = load_chunk(tx, job.id, job.prefix, first)
        rows = tx.execute(f"SELECT sequence {queued} AND sequence < ?", [job.id, first, chunk.sequences.stop])
        return chunk, sorted(sequence for (sequence,) in rows), set(load_results(tx, job.id, chunk.start))

    def _queue_inputs(self, inputs: Inputs) -> None:
        if inputs.sequences:
            self._input_queue.put_committed(inputs)

    # -- the source ---------------------------------------------------------------------------------------------------

    def _read_all(self, context: JobContext) -> None:
        empty_reads = 0
        while True:
            if self._retries != self._journal.retries:
                self._queue_retries()
            self._ack()
            self._threads.wait(lambda: self._input_queue.can_read_more or self._can_ack())
            if not self._input_queue.can_read_more:
                continue
            batch = None if self._is_read else self._read()
            if batch is None:
                # A direct job's engine has read the source instead, and examines it itself.
                has_no_rows = self._source is context.source and not (self._is_read or self._next_sequence)
                if has_no_rows and (write := empty_input.examine(context)):
                    self._writes.append(write)
                self._queue_batch(RecordBatch((), self._position), is_last=True)
                return
            if self._queue_batch(batch):
                empty_reads = 0
            else:
                self.is_stream = not isinstance(self._source, IterableSource)  # a generator's outcomes are kept
                if isinstance(self._source, Merge):
                    self.is_stream = self._source.is_stream
                if self.is_stream and self._must_warn_if_endless:
                    self._must_warn_if_endless = False
                    self._threads.warn(
                        "the source is waiting, and a sink with replace=True shows no results until it ends"
                    )
                empty_reads += 1
                with self._source_status.waiting():
                    self._threads.wait(self._can_ack, IDLE_BACKOFF.delay_ns(empty_reads) / 1e9)

    def _read(self) -> RecordBatch | None:
        try:
            self._read_timer.on_start()
            with self._source_status.waiting():
                batch = batch_of(self._source.read(self._position), self._position, type(self._source).__name__)
            had_nothing = batch is not None and not len(batch.payloads) and batch.position == self._position
            self._read_timer.on_end(had_nothing=had_nothing)
            if batch is not None and batch.source_id not in ("", self._source_id):
                self._journal.transact(partial(self._check_source_id, batch.source_id))
                self._source_id = batch.source_id
            return batch
        except Exception as error:  # raised again once the records that were read before it have been processed
            if self._input_queue.backlog or self._open_messages.chunks:
                self._threads.warn(f"stopping after the messages in flight, because the source raised {error!r}")
            while self._input_queue.backlog or (self._open_messages.chunks and not self._traits.is_reducing):
                self._ack()
                self._threads.wait(self._can_ack, IDLE_BACKOFF.max_ns / 1e9)
            self._ack()
            raise

    def _check_source_id(self, id: str, tx: Transaction) -> None:
        update = "UPDATE palm_jobs SET source_id = COALESCE(source_id, ?) WHERE id = ? RETURNING source_id"
        if any(stored != id for (stored,) in tx.execute(update, [id, self._job.id])):
            raise JobChanged(f"its source {self._job.source} was deleted and created again, so its position is void")

    def _queue_batch(self, batch: RecordBatch, is_last: bool = False) -> bool:
        """Queue a batch for the next commit. Returns False if the batch has neither new records nor a new position."""
        values, position, ids = batch = self._without_duplicates(batch)
        if not (len(values) or is_last or self._writes) and position == self._position:
            self._note_partitions(batch)
            return False
        raw: RawRows | None = values if isinstance(values, RawRows) else None
        payloads, kinds, unreadable = (
            check_payloads(values, self._max_payload_bytes, self._traits.types)
            if raw is None
            else CheckedPayloads([b""] * len(raw), BYTES * len(raw), {})
        )
        if unreadable and is_incremental(self._source) and isinstance(self._source, FileConnector):
            for index, reason in unreadable.items():
                if not isinstance(values[index], Unreadable):  # for which the source has chosen the advice
                    unreadable[index] = with_reload_advice(reason)
        first, self._next_sequence, self._position = self._next_sequence, self._next_sequence + len(payloads), position
        with self._threads.changed:
            if self._input_queue.unsaved is None:
                self._input_queue.unsaved = UnsavedInputs()
                self._threads.changed.notify_all()
            unsaved = self._input_queue.unsaved
            unsaved.payloads += payloads
            unsaved.type_codes.append(kinds)
            unsaved.ids.update(enumerate(ids or (), first))
            if payloads and (batch.records or unsaved.records):
                unsaved.records[first] = NO_RECORD
                unsaved.records.update((first + index, record) for index, record in batch.records.items())
            unsaved.unreadable.update((first + index, reason) for index, reason in unreadable.items())
            unsaved.writes += self._writes
            self._writes.clear()
            unsaved.position, unsaved.is_last = position, is_last
            if raw is not None:
                unsaved.raw[first] = raw
            self._input_queue.add_backlog(raw or payloads)
            self._note_partitions(batch)
        return True

    def _note_partitions(self, batch: RecordBatch) -> None:
        newly_caught_up = CaughtUp(self._next_sequence, time.monotonic())
        if isinstance(self._source, Merge):
            partitions = self._source.partitions(newly_caught_up)
        else:
            known = self._source_status.partitions
            active = {record.partition for record in batch.records.values()}
            partitions = known | states_after(reported_ends(batch), active, known, newly_caught_up)
        self._source_status.partitions = partitions
        can_stall = bool(partitions) and (self._read_timer.polls or isinstance(self._source, Merge))
        self._source_status.partitions_expire_at = newly_caught_up.since + STALL_S if can_stall else inf

    def _without_duplicates(self, batch: RecordBatch) -> RecordBatch:
        ids = batch.ids or ()
        if len(set(ids)) < len(ids) or not self._known_ids.isdisjoint(ids):
            first_indexes: dict[str, int] = {}
            for index, id in enumerate(ids):
                # A file without a readable row is read again, and each row that still fails must be reported.
                fails_again = isinstance(batch.payloads[index], Unreadable) and is_incremental(self._source)
                if id not in self._known_ids or fails_again:
                    first_indexes.setdefault(id, index)
            ids, indexes = list(first_indexes), list(first_indexes.values())
            records = dict(enumerate(records_of(batch.records, indexes))) if batch.records else None
            batch = RecordBatch([batch.payloads[i] for i in indexes], batch.position, ids, records, batch.partitions)
        if ids:
            self._remember_ids(self._next_sequence + len(ids), ids)
        return batch

    def _remember_ids(self, stop: int, ids: Sequence[str]) -> None:
        self._known_ids.update(ids)
        self._id_batches.append((stop, ids))
        while self._id_batches[0][0] < self._open_messages.acked - MAX_REMEMBERED_IDS:
            self._known_ids.difference_update(self._id_batches.popleft()[1])

    def _can_ack(self) -> bool:
        return self._open_messages.ackable != self._acked

    def _ack(self) -> None:
        if self._can_ack():
            self._acked = sequence, position = self._open_messages.ackable
            if position is not None:
                self._source.ack(position)
            self._open_messages.acked = sequence
