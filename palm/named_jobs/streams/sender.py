"""Sends the messages of a named job whose route has stateful stages.

Messages are processed in micro-batches. Each batch passes through the whole route. The batch's state changes, results
and outcomes are then committed in one transaction. The next batch starts without waiting for that commit. After a
restart, the uncommitted batches run again, starting from the same stored states as in their first run.

A batch is sized by the speed of the previous one, so it is far too large if a function turns slow. That stage then
postpones its remaining events. They are committed with the work that is done, their messages stay unfinished, and the
next batches resume each event at its stage, as a retry does. No function runs twice because of this.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from itertools import filterfalse, pairwise
from math import inf
from operator import attrgetter, not_
from typing import Any, Sequence

from palm.core.kinds import Kind
from palm.core.route import Branching, branches_after, slice_route
from palm.errors import BadRequest, MessageFailed, PalmError
from palm.named_jobs.incremental import stage_refusal
from palm.named_jobs.owner import save_owner
from palm.named_jobs.progress import Ending, Inputs, Progress
from palm.named_jobs.ranks import RANKS_PER_COMMIT, Ranks, has_ranks
from palm.named_jobs.records import NumberedIds
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.source_records import relative_records_of
from palm.named_jobs.streams.batch_timer import BatchTimer
from palm.named_jobs.streams.concurrency import Concurrency
from palm.named_jobs.streams.earlier_stages import EarlierStages
from palm.named_jobs.streams.events import Events, Indexes, Numbered, is_uniform, where
from palm.named_jobs.streams.late_events import LateEventLog
from palm.named_jobs.streams.partitions import old_server_error
from palm.named_jobs.streams.set_aside import SetAside, resume, save_set_aside, set_aside_in, take_queued_steps
from palm.named_jobs.streams.stages import Changes, KeyedStage, StatelessStages, WatermarkedStage, WindowedStage
from palm.named_jobs.streams.tables import write_of
from palm.named_jobs.streams.timed import ClockStage, TimedStage, timed_stage
from palm.wire.source_record import NO_RECORD
from palm.wire.streams import Description, StreamRequest, decode_description, encode_request

Stage = StatelessStages | KeyedStage | WindowedStage | TimedStage

MIN_BATCH, MAX_BATCH = 16, 32_768
MAX_BATCH_BYTES = 32 << 20
"""The limits on the number of events in a batch, and on the memory that its payloads and states use."""

MAX_BATCH_GROWTH = 16
TARGET_BATCH_S = 1.0
"""The target duration of a batch. If the client crashes, at most about this much processing time is lost and has to be
repeated.
"""

MIN_SPEEDUP = 1.5
"""How much faster than the smallest batch a larger one must be, if some of its events fail, for batches to grow."""

IDLE_CHECK_INTERVAL_S = 0.1
RESET_CHECK_INTERVAL_S = 2.0
OVERDUE_IDLE_S = 60.0
"""How long unprocessed records may keep a silent stage from becoming idle before a warning says so."""

_SAVE_NEXT_SEQUENCE = (
    "INSERT INTO palm_streams (job, next_sequence) VALUES (?, ?) "
    "ON CONFLICT (job) DO UPDATE SET next_sequence = excluded.next_sequence"
)


class BatchSize:
    """Adapts the number of events in a batch: large for fast functions, and small for slow ones or large states."""

    def __init__(self) -> None:
        self.limit = MIN_BATCH
        self._fastest_s = inf
        self._base_rate = 0.0
        """The successes per second in the latest of the smallest batches, if the concurrency is unknown."""

    @property
    def patience_s(self) -> float:
        """How long a stage may take for a batch, which is twice the target."""
        return 2 * self._target_s

    @property
    def _target_s(self) -> float:
        return max(TARGET_BATCH_S, 2 * self._fastest_s)

    def record(self, count: int, seconds: float, size_bytes: int, concurrency: int | None = 0, failed: int = 0) -> None:
        """Size the next batch by this one. It falls below `concurrency` only to save memory.

        If the concurrency is None, which means unknown, only the durations can show how large a batch should be.
        """
        succeeded = max(0, count - failed)
        rate = succeeded / max(seconds, 1e-6)
        if concurrency is None and count <= MIN_BATCH:
            self._base_rate = rate
            if seconds > self._target_s:
                self.limit = MIN_BATCH
            # Forget earlier speeds. Compared with them, no batch could grow again once a service has slowed down.
            self._fastest_s = seconds
        # With a slow function, even the smallest batch exceeds `TARGET_BATCH_S`. Let the batch grow as long as its
        # duration stays near the fastest seen, which means that there were idle workers.
        self._fastest_s = min(self._fastest_s, seconds)
        memory_headroom = MAX_BATCH_BYTES / max(size_bytes, 1)
        headroom = min(self._target_s / max(seconds, 1e-6), memory_headroom)
        wanted = int(count * min(headroom, MAX_BATCH_GROWTH))
        if headroom >= 1:
            wanted = max(wanted, self.limit)
        lowest = min(concurrency or 0, int(count * memory_headroom))
        self.limit = min(MAX_BATCH, max(MIN_BATCH, lowest, wanted))
        is_saturated = count >= 2 * MIN_BATCH and rate < MIN_SPEEDUP * self._base_rate
        if concurrency is None and failed and is_saturated:
            # If calls time out while they wait for a pool, no batch takes longer than this, however large it is.
            self._fastest_s = min(self._fastest_s, seconds / 2)
            self.limit = max(MIN_BATCH, min(self.limit, succeeded))

    def record_postponed(self, count: int, stage_s: float, concurrency: int | None) -> None:
        """Size the next batch after `count` events of this one were postponed by a stage that took `stage_s`."""
        if concurrency is None and self.limit == MIN_BATCH:
            # A stage stops as soon as it can, so the calls that were running have taken at least the excess time.
            self._fastest_s = max(self._fastest_s, stage_s - self.patience_s)
        self.limit = MIN_BATCH
        if concurrency is not None and concurrency > MIN_BATCH:
            # New events would wait behind those in flight, and then run in a group too small to keep the function busy.
            self.limit = min(count, concurrency)


class StreamSender:
    """Passes a job's inputs through its route. `run` returns when the source is finished and every window is closed."""

    def __init__(self, job: SenderContext, kinds: Sequence[Kind]) -> None:
        self._job = job
        job.outcome_queue.record(Progress(write=partial(save_owner, job.id, job.client.core)))
        descriptions: dict[int, Description] = {}
        self._stages = _stages_of(job, kinds, descriptions)
        self._concurrency = Concurrency(job, [stage.index for stage in self._stages], descriptions)
        self._late_events = LateEventLog(job.name)
        self._watermarked = {stage: BatchSize() for stage in self._stages if isinstance(stage, WatermarkedStage)}
        self._windows = [stage for stage in self._stages if isinstance(stage, WindowedStage)]
        self._timed = {stage.index: stage for stage in self._stages if isinstance(stage, TimedStage)}
        self._timed_from = min(self._timed, default=inf)
        stateful = [stage for stage in self._stages if not isinstance(stage, StatelessStages)]
        for earlier in self._windows[:-1]:
            earlier.feeds_windows = True
        watermarked = list(self._watermarked)
        for count, (earlier_stage, stage) in enumerate(pairwise(watermarked), 1):
            if stage.idle_s is not None:
                is_adjacent = (earlier_stage, stage) in pairwise(stateful)
                stage.earlier = EarlierStages(job, stage.index, watermarked[:count], is_adjacent=is_adjacent)
        self._timer = BatchTimer(job)
        self._size = BatchSize()
        self._retry_size = BatchSize()
        self._ranked_from = 1 + stateful[-1].index
        """The index in the route at which events get their ranks."""
        self._next_rank = 0
        job.traits.has_set_aside = has_ranks(job.id, job.queries)
        self._waiting = Events()
        """The inputs that are waiting for the next batch."""
        self._numbered = Numbered(job.prefix)
        self._last_record = NO_RECORD
        self._is_finished = False
        self._drained_at = job.source_wait_s()
        """The job's total wait for its source when it last had no backlog."""
        self._has_warned_of_backlog = False
        self._retries = -1
        rows = job.queries.execute("SELECT next_sequence FROM palm_streams WHERE job = ?", [job.id])
        self._next_sequence: int = rows[0][0] if rows else 0
        """The first sequence number that has not been in a batch. A lower one is a retry or has been postponed."""
        self._passed = 0
        """The messages below this sequence number are known to have passed the whole route."""

    def run(self) -> None:
        self._emit_closed_windows()
        while not self._is_finished or self._waiting:
            if not self._waiting:
                self._take_inputs(self._size.limit, self._idle_timeout_s())
            if self._retries != (retries := self._job.journal.retries):  # an operator has asked for something
                self._retries = retries
                self._retry_size = BatchSize()
                for stage in self._watermarked:
                    stage.apply_reset()
                self._retry_steps()
            is_replay = bool(self._waiting) and self._waiting.sequences[0] in self._job.open_messages.retrying
            if self._waiting:
                self._process_inputs(self._next_batch(is_replay), is_replay)
            # A reopened window would otherwise give a new result after every batch of its replayed events.
            if not (is_replay and self._has_backlog()):
                self._emit_closed_windows()
                if not self._is_finished:
                    self._close_idle_windows()
            if not self._is_finished:
                self._warn_if_backlog_prevents_idle()
                for timed in self._timed.values():
                    timed.follow_clock(self._has_backlog())
                    self._release(timed)
        for stage in self._watermarked:
            stage.close_all(is_finished=True)
            self._emit_closed_windows()

    def _has_backlog(self) -> bool:
        return bool(self._waiting) or self._job.has_backlog()

    # -- inputs -------------------------------------------------------------------------------------------------------

    def _idle_timeout_s(self) -> float:
        can_idle = any(
            stage.has_open_windows and (stage.window.idle_s or stage.is_held_back) for stage in self._windows
        )
        can_idle |= any(stage.follows_clock or stage.is_held_back for stage in self._timed.values())
        return IDLE_CHECK_INTERVAL_S if can_idle else RESET_CHECK_INTERVAL_S

    def _take_inputs(self, count: int, timeout_s: float = 0) -> None:
        """Wait up to `timeout_s` for inputs, and add the available ones to `_waiting` until it has `count` events."""
        size_bytes = self._waiting.size_bytes if len(self._waiting) < count else 0
        while len(self._waiting) < count and size_bytes < MAX_BATCH_BYTES and not self._is_finished:
            inputs = self._job.input_queue.next_inputs(timeout_s)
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

    def _next_batch(self, is_retry: bool) -> Events:
        """Take the next inputs. Retried messages get batches of their own, which are never postponed: after a crash,
        they would resume behind newer messages.
        """
        count = (self._retry_size if is_retry else self._size).limit
        if retrying := self._job.open_messages.retrying:
            others = (
                index for index, sequence in enumerate(self._waiting.sequences) if (sequence in retrying) != is_retry
            )
            count = min(count, next(others, count))
        for stage in self._timed.values():
            if isinstance(stage, ClockStage) and stage.uses_stored_times and not is_retry:
                stage.catch_up(sequences := self._waiting.sequences[:count])
                self._release(stage)
                count = stage.batch_length(sequences, MAX_BATCH)
        return self._waiting.pop_first(count)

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
            stage.classify(self._waiting, indexes, TARGET_BATCH_S)
            self._take_inputs(2 * self._size.limit)  # so that the next call can send its requests at once

    def _process_inputs(self, batch: Events, is_retry: bool) -> None:
        """Pass a batch through the route, and put the messages that were postponed back in front of the others."""
        size = self._retry_size if is_retry else self._size
        self._timer.start()
        changes = Changes(size_bytes=batch.size_bytes, patience_s=inf if is_retry else size.patience_s)
        sequences: list[Any] = batch.sequences
        events_by_stage = {0: batch}
        errors = dict[int, PalmError]()
        if min(sequences) < self._next_sequence:
            events_by_stage, errors = resume(
                self._job, batch, self._next_sequence, self._ranked_from, is_retry, changes
            )
        self._next_sequence = max(self._next_sequence, max(sequences) + 1)
        changes.writes.append(write_of(_SAVE_NEXT_SEQUENCE, self._job.id, self._next_sequence))
        with self._job.concurrently(self._classify_next_batch) if self._has_backlog() else nullcontext():
            results, set_aside = self._pass_through(events_by_stage, changes)
            postponed: set[Any] = {event.sequence for event in set_aside if event.is_postponed}
            finished = [sequence for sequence in sequences if sequence not in postponed] if postponed else sequences
            self._record(finished, results, set_aside, errors, changes)
        if not is_retry:
            self._passed = min(postponed, default=sequences[-1] + 1)
        concurrency = 0 if is_retry else self._concurrency.of_slowest_stage(changes)
        if postponed:
            unfinished = batch.select(where([sequence in postponed for sequence in sequences]))
            unfinished.errors = [None] * len(unfinished)
            self._waiting = unfinished + self._waiting
            size.record_postponed(len(unfinished), max(changes.seconds_by_stage.values()), concurrency)
        else:
            size.record(len(sequences), self._timer.stop(), changes.size_bytes, concurrency, len(errors))
        if not is_retry:
            self._warn_if_limited(changes, size)

    def _warn_if_limited(self, changes: Changes, size: BatchSize) -> None:
        has_windows = any(stage.has_closed_windows for stage in self._windows)
        has_steps = any(stage.is_behind for stage in self._timed.values())
        self._concurrency.warn_if_limiting(
            changes, size.limit, has_backlog=has_windows or has_steps or self._has_full_batch()
        )

    def _has_full_batch(self) -> bool:
        """Whether more inputs are waiting than the next batch can take. A few arrive during any slow batch."""
        return len(self._waiting) + self._job.input_queue.backlog > self._size.limit

    # -- windows ------------------------------------------------------------------------------------------------------

    def _emit_closed_windows(self) -> None:
        """Advance the watermarks, and send the results of closed windows through the rest of the route in batches."""
        for stage, size in self._watermarked.items():
            stage.advance(self._passed, self._has_backlog)
            if isinstance(stage, TimedStage):
                self._release(stage)
            while isinstance(stage, WindowedStage) and stage.has_closed_windows:
                if rows := stage.closed_windows(size.limit):
                    self._emit(stage, rows, size)

    def _emit(self, stage: WindowedStage, rows: list[tuple[int, bytes, bytes]], size: BatchSize) -> None:
        # Stateless stages postpone only the last results, whose windows can simply stay where they are.
        can_postpone = stage.index + 1 == self._ranked_from
        self._timer.start()
        changes = Changes(patience_s=size.patience_s if can_postpone else inf)
        results, set_aside = self._pass_through({stage.index + 1: stage.results_of(rows)}, changes)
        failed = [event for event in set_aside if not event.is_postponed]
        postponed_count = len(set_aside) - len(failed)
        stage.archive(rows[: len(rows) - postponed_count], changes)
        self._record((), results, failed, {}, changes)
        concurrency = self._concurrency.of_slowest_stage(changes)
        if postponed_count:
            stage.has_closed_windows = True
            size.record_postponed(postponed_count, max(changes.seconds_by_stage.values()), concurrency)
        else:
            size.record(len(rows), self._timer.stop(), changes.size_bytes, concurrency, len(failed))
        self._warn_if_limited(changes, size)

    def _close_idle_windows(self) -> None:
        for stage in self._windows:
            stage.close_if_idle(self._has_backlog)
            if stage.has_closed_windows:
                self._emit_closed_windows()

    def _warn_if_backlog_prevents_idle(self) -> None:
        """With a distant journal, a few records a second are enough for some to be on their way at all times."""
        now = self._job.source_wait_s()
        if not self._has_backlog():
            self._drained_at = now
        if self._has_warned_of_backlog or self._job.files or now - self._drained_at < OVERDUE_IDLE_S:
            return
        first = next(iter(self._watermarked), None)
        if first is not None and first.idle_s is not None and first.silent_s() >= first.idle_s + OVERDUE_IDLE_S:
            self._has_warned_of_backlog = True
            self._job.advise(
                f"{self._job.route[first.index]} gets no events but is not idle, because the job always has "
                "unprocessed records: if an earlier stage drops them, drop them in the source, or use a nearer journal"
            )

    # -- timers -------------------------------------------------------------------------------------------------------

    def _release(self, stage: TimedStage) -> None:
        """Run the events and timers that the watermark has released, and commit each page with its results."""
        size = self._watermarked[stage]
        while stage.is_behind:
            self._timer.start()
            changes = Changes(patience_s=size.patience_s)
            events = stage.release(size.limit, changes)
            changes.seconds_by_stage[stage.index] = self._timer.work_s()
            if changes.writes:
                step_count = max(changes.step_count, len(events))
                results, failed = self._pass_through({stage.index + 1: events}, changes)
                self._record((), results, failed, {}, changes)
                concurrency = self._concurrency.of_slowest_stage(changes)
                size.record(step_count, self._timer.stop(), changes.size_bytes, concurrency, len(failed))
                self._warn_if_limited(changes, size)

    def _retry_steps(self) -> None:
        """Resume the failures that have no message, because they have come out of a timed stage."""
        while self._timed:
            self._timer.start()
            changes = Changes()
            index, events, timer_keys = take_queued_steps(self._job, self._retry_size.limit, self._ranked_from, changes)
            if not (count := len(events) + len(timer_keys)):
                return
            if index in self._timed:
                events.counted = [0] * len(events)  # marks them as retries, which are never late
                self._timed[index].retry_timers(timer_keys, changes)
            self._record((), *self._pass_through({index: events}, changes), {}, changes)
            self._retry_size.record(count, self._timer.stop(), changes.size_bytes)

    # -- one batch ----------------------------------------------------------------------------------------------------

    def _pass_through(self, events_by_stage: dict[int, Events], changes: Changes) -> tuple[Events, list[SetAside]]:
        """Pass events through the route. `events_by_stage` maps the index of a stage to the events that start there.

        Returns the results, and the events that have failed or were postponed.
        """
        events = Events()
        set_aside = list[SetAside]()
        for stage in self._stages:
            if arriving := self._arrive(stage.index, events_by_stage, events, set_aside):
                earlier_s = self._timer.work_s()
                events = stage.process(arriving, changes)
                changes.seconds_by_stage[stage.index] = self._timer.work_s() - earlier_s
                set_aside += set_aside_in(arriving, stage.index)
                changes.size_bytes += events.size_bytes
            else:
                events = arriving
        for index, failed in changes.failed:
            set_aside += set_aside_in(failed, index)
        return self._arrive(len(self._job.route), events_by_stage, events, set_aside), set_aside

    def _arrive(
        self, index: int, events_by_stage: dict[int, Events], events: Events, set_aside: list[SetAside]
    ) -> Events:
        """Return the events that may enter the stage `index` now, and add the others to `set_aside`."""
        if starting := events_by_stage.get(index):
            is_resumed = index and starting.sequences[0] is not None
            events = (starting + events).in_source_order() if is_resumed else starting
        postponed = [event.sequence for event in set_aside if event.is_postponed and event.sequence is not None]
        if postponed:  # no event may overtake a postponed one
            first = min(postponed)
            is_later = [sequence is not None and sequence >= first for sequence in events.sequences]
            later = events.select(where(is_later))
            events = events.select(where(list(map(not_, is_later))))
            later.postpone(range(len(later)))
            set_aside += set_aside_in(later, index)
        if index == self._ranked_from:
            start = max(self._next_rank, self._job.journal.commits * RANKS_PER_COMMIT)
            self._next_rank = start + len(events)
            ranks = events.ranks
            events.ranks = list(range(start, self._next_rank))
            if starting:  # a retry keeps the rank of its first attempt
                events.ranks = [new if old is None else old for old, new in zip(ranks, events.ranks, strict=True)]
        return events

    def _record(
        self,
        sequences: Sequence[int],
        results: Events,
        set_aside: list[SetAside],
        errors: dict[int, PalmError],
        changes: Changes,
    ) -> None:
        """Queue a batch for the next commit. `sequences` are the messages that have finished, and `errors` holds the
        errors of those that had failed before this batch.
        """
        emitted = list[tuple[str, bytes | PalmError]]()
        for event in filterfalse(attrgetter("is_postponed"), set_aside):
            self._job.traits.has_set_aside |= event.rank is not None
            if isinstance(event.error, MessageFailed):
                event.error.sequence = event.sequence
            if event.sequence is not None:
                errors.setdefault(event.sequence, event.error)
            elif event.stage < self._timed_from:  # a later one is reported from its row, which a retry deletes
                emitted.append((event.id, event.error))
        self._late_events.log_first(set_aside)
        endings: Sequence[Ending] = results.payloads
        ranks: dict[Any, Any]
        if errors or results.sequences != sequences:
            endings, ranks = _endings_of(sequences, results, errors, emitted)
        else:
            ranks = dict(zip(sequences, results.ranks, strict=True))
        changes.writes.append(partial(save_set_aside, self._job.id, set_aside, self._timed_from))
        self._job.flush()  # the stages rely on there being at most one uncommitted batch
        self._job.outcome_queue.set_preparing(bool(self._waiting))
        self._job.outcome_queue.record(
            Progress(sequences, endings, emitted, self._stages[-1].gives, changes.write, ranks)
        )


