"""Sends the messages of a named job whose route has stateful stages.

Messages are processed in micro-batches. Each batch passes through the whole route. The batch's state changes, results
and outcomes are then committed in one transaction. The next batch starts without waiting for that commit. After a
restart, the uncommitted batches run again, starting from the same stored states as in their first run.
"""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple, Sequence

from palm.core.kinds import Kind
from palm.core.route import Branching, branches_after, slice_route
from palm.errors import BadRequest, LateEvent, MessageFailed, PalmError
from palm.named_jobs.progress import Ending, Inputs, Progress
from palm.named_jobs.records import NumberedIds, escape_for_storage, pack_error, unpack_error
from palm.named_jobs.rejections import forget_rejected_messages, load_rejected_messages
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.source_records import relative_records_of
from palm.named_jobs.streams.events import Events, Indexes, Numbered, is_uniform, where
from palm.named_jobs.streams.stages import Changes, KeyedStage, StatelessStages, WindowedStage, windows_counted_in
from palm.ports.journal import Row, Transaction
from palm.wire.source_record import NO_RECORD
from palm.wire.streams import Description, Request, decode_description, encode_request

Stage = StatelessStages | KeyedStage | WindowedStage

MIN_BATCH, MAX_BATCH = 16, 32_768
MAX_BATCH_BYTES = 32 << 20
"""The limits on the number of events in a batch, and on the memory that its payloads and states use."""

MAX_BATCH_GROWTH = 16
TARGET_BATCH_S = 1.0
"""The target duration of a batch. If the client crashes, at most about this much processing time is lost and has to be
repeated.
"""

IDLE_CHECK_INTERVAL_S = 0.1
RESET_CHECK_INTERVAL_S = 2.0


class _Failure(NamedTuple):
    """An event that has failed at the stage with the index `stage`."""

    stage: int
    sequence: int | None
    id: str
    payload: bytes
    error: PalmError


class BatchSize:
    """Adapts the number of events in a batch: large for fast functions, and small for slow ones or large states."""

    def __init__(self) -> None:
        self.limit = MIN_BATCH
        self._fastest_s = float("inf")

    def record(self, count: int, seconds: float, size_bytes: int) -> None:
        # With a slow function, even the smallest batch exceeds `TARGET_BATCH_S`. Let the batch grow as long as its
        # duration stays near the fastest seen, which means that there were idle workers.
        self._fastest_s = min(self._fastest_s, seconds)
        target_s = max(TARGET_BATCH_S, 2 * self._fastest_s)
        headroom = min(target_s / max(seconds, 1e-6), MAX_BATCH_BYTES / max(size_bytes, 1))
        wanted = int(count * min(headroom, MAX_BATCH_GROWTH))
        self.limit = max(MIN_BATCH, min(MAX_BATCH, wanted if headroom < 1 else max(wanted, self.limit)))


class StreamSender:
    """Passes a job's inputs through its route. `run` returns when the source is finished and every window is closed."""

    def __init__(self, job: SenderContext, kinds: Sequence[Kind]) -> None:
        self._job = job
        self._stages = _stages_of(job, kinds)
        self._windows = {stage: BatchSize() for stage in self._stages if isinstance(stage, WindowedStage)}
        self._size = BatchSize()
        self._waiting = Events()
        """The inputs that are waiting for the next batch."""
        self._numbered, self._last_record = Numbered(job.shared.prefix), NO_RECORD
        self._is_finished = False
        self._retries = -1
        self._next_sequence = job.read(self._read_next_sequence)
        """The first sequence number that has not been processed. A message with a lower number must be a retry."""

    def run(self) -> None:
        self._emit_closed_windows()
        while not self._is_finished or self._waiting:
            if not self._waiting:
                self._take_inputs(self._size.limit, self._idle_timeout_s())
            batch = self._waiting.pop_first(self._size.limit)
            if self._retries != (retries := self._job.shared.retries):  # an operator has asked for something
                self._retries = retries
                for stage in self._windows:
                    stage.apply_reset()
            is_replay = bool(batch) and self._process_inputs(batch)
            # A reopened window would otherwise give a new result after every batch of its replayed events.
            if not (is_replay and self._has_backlog()):
                self._emit_closed_windows()
            if not (self._waiting or self._is_finished):
                self._close_idle_windows()
        for stage in self._windows:
            stage.close_all(is_finished=True)
            self._emit_closed_windows()

    def _has_backlog(self) -> bool:
        return bool(self._waiting) or self._job.has_backlog()

    # -- inputs -------------------------------------------------------------------------------------------------------

    def _idle_timeout_s(self) -> float:
        can_idle = any(
            stage.has_open_windows and (stage.window.idle_s or stage.is_held_back) for stage in self._windows
        )
        return IDLE_CHECK_INTERVAL_S if can_idle else RESET_CHECK_INTERVAL_S

    def _take_inputs(self, count: int, timeout_s: float = 0) -> None:
        """Wait up to `timeout_s` for inputs, and add the available ones to `_waiting` until it has `count` events."""
        size_bytes = self._waiting.size_bytes if len(self._waiting) < count else 0
        while len(self._waiting) < count and size_bytes < MAX_BATCH_BYTES and not self._is_finished:
            inputs = self._job.shared.next_inputs(timeout_s)
            self._is_finished = inputs is None
            if inputs is None or not inputs.payloads:
                break
            records = relative_records_of(inputs.records, inputs.sequences)
            if records[0] == self._last_record and is_uniform(records):  # one object for all lines of a file
                records = [self._last_record] * len(records)
            self._last_record = records[-1]
            ids = [self._numbered] * len(records) if isinstance(inputs.ids, NumberedIds) else inputs.ids
            self._waiting.add(inputs.sequences, ids, inputs.payloads, records, inputs.forms)
            size_bytes += sum(map(len, inputs.payloads))
            timeout_s = 0

    def _classify_next_batch(self) -> None:
        """Fetch the keys of the next batch. They do not depend on any state, so the server can compute them while the
        client is busy with the current batch.
        """
        self._take_inputs(self._size.limit)
        if not isinstance(stage := self._stages[0], StatelessStages):
            sequences: list[Any] = self._waiting.sequences[: self._size.limit]
            indexes: Indexes = range(len(sequences))
            first = self._next_sequence
            if min(sequences, default=first) < first:  # a retry may skip the stage
                indexes = where([sequence >= first for sequence in sequences])
            stage.classify(self._waiting, indexes)
            self._take_inputs(2 * self._size.limit)  # so that the next call can send its requests at once

    def _process_inputs(self, batch: Events) -> bool:
        """Pass a batch through the route. Returns whether the batch had retried messages."""
        started_at, changes = time.monotonic(), Changes(size_bytes=batch.size_bytes)
        sequences: list[Any] = batch.sequences
        events_by_stage = defaultdict[int, Events](Events)
        errors: dict[int, PalmError] = {}
        first = self._next_sequence
        if retried := [sequence for sequence in sequences if sequence < first] if min(sequences) < first else []:
            batch = self._resume(retried, batch, events_by_stage, errors, changes)
        events_by_stage[0] = batch
        self._next_sequence = max(self._next_sequence, max(sequences) + 1)
        changes.writes.append(partial(self._write_next_sequence, self._next_sequence))
        with self._job.concurrently(self._classify_next_batch) if self._has_backlog() else nullcontext():
            self._pass_through(events_by_stage, sequences, errors, changes)
        self._size.record(len(sequences), time.monotonic() - started_at, changes.size_bytes)
        return bool(retried)

    def _resume(
        self,
        retried: list[int],
        batch: Events,
        events_by_stage: defaultdict[int, Events],
        errors: dict[int, PalmError],
        changes: Changes,
    ) -> Events:
        """Restart each retried message at the stage where the message failed, so that earlier stages do not apply the
        message to their state a second time.

        Returns the events of the batch that must start at the first stage.
        """
        text = "a sink rejected the message's result under release 0.3.0, which did not keep the result for a retry"
        errors.update((sequence, MessageFailed(text)) for sequence in retried)
        wanted, numbers = set(retried), []
        index_of = {sequence: index for index, sequence in enumerate(batch.sequences)}
        from_start: set[int] = set()
        self._job.shared.flush()
        rows = [row for row in self._job.read(partial(self._read_failures, retried)) if row[1] in wanted]
        rejected = self._job.read(partial(load_rejected_messages, self._job.id, retried))
        for sequence in (*rejected, *(row[1] for row in rows)):
            errors.pop(sequence, None)
        for sequence, results in rejected.items():
            count, id = len(results), batch.ids[index_of[sequence]]
            events_by_stage[len(self._job.route)].add([sequence] * count, [id] * count, results)
        for number, sequence, stage, id, payload, packed, is_queued in rows:
            counted = None
            if isinstance(error := unpack_error(packed), LateEvent):
                if not is_queued:
                    errors.setdefault(sequence, error)
                    continue
                counted = windows_counted_in(error)
            numbers.append((number,))
            if stage:
                record = batch.records[index_of[sequence]]
                events_by_stage[stage].add([sequence], [id], [payload], [record], counted=counted)
            else:
                batch.counted[index_of[sequence]] = counted
                from_start.add(sequence)
        changes.writes.append(lambda tx: tx.executemany("DELETE FROM palm_stream_failures WHERE number = ?", numbers))
        changes.writes.append(partial(forget_rejected_messages, self._job.id, list(rejected)))
        return batch.select(where([sequence not in wanted or sequence in from_start for sequence in batch.sequences]))

    # -- windows ------------------------------------------------------------------------------------------------------

    def _emit_closed_windows(self) -> None:
        """Advance the watermarks, and send the results of closed windows through the rest of the route in batches."""
        for stage, size in self._windows.items():
            stage.advance(self._next_sequence, self._has_backlog)
            while stage.has_closed_windows:
                started_at, changes = time.monotonic(), Changes()
                if events := stage.closed_results(size.limit, changes):
                    self._pass_through({stage.index + 1: events}, (), {}, changes)
                    size.record(len(events), time.monotonic() - started_at, changes.size_bytes)

    def _close_idle_windows(self) -> None:
        for stage in self._windows:
            if stage.has_open_windows and stage.window.idle_s is not None:
                # Close nothing while inputs are pending, since they may belong to these windows. Later stages must stay
                # open too, because they will receive this stage's results.
                if self._job.source_wait_s() - stage.last_event_at < stage.window.idle_s or self._job.has_backlog():
                    return
                if stage.awaits_unread_records:  # the brokers may be unreachable
                    return
                stage.close_all(is_finished=False)
                self._emit_closed_windows()

    # -- one batch ----------------------------------------------------------------------------------------------------

    def _pass_through(
        self,
        events_by_stage: dict[int, Events],
        sequences: Sequence[int],
        errors: dict[int, PalmError],
        changes: Changes,
    ) -> None:
        """Pass events through the route, and queue their outcomes for the next commit.

        `events_by_stage` maps the index of a stage to the events that start there. `sequences` lists the sequence
        numbers of the messages that are finished once this batch is done. `errors` holds the errors of the messages
        that have already failed.
        """
        events, failures = Events(), list[_Failure]()
        for stage in self._stages:
            if arriving := events_by_stage.get(stage.index, Events()) + events:
                events = stage.process(arriving, changes)
                failures += _failures_in(arriving, stage.index)
                changes.size_bytes += events.size_bytes
        events = events_by_stage.get(len(self._job.route), Events()) + events

        emitted: list[tuple[str, bytes | PalmError]] = []
        for _, sequence, id, _, error in failures:
            if isinstance(error, MessageFailed):
                error.sequence = sequence
            if sequence is None:
                emitted.append((id, error))
            else:
                errors.setdefault(sequence, error)
        endings: Sequence[Ending] = events.payloads
        if errors or events.sequences != sequences:
            endings = _endings_of(sequences, events, errors, emitted)

        def write(tx: Transaction) -> None:
            for write_change in changes.writes:
                write_change(tx)
            self._write_failures(failures, tx)

        self._job.shared.flush()  # the stages rely on there being at most one uncommitted batch
        self._job.shared.set_preparing(bool(self._waiting))
        self._job.shared.record(Progress(sequences, endings, emitted, self._stages[-1].gives, write))

    # -- the journal --------------------------------------------------------------------------------------------------

    def _read_next_sequence(self, tx: Transaction) -> int:
        rows = tx.execute("SELECT next_sequence FROM palm_streams WHERE job = ?", [self._job.id])
        return int(rows[0][0]) if rows else 0

    def _write_next_sequence(self, sequence: int, tx: Transaction) -> None:
        tx.execute(
            "INSERT INTO palm_streams (job, next_sequence) VALUES (?, ?) "
            "ON CONFLICT (job) DO UPDATE SET next_sequence = excluded.next_sequence",
            [self._job.id, sequence],
        )

    def _read_failures(self, sequences: list[int], tx: Transaction) -> list[Row]:
        return tx.execute(
            "SELECT number, sequence, stage, id, payload, error, is_queued FROM palm_stream_failures "
            "WHERE job = ? AND sequence >= ? AND sequence <= ? ORDER BY sequence, number",
            [self._job.id, min(sequences), max(sequences)],
        )

    def _write_failures(self, failures: list[_Failure], tx: Transaction) -> None:
        if failures:
            tx.executemany(
                "INSERT INTO palm_stream_failures (job, sequence, stage, is_late, id, payload, error) "
                "VALUES (?, ?, ?, ?, ?, ?, ?)",
                [
                    (self._job.id, sequence, stage, int(isinstance(error, LateEvent)), escape_for_storage(id))
                    + (payload, pack_error(error))
                    for stage, sequence, id, payload, error in failures
                ],
            )