def _endings_of(
    sequences: Sequence[int],
    results: Events,
    errors: dict[int, PalmError],
    emitted: list[tuple[str, bytes | PalmError]],
) -> tuple[list[Ending], dict[int | str, Ranks]]:
    """Return the results or the error of each message, and `Progress.ranks`. Add the remaining results to `emitted`."""
    endings: dict[int, Ending] = dict.fromkeys(sequences, ())
    ranks: dict[int | str, Any] = {}
    several: dict[int, list[Any]] = {}  # a list for every message would keep the garbage collector busy
    rows = zip(results.sequences, results.payloads, results.ranks, strict=True)
    for index, (sequence, payload, rank) in enumerate(rows):
        # If another part of the message failed, keep this result, because its state change is also kept.
        if sequence is None or sequence in errors:
            emitted.append((id := results.id_at(index), payload))
            ranks[id] = rank
        elif (first := endings[sequence]) == ():
            endings[sequence] = payload
            ranks[sequence] = rank
        else:
            several.setdefault(sequence, [(first, ranks[sequence])]).append((payload, rank))
    for sequence, pairs in several.items():
        endings[sequence], ranks[sequence] = zip(*pairs, strict=True)
    return [errors.get(sequence, ending) for sequence, ending in endings.items()], ranks


def _stages_of(job: SenderContext, kinds: Sequence[Kind], descriptions: dict[int, Description]) -> list[Stage]:
    """Split the route at its stateful stages, and add theirs to `descriptions`. Raises BadRequest if the route contains
    a reduction, or if a stateful stage is inside a branch of the route.
    """
    route = job.route
    stages = list[Stage]()
    start = 0
    reads_source = True
    for index, kind in enumerate(kinds):
        if kind.reduces:
            raise BadRequest(f"{route[index]} reduces a whole job, but the route is a stream: use a WindowedServer")
        if not kind.stateful:
            continue
        if isinstance(route, Branching) and index in route.within or branches_after(route, index):
            raise BadRequest(f"{route[index]} is a {kind.name}, so it cannot be inside a branch or start branches")
        if start < index:
            stages.append(StatelessStages(job, start, slice_route(route, start, index)))
        description = descriptions[index] = _fetch_description(job, index)
        if description.timers is not None and job.is_incremental:
            raise stage_refusal(route[index], "TimedServer")
        if description.timers is not None:
            stages.append(timed_stage(job, index, description, reads_source=reads_source))
            reads_source &= isinstance(stages[-1], ClockStage)  # its results stay with their messages
        elif description.window is not None:
            stages.append(WindowedStage(job, index, description, reads_source=reads_source))
            reads_source = False
        else:
            stages.append(KeyedStage(job, index, description))
        start = index + 1
    if start < len(route):
        stages.append(StatelessStages(job, start, slice_route(route, start, len(route))))
    return stages


def _fetch_description(job: SenderContext, index: int) -> Description:
    request = encode_request(StreamRequest("describe"))
    [ending], _ = job.send((job.route[index],), Inputs([0], [f"{job.prefix}describe"], [request]))
    if isinstance(ending, PalmError):
        raise ending
    assert isinstance(ending, bytes), "a stateful function gives one result"
    description = decode_description(ending)
    if description.is_from_old_server:
        raise old_server_error(job.route[index])
    return description