def _failures_in(events: Events, stage: int) -> list[_Failure]:
    if events.errors.count(None) == len(events):
        return []
    return [
        _Failure(stage, events.sequences[index], events.id_at(index), events.payloads[index], error)
        for index, error in enumerate(events.errors)
        if error is not None
    ]


def _endings_of(
    sequences: Sequence[int],
    results: Events,
    errors: dict[int, PalmError],
    emitted: list[tuple[str, bytes | PalmError]],
) -> list[Ending]:
    """Return the results or the error of each message, and add the remaining results to `emitted`."""
    endings: dict[int, Ending] = dict.fromkeys(sequences, ())
    several: dict[int, list[Any]] = {}  # a list for every message would keep the garbage collector busy
    for index, (sequence, payload) in enumerate(zip(results.sequences, results.payloads, strict=True)):
        # If another part of the message failed, keep this result, because its state change is also kept.
        if sequence is None or sequence in errors:
            emitted.append((results.id_at(index), payload))
        elif (first := endings[sequence]) == ():
            endings[sequence] = payload
        else:
            several.setdefault(sequence, [first]).append(payload)
    endings.update((sequence, tuple(payloads)) for sequence, payloads in several.items())
    endings.update(errors)
    return list(endings.values())


def _stages_of(job: SenderContext, kinds: Sequence[Kind]) -> list[Stage]:
    """Split the route at its stateful stages. Raises BadRequest if the route contains a reduction, or if a stateful
    stage is inside a branch of the route.
    """
    route, stages, start = job.route, list[Stage](), 0
    for index, kind in enumerate(kinds):
        if kind.reduces:
            raise BadRequest(f"{route[index]} reduces a whole job, but the route is a stream: use a WindowedServer")
        if not kind.stateful:
            continue
        if isinstance(route, Branching) and index in route.within or branches_after(route, index):
            raise BadRequest(f"{route[index]} is a {kind.name}, so it cannot be inside a branch or start branches")
        if start < index:
            stages.append(StatelessStages(job, start, slice_route(route, start, index)))
        description = _fetch_description(job, index)
        if description.window is None:
            stages.append(KeyedStage(job, index, description))
        else:
            is_first = not any(isinstance(stage, WindowedStage) for stage in stages)
            stages.append(WindowedStage(job, index, description, reads_source=is_first))
        start = index + 1
    if start < len(route):
        stages.append(StatelessStages(job, start, slice_route(route, start, len(route))))
    return stages


def _fetch_description(job: SenderContext, index: int) -> Description:
    request = encode_request(Request("describe"))
    [ending], _ = job.send((job.route[index],), Inputs([0], [f"{job.shared.prefix}describe"], [request]))
    if isinstance(ending, PalmError):
        raise ending
    assert isinstance(ending, bytes), "a stateful function gives one result"
    return decode_description(ending)
