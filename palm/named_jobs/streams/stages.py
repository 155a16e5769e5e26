"""The client-side code for each part of a stream's route: stateless stages, a `KeyedServer` or a `WindowedServer`.

Each stage object takes a batch of events and returns the events for the next stage. It marks a failed event by setting
the event's error. It adds its database writes to a `Changes` object, which `StreamSender` commits.

A stage that runs out of time postpones its remaining events, which it also marks through their errors.
"""

from __future__ import annotations

import threading
import time
import zlib
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, compress, filterfalse, takewhile
from math import inf
from operator import attrgetter, ne, not_
from typing import Any, Callable, Mapping, Sequence, TypeVar

import msgspec

from palm.core.route import Route
from palm.core.windows import US_PER_S, WindowResult
from palm.errors import BadRequest, JobChanged, LateEvent, MessageFailed, PalmError
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.progress import CaughtUp, Ending, Inputs, Progress
from palm.named_jobs.queries import Queries
from palm.named_jobs.ranks import Name
from palm.named_jobs.records import escape_for_storage, pack, results_of
from palm.named_jobs.row_values import has_long_number, restore_numbers
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stalls import MAX_STALL_BESIDE_LIVE_S, MAX_STALL_S
from palm.named_jobs.stored_records import RecordKind
from palm.named_jobs.streams.earlier_stages import EarlierStages
from palm.named_jobs.streams.events import (
    ALL_WINDOWS,
    LATER_WINDOWS,
    POSTPONED,
    POSTPONED_COUNTED,
    Events,
    Indexes,
    pick,
    put,
    where,
)
from palm.named_jobs.streams.horizon import Horizon
from palm.named_jobs.streams.key_spellings import KeySpellings
from palm.named_jobs.streams.partitions import Operation, PartitionedSender, Results, States
from palm.named_jobs.streams.tables import StateKey, StateTable, Write, write_of
from palm.named_jobs.streams.watermarks import (
    NO_WATERMARK,
    PARTITION_IDLE_S,
    Watermarks,
    describe_partition,
    merged_partition_of,
)
from palm.payloads.column_types import ColumnType
from palm.payloads.declared import StringForm, convert
from palm.ports.journal import Transaction
from palm.wire.source_record import lines_later
from palm.wire.streams import NEEDS_NAMED_JOB, Description, decode_reply

Value = TypeVar("Value")

STATE_OVERHEAD_BYTES = 100
"""The approximate memory overhead of holding one key's state, in addition to the size of the state's value."""

POLL_INTERVAL_S = 0.1
"""How often a stateless stage looks at the clock while it waits for results."""

EXPLAIN_INTERVAL_S = 3.0
"""How often a stage may store what holds its watermark back."""

UPGRADE_WAIT_S = 30.0
"""How long a request is offered to other instances, which covers the replacement of one in a rolling upgrade."""

NO_WINDOW = "no window"
"""The journal stores a description of each stateful stage's windows. A keyed stage has no windows, so this placeholder
is stored for it.
"""

NO_CORRECTION = "its result cannot be corrected, because a later window would count the other events twice"

_INSERT_STAGE = (
    "INSERT INTO palm_stream_stages (job, stage, shape, watermark, partitions, reopened_until) "
    "VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING"
)


@dataclass(slots=True)
class Changes:
    """The database writes that one batch of events still has to commit. This object also records how much memory the
    batch's states and results used.
    """

    writes: list[Write] = field(default_factory=list)
    size_bytes: int = 0
    patience_s: float = inf
    """How long each stage may work on the batch before it postpones the remaining events."""
    failed: list[tuple[int, Events]] = field(default_factory=list)
    """The events and timers that have failed after waiting in a timed stage, with the index of that stage."""
    step_count: int = 0
    """The number of events and timers that the last timed stage has run."""
    seconds_by_stage: dict[int, float] = field(default_factory=dict)
    state_count_by_stage: dict[int, int] = field(default_factory=dict)

    def write(self, tx: Transaction) -> None:
        for write in self.writes:
            write(tx)


class StatelessStages:
    """Consecutive stateless stages, to which events are sent as ordinary messages.

    `index` is the position of the first of these stages in the job's route. A message cannot be called back, so a
    postponed event stays in flight, and a later batch collects its result.
    """

    def __init__(self, job: SenderContext, index: int, route: Route) -> None:
        self.index = index
        self.gives = job.send(route, Inputs((), (), ()))[1]
        self._job = job
        self._route = route
        self._sent: set[Name] = set()
        self._endings: dict[Name, Ending] = {}
        self._turn = threading.Lock()
        """Lets one batch be in flight at a time, because each has the job's whole `window`."""

    def process(self, events: Events, changes: Changes) -> Events:
        ids = events.ids_at(range(len(events)))
        names = list(zip(events.sequences, map(escape_for_storage, ids), strict=True))
        self._job.outcome_queue.set_preparing(False)
        if new := where([name not in self._sent for name in names]):
            self._sent.update(names)
            self._job.threads.spawn("sender", partial(self._send, pick(names, new), _inputs_of(events.select(new))))
        finished = names[: self._wait(names, time.monotonic() + changes.patience_s)]
        self._sent.difference_update(finished)
        endings = [*map(self._endings.pop, finished), *[POSTPONED] * (len(names) - len(finished))]
        events.errors = [ending if isinstance(ending, PalmError) else None for ending in endings]
        results: Results = [() if isinstance(ending, PalmError) else ending for ending in endings]
        restore_digits(self._job, self.index + len(self._route) - 1, events, results)
        return next_events(events, results)

    def _send(self, names: Sequence[Name], inputs: Inputs) -> None:
        unfinished = dict(enumerate(names))

        def on_endings(indexes: Sequence[int], endings: list[Ending]) -> None:
            self._endings.update(zip(map(unfinished.pop, indexes), endings, strict=True))

        with self._turn:
            self.gives = self._job.send_each(self._route, inputs, on_endings)
        self._endings.update(dict.fromkeys(unfinished.values(), ()))  # these have no result

    def _wait(self, names: list[Name], stop_at: float) -> int:
        """Wait for all the events, or after `stop_at` for the first whole source messages. Returns their number."""
        while not self._job.threads.wait(lambda: all(map(self._endings.__contains__, names)), POLL_INTERVAL_S):
            if time.monotonic() > stop_at:
                count = len(list(takewhile(self._endings.__contains__, names)))
                while 0 < count < len(names) and names[count][0] == names[count - 1][0] is not None:
                    count -= 1
                if count:
                    return count
        return len(names)


def _inputs_of(events: Events) -> Inputs:
    indexes = range(len(events))
    lines = [sequence or 0 for sequence in events.sequences]
    records = dict(enumerate(map(lines_later, events.records, lines)))
    return Inputs(indexes, events.ids_at(indexes), events.payloads, events.forms_at(indexes), records)


class KeyedStage:
    """A stage of a stream that calls a function of a `KeyedServer`."""

    def __init__(self, job: SenderContext, index: int, description: Description) -> None:
        self.index = index
        self.gives = description.gives
        self._job = job
        self._server = _StatefulServer(job, index, description)
        self.classify = self._server.classify
        self._server.check_shape(NO_WINDOW)

    def process(self, events: Events, changes: Changes) -> Events:
        results = self._server.apply(events, self._server.ready_events(events, changes), None, changes)
        no_watermarks = NO_WATERMARK, pack([]), NO_WATERMARK
        changes.writes.append(write_of(_INSERT_STAGE, self._job.id, self.index, NO_WINDOW, *no_watermarks))
        restore_digits(self._job, self.index, events, results)
        return next_events(events, results)


class WatermarkedStage(ABC):
    """The part of a windowed or timed stage that keeps its watermarks (see `Watermarks`) and stores them.

    The watermark can depend on the clock, so every advance is committed before it takes effect. `reads_source` is False
    if the stage receives the results of windows or timers, which have no partitions.
    """

    settings = "class"
    """The name that errors use for the object with the options `late`, `idle` and `ahead`."""
    window_us = 0

    def __init__(
        self,
        job: SenderContext,
        index: int,
        description: Description,
        shape: str,
        idle_s: float | None,
        *,
        reads_source: bool,
    ) -> None:
        self.index = index
        self.idle_s = idle_s
        self.last_event_at = job.source_wait_s()
        """The total seconds that the job had spent waiting for its source when this stage last received an event."""
        self.earlier: EarlierStages | None = None
        """The windowed and timed stages before this one, if it has any and has `idle`."""
        self._job = job
        self._warned_sources: set[str] = set()
        self._key = [job.id, index]
        self._reads_source = reads_source
        self._file_source = job.files if reads_source else None
        """The job's source, if it consists of files and this stage gets its events from it."""
        partition_field = "file" if self._file_source else "partition"
        self._partition_of = merged_partition_of if job.merged else attrgetter(partition_field)
        self._server = _StatefulServer(job, index, description)
        self.classify = self._server.classify
        self._ahead_us = inf if description.ahead_s is None else description.ahead_s * US_PER_S
        self._horizon = Horizon(self._ahead_us)
        self._shape = shape
        self._watermarks = Watermarks(NO_WATERMARK, {}, idle_s)
        self._reopened_until = NO_WATERMARK
        """The end of the last window that may have been reopened."""
        self._explanations = JobRecords(job.id, RecordKind.WATERMARK_HOLDER)
        self._explained_at = time.monotonic()
        self._explanation: bytes | None = None
        self._load_watermarks(job.queries)

    @property
    def is_held_back(self) -> bool:
        """Whether the watermark is waiting for a partition."""
        return self._watermarks.combined < self._watermarks.highest

    @property
    def awaits_unread_records(self) -> bool:
        partitions = self._job.source_status.partitions
        if not partitions:
            return self._watermarks.has_partitions
        return None in partitions.values() or self._job.source_status.is_unconfirmed

    def silent_s(self) -> float:
        """Return how long the job has waited for its source since this stage's last event."""
        return self._job.source_wait_s() - self.last_event_at

    def advance(self, next_sequence: int, has_backlog: Callable[[], bool]) -> None:
        """Advance the watermark as far as the partitions allow. The messages before `next_sequence` have passed."""
        # No stage sees an unreadable record, which may have been the last. Read the partitions before the backlog.
        confirmed_until = self._job.source_status.confirmed_until()
        partitions = self._job.source_status.partitions
        self._advance_to(self._reachable(partitions, next_sequence if has_backlog() else inf, confirmed_until))
        if self._reads_source:
            self._job.source_status.watermark_holder = self._watermarks.holder
        if time.monotonic() - self._explained_at >= EXPLAIN_INTERVAL_S:
            self._explain(self._watermarks.holder)
        self._warn_of_waiting_source(self._watermarks.holder)

    def _warn_of_waiting_source(self, holder: Any) -> None:
        caught_up = self._job.source_status.partitions.get(holder)
        if caught_up is None or not caught_up.is_presumed or not self.is_held_back:
            return
        source_name, _ = holder
        if source_name in self._warned_sources:
            return
        watermarks = self._watermarks
        quiet_s = watermarks.quiet_s(holder, time.monotonic())
        is_long_wait = quiet_s >= MAX_STALL_BESIDE_LIVE_S or watermarks.is_overdue(holder, caught_up)
        stage = self._job.route[self.index]
        if self.idle_s is None and quiet_s >= PARTITION_IDLE_S:
            advice = (
                f"is waiting for its next record, and holds {stage} back for up to {MAX_STALL_S:g} s, or "
                f"{MAX_STALL_BESIDE_LIVE_S:g} s if another source is live: to choose how long it may be quiet, set "
                f"`idle` in the stage's {self.settings}"
            )
        elif self.idle_s and holder not in watermarks.by_partition and is_long_wait:
            advice = (
                f"has given no event yet, and holds {stage} back for up to {self.idle_s:g} s: a lower `idle` in the "
                f"stage's {self.settings} ends the wait sooner"
            )
        else:
            return
        self._warned_sources.add(source_name)
        self._job.advise(f"the source {source_name} {advice}")

    def _explain(self, holder: Any) -> None:
        """Store what holds the watermark back, for `palm why`."""
        explanation = None
        self._explained_at = time.monotonic()
        if holder is not None and self.is_held_back:
            state = (
                "has not been read to its end"
                if self._job.source_status.partitions.get(holder) is None
                else "is not idle yet"
            )
            text = (
                f"the watermark of {self._job.route[self.index]} waits for {describe_partition(holder)}, which {state}"
            )
            explanation = escape_for_storage(text).encode()
        if explanation != self._explanation:
            self._explanation = explanation
            self._job.outcome_queue.record(
                Progress(write=partial(self._explanations.save, rows=[(self.index, b"", explanation)]))
            )

    def apply_reset(self) -> None:
        """Move the watermark back if `StreamState.reset_watermark` has asked for it."""
        query = "SELECT reset_to FROM palm_stream_stages WHERE job = ? AND stage = ? AND reset_to IS NOT NULL"
        for (reset_to,) in self._server.read(lambda tx: tx.execute(query, self._key)):
            self._reopened_until = max(self._reopened_until, self._watermarks.combined)
            self._watermarks.reset(reset_to)
            self._on_reset(reset_to)
            clear = "UPDATE palm_stream_stages SET reset_to = NULL WHERE job = ? AND stage = ? AND reset_to = ?"
            changes = Changes([self._build_watermark_write(), write_of(clear, *self._key, reset_to)])
            self._job.outcome_queue.record(Progress(write=changes.write))

    @abstractmethod
    def holds_events(self, wait_s: float) -> bool:
        """Return whether the stage holds results that may come within `wait_s`. Event time can jump at any moment."""

    @abstractmethod
    def next_origin_us(self) -> int:
        """Return the lowest origin that a future result can have. See `Events.origins_us`."""

    @abstractmethod
    def newest_origin_us(self) -> int:
        """Return the origin of the result to which the newest event contributes."""

    @abstractmethod
    def close_all(self, *, is_finished: bool) -> None:
        """Release everything that waits for the watermark."""

    @abstractmethod
    def _on_advance(self, before_us: int) -> None:
        """Note that the watermark has advanced from `before_us`."""

    @abstractmethod
    def _on_reset(self, reset_to: int) -> None:
        """Note that the watermark has moved back."""

    def _reachable(self, partitions: Mapping[Any, CaughtUp | None], processed: float, now: float) -> int:
        if self._file_source:  # until the last file is read, one may follow that covers the same hours
            partitions = {self._file_source.last_file: None}
        return self._watermarks.reachable(partitions if self._reads_source else {}, processed, now)

    def _advance_to(self, watermark_us: int) -> None:
        if watermark_us > (before := self._watermarks.combined):
            self._watermarks.combined = watermark_us
            self._on_advance(before)
            self._job.outcome_queue.record(Progress(write=self._build_watermark_write()))

    def _load_watermarks(self, tx: Queries) -> None:
        query = "SELECT watermark, partitions, reopened_until FROM palm_stream_stages WHERE job = ? AND stage = ?"
        for watermark, partitions, reopened_until in tx.execute(query, self._key):
            self._watermarks.combined = watermark
            pairs = msgspec.msgpack.decode(partitions, type=list[tuple[int | str | tuple[Any, ...] | None, int]])
            self._watermarks.by_partition = dict(pairs)
            self._reopened_until = reopened_until
        self._explanation = self._explanations.get(tx, (self.index, b""))

    def _build_watermark_write(self) -> Write:
        """Return a write that stores the watermarks as they are now. The caller must add it to a commit."""
        values = [self._watermarks.combined, pack(list(self._watermarks.by_partition.items())), self._reopened_until]
        return write_of(
            "INSERT INTO palm_stream_stages (job, stage, shape, watermark, partitions, reopened_until) "
            "VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (job, stage) DO UPDATE SET shape = excluded.shape, "
            "watermark = excluded.watermark, partitions = excluded.partitions, "
            "reopened_until = excluded.reopened_until",
            *self._key,
            self._shape,
            *values,
        )

    def _future_error(self, id: str, time_us: int) -> MessageFailed:
        return MessageFailed(
            f"event {id} has the time {seconds_text(time_us)}, which is more than {seconds_text(self._ahead_us)} s "
            f"ahead of the clock and of the watermark of {self._job.route[self.index]}: `time` must return seconds, "
            f"not milliseconds, like the other events (to lift the limit, set ahead=None in its {self.settings})"
        )


class WindowedStage(WatermarkedStage):
    """A stage of a stream that calls a function of a `WindowedServer`.

    A window closes when the watermark (see `Watermarks`) reaches the window's end. Its per-key states stay in the
    journal until `archive` moves them, in batches.

    A replay or a reset of the watermark reopens windows. A reopened window continues from its archived value.
    """

    gives = StringForm.OTHER
    settings = "Window"

    def __init__(self, job: SenderContext, index: int, description: Description, *, reads_source: bool) -> None:
        assert description.window is not None, "a windowed stage has a window"
        self.window = window = description.window
        shape = f"windows of {seconds_text(window.size_us)} s every {seconds_text(window.step_us)} s"
        super().__init__(job, index, description, shape, window.idle_s, reads_source=reads_source)
        self.has_closed_windows = True
        """Whether the journal may hold closed windows whose results have not been emitted yet."""
        self.has_open_windows = True
        """Whether the stage may still have time windows that have not been closed."""
        self.feeds_windows = False
        """Whether a later stage would add a corrected result to the first one, so that no result may be corrected."""
        self.window_us = window.size_us
        self._value_encoding = description.value_encoding
        self._server.check_shape(shape)

    def process(self, events: Events, changes: Changes) -> Events:
        watermarks = self._watermarks
        indexes = self._server.ready_events(events, changes)
        future_limit = self._horizon.future_limit(pick(events.times_us, indexes), watermarks.highest, time.time())
        before = watermarks.by_partition.copy()
        windows, late_ends = self._assign_windows(events, indexes, *future_limit)
        refused_ends = self._drop_corrections(windows)
        self._server.apply(events, where(windows), windows, changes, self._reopened_until)
        for index, end in (late_ends | refused_ends).items():
            if events.errors[index] is None:
                count = len(windows[index]) + (events.counted[index] or 0)
                advice = NO_CORRECTION if index in refused_ends else "raise `late` or `idle` in its Window"
                events.errors[index] = self._late_error(events.id_at(index), events.times_us[index], end, count, advice)
        if POSTPONED in events.errors:
            # The events after a postponed one must not make it late, so they advance the watermark when it resumes.
            done = bisect_left(indexes, events.errors.index(POSTPONED))
            watermarks.by_partition = before
            self._assign_windows(events, indexes[:done], *future_limit)
            for index in indexes[done:]:
                events.errors[index] = events.errors[index] or POSTPONED_COUNTED
        if self.earlier is not None:
            changes.writes += self.earlier.note_results(events, indexes)
        watermarks.on_events(map(self._partition_of, events.records), time.monotonic())
        changes.writes.append(self._build_watermark_write())
        self.has_open_windows = True
        self.last_event_at = self._job.source_wait_s()
        return Events()

    def _assign_windows(
        self, events: Events, indexes: Indexes, latest_us: float, may_advance_watermark: bool
    ) -> tuple[list[Sequence[StateKey]], dict[int, int]]:
        """Advance the watermarks of the partitions over these events. Returns the open windows of every event, and for
        each late event the end of the first window that it has missed.
        """
        ends_of = self.window.ends_of
        late_us = self.window.late_us
        watermarks = self._watermarks
        by_partition = watermarks.by_partition
        combined = watermarks.combined
        partition_of = self._partition_of
        windows: list[Sequence[StateKey]] = [()] * len(events)
        late_ends: dict[int, int] = {}
        for index in indexes:
            key = events.keys[index]
            time_us = events.times_us[index]
            record = events.records[index]
            if time_us > latest_us and time_us > watermarks.highest + self._ahead_us:
                events.errors[index] = self._future_error(events.id_at(index), time_us)
                continue
            ends = ends_of(time_us)
            partition = partition_of(record)
            if isinstance(partition, str) and partition not in by_partition:
                watermarks.start_file(partition)
            own = by_partition.get(partition, NO_WATERMARK)
            if (counted := events.counted[index]) is None:
                # Judging by the event's own partition makes the outcome independent of how partitions are interleaved.
                watermark = own if own > combined else combined
                windows[index] = tuple([(end, key) for end in ends if end > watermark])
                if ends[0] <= watermark:
                    late_ends[index] = ends[0]
            elif counted != ALL_WINDOWS:
                windows[index] = [(end, key) for end in ends[: len(ends) - counted]]
                self._reopened_until = max(self._reopened_until, ends[-1])
                self.has_closed_windows = True
            if time_us - late_us > own and may_advance_watermark:
                by_partition[partition] = time_us - late_us
        return windows, late_ends

    def _drop_corrections(self, windows: list[Sequence[StateKey]]) -> dict[int, int]:
        """Keep each event out of its windows up to the last one whose result may not be corrected. Returns the end of
        that window, by the event's index.
        """
        if not self.feeds_windows:
            return {}
        reopened = {window for window in chain.from_iterable(windows) if window[0] <= self._reopened_until}
        if not reopened:
            return {}
        closed = self._server.read(partial(self._server.table.load_closed, state_keys=reopened))
        self._server.forget_states()  # they may include a closed window that `keep` has deleted
        refused_ends = {}
        for index, own in enumerate(windows):
            if last := max(filter(closed.__contains__, own), default=None):
                windows[index] = own[own.index(last) + 1 :]
                refused_ends[index] = last[0]
        return refused_ends

    def close_all(self, *, is_finished: bool) -> None:
        """Close every open window, because the source is idle or finished."""
        last_end = self._server.read(self._server.table.last_window_end)
        # After a reset, the window of the event that had advanced the watermark too far may still be open.
        newest_end = self.window.ends_of(self._watermarks.highest + self.window.late_us)[-1]
        if last_end is not None:
            self._advance_to(last_end if is_finished else min(last_end, newest_end))
        self.has_open_windows = False

    def close_if_idle(self, has_backlog: Callable[[], bool]) -> None:
        """If the stage is idle, close the windows to which neither the source nor an earlier stage can add."""
        if self.idle_s is None or not self.has_open_windows:
            return
        idle_for_s = self.silent_s() - self.idle_s
        if idle_for_s < 0:
            return
        late_us = self.window.late_us
        if self.earlier is not None:
            newest_us = max(self._watermarks.by_partition.values(), default=NO_WATERMARK) + late_us
            open_until_us = self.window.ends_of(newest_us)[-1]
            earliest_us = self.earlier.earliest_time_us(idle_for_s, self.window_us + late_us, open_until_us)
            if earliest_us != inf:
                if self._watermarks.by_partition:
                    self._advance_to(min(int(earliest_us) - late_us, open_until_us))
                    self.has_open_windows = self._watermarks.combined < open_until_us
                return
        # Inputs that are pending may belong to these windows, and so may those of unreachable brokers.
        if not (has_backlog() or self.awaits_unread_records):
            self.close_all(is_finished=False)

    def holds_events(self, wait_s: float) -> bool:
        return self.has_open_windows

    def next_origin_us(self) -> int:
        return self.window.ends_of(self._watermarks.combined)[0] - self.window_us

    def newest_origin_us(self) -> int:
        return self.window.ends_of(self._watermarks.highest + self.window.late_us)[-1] - self.window_us

    def closed_windows(self, limit: int) -> list[tuple[int, bytes, bytes]]:
        """Return the end, key and value of up to `limit` closed windows, ordered by window and key."""
        rows = self._server.read(partial(self._server.table.page, limit=limit, until=self._watermarks.combined))
        self.has_closed_windows = len(rows) == limit
        return rows

    def results_of(self, rows: list[tuple[int, bytes, bytes]]) -> Events:
        events = Events()
        results = [self._window_result(*row) for row in rows]
        ids = [id for id, _ in results]
        payloads = [payload for _, payload in results]
        starts_us = [end_us - self.window_us for end_us, _, _ in rows]
        events.add([None] * len(rows), ids, payloads, origins_us=starts_us)
        return events

    def archive(self, rows: list[tuple[int, bytes, bytes]], changes: Changes) -> None:
        """Mark the first of the closed windows as emitted."""
        changes.writes.append(partial(self._server.table.archive, rows=rows, now=time.time()))
        changes.size_bytes += sum(len(value) for _, _, value in rows)

    def _on_advance(self, before_us: int) -> None:
        size = self.window.size_us
        step = self.window.step_us
        self.has_closed_windows |= (self._watermarks.combined - size) // step > (before_us - size) // step

    def _on_reset(self, reset_to: int) -> None:
        self.has_open_windows = True

    def _window_result(self, end_us: int, key: bytes, value: bytes) -> tuple[str, bytes]:
        """Return the id and the payload of a window's result."""
        start_us = end_us - self.window.size_us
        encoding = self._value_encoding
        embedded = msgspec.Raw(value) if encoding == "json" else value.decode() if encoding == "text" else value
        result = WindowResult(msgspec.Raw(key), start_us / US_PER_S, end_us / US_PER_S, embedded)
        id = f"{self._job.prefix}window.{self.index}.{start_us}.{key.decode()}"
        if end_us <= self._reopened_until:  # sinks would take a corrected result with the same id for a duplicate
            id += f".{zlib.crc32(value):08x}"
        return id, msgspec.json.encode(result)

    def _late_error(self, id: str, time_us: int, end_us: int, window_count: int, advice: str) -> LateEvent:
        counted = f"it counts only in {window_count} later windows; " if window_count else ""
        error = LateEvent(
            f"event {id} with time {seconds_text(time_us)} reached {self._job.route[self.index]} after the "
            f"window that ends at {seconds_text(end_us)} had closed ({counted}{advice})"
        )
        vars(error)[LATER_WINDOWS] = window_count
        return error


class _StatefulServer:
    """The code that keyed and windowed stages share for sending requests to the server and for accessing stored
    state.
    """

    def __init__(self, job: SenderContext, index: int, description: Description) -> None:
        self.table = StateTable(job.id, index)
        self.requests = _Requests(job, index)
        self._job = job
        self._index = index
        self._takes = description.takes
        self._is_windowed = description.window is not None
        self._has_json_windows = self._is_windowed and description.value_encoding == "json"
        # Like a timeout, a deadline applies to a request, and its expiry would make the other events run again.
        sends_singly = description.applies_singly or job.has_deadline
        self._sender = PartitionedSender(job.route[index], self.requests.send, sends_singly=sends_singly)
        self._spellings = KeySpellings(job.id, index, job.queries)
        self._spellings_lock = threading.Lock()
        self._states: States = {}
        """The states of the previous batch, whose commit may still be in progress."""

    def ready_events(self, events: Events, changes: Changes) -> Indexes:
        """Classify the events, and return the indexes of those that can be applied now."""
        self.classify(events, range(len(events)), changes.patience_s)
        if all(events.keys):
            return range(len(events))
        # An event whose key is still unknown may have the key of any later one.
        unknown = (index for index, key in enumerate(events.keys) if not key and events.errors[index] is None)
        stop = next(unknown, len(events))
        events.postpone(range(stop, len(events)))
        return where(events.keys[:stop])

    def classify(self, events: Events, indexes: Indexes, patience_s: float) -> None:
        """Ask the server for the keys and times of the events at `indexes`, unless that has been done. Afterwards, each
        of them has either a key or an error, unless `patience_s` was too short.
        """
        keys = pick(events.keys, indexes)
        if any(keys) or any(pick(events.errors, indexes)):
            indexes = [index for index in pick(indexes, where(list(map(not_, keys)))) if events.errors[index] is None]
        for index, form in zip(indexes, events.forms_at(indexes), strict=False):
            events.payloads[index] = convert(events.payloads[index], StringForm(form), self._takes)
            events.forms[index] = StringForm.OTHER  # an event that is classified again must not be converted again
        identities = self._sender.classify(events, indexes, patience_s)
        with self._spellings_lock:  # the next batch is classified on another thread
            self._unify_keys(events, indexes, identities)

    def _unify_keys(self, events: Events, indexes: Indexes, identities: dict[bytes, bytes]) -> None:
        keys = pick(events.keys, indexes)
        if self._spellings.is_cache_full:
            self._job.flush()
            self._spellings.clear_cache()
        changes, records = self._spellings.choose(filter(None, keys), identities)
        if changes:
            put(events.keys, indexes, list(map(changes.get, keys, keys)))
        if records:  # queued before any state under these keys
            self._job.outcome_queue.record(Progress(write=partial(self._spellings.save, records)))

    def apply(
        self,
        events: Events,
        indexes: Indexes,
        windows: Sequence[Sequence[StateKey]] | None,
        changes: Changes,
        reopened_until: int = NO_WATERMARK,
    ) -> Results:
        """Load the states of the events at `indexes`, and continue as `PartitionedSender.apply`."""
        before: States = dict.fromkeys(pick(events.keys, indexes) if windows is None else chain.from_iterable(windows))
        before.update(zip(before, map(self._states.get, before), strict=True))
        if new := sorted(filterfalse(self._states.__contains__, before)):
            before.update(zip(new, self._load(new, reopened_until), strict=True))
        self._states = after = before.copy()
        results = self._sender.apply(events, indexes, after, windows, changes.patience_s)
        types = self._job.traits.types
        if windows and self._has_json_windows and types.is_untyped_stage(self._index, is_windowed=True):
            _restore_window_digits(events, windows, before, after, types.source)
        changes.writes.append(partial(self._save, before, after))
        changes.state_count_by_stage[self._index] = len(after)
        changes.size_bytes += sum(map(len, filter(None, after.values()))) + STATE_OVERHEAD_BYTES * len(after)
        return results

    def read(self, query: Callable[[Queries], Value]) -> Value:
        """Wait until every batch is committed, and then run `query`."""
        self._job.flush()
        return query(self._job.queries)

    def forget_states(self) -> None:
        """Drop the states of the previous batch, which must have been committed."""
        self._states = {}

    def check_shape(self, shape: str, earlier: str = "") -> None:
        """Raise JobChanged if the stage has stored states of another shape than this one or the `earlier` one."""
        query = "SELECT shape FROM palm_stream_stages WHERE job = ? AND stage = ? AND shape NOT IN (?, ?)"
        for (stored,) in self._job.queries.execute(query, [self._job.id, self._index, shape, earlier]):
            raise JobChanged(f"its stage {self._job.route[self._index]} had {stored}, but now has {shape}")

    def _columns_of(self, keys: list[Any]) -> tuple[list[int], list[bytes]]:
        """Split the keys of `States` into the table's columns `window_end` and `key`."""
        if self._is_windowed:
            return [end for end, _ in keys], [key for _, key in keys]
        return [0] * len(keys), keys

    def _load(self, keys: list[Any], reopened_until: int) -> list[bytes | None]:
        """Return the stored states of `keys`, which must be sorted."""
        ends, names = self._columns_of(keys)
        values = self.table.load_columns(self._job.queries, ends, names)
        if reopened := {keys[index] for index in range(bisect_right(ends, reopened_until)) if values[index] is None}:
            closed = self.table.load_closed(self._job.queries, reopened)
            return list(map(closed.get, keys, values))
        return values

    def _save(self, before: States, after: States, tx: Transaction) -> None:
        """Store the states that a batch has changed."""
        keys = sorted(compress(after, map(ne, before.values(), after.values())))
        self.table.save_columns(tx, *self._columns_of(keys), list(map(after.__getitem__, keys)))


class _Requests:
    """Sends a stage's requests. In `_StatefulServer`, this would form a reference cycle that keeps the states."""

    def __init__(self, job: SenderContext, index: int) -> None:
        self._job = job
        self._index = index
        self.needs_times = False
        """Whether the server is a `TimedServer` with `time`, so that keys without times come from another class."""

    def send(self, operation: Operation, ids: list[str], payloads: list[bytes]) -> Sequence[Ending]:
        if self.needs_times:
            return send_to_timed_servers(self._job, self._index, ids, payloads, _has_no_times)
        if operation == "apply":
            self._job.outcome_queue.set_preparing(False)
        return self._job.send((self._job.route[self._index],), Inputs(range(len(ids)), ids, payloads))[0]


def _is_refusal(ending: Ending) -> bool:
    """Whether a `KeyedServer` has refused a timed request.

    Servers report this as a plain BAD_REQUEST, so only the text tells it from other errors.
    """
    return isinstance(ending, PalmError) and NEEDS_NAMED_JOB in str(ending)


def _has_no_times(ending: Ending) -> bool:
    reply = None if isinstance(ending, PalmError) else decode_reply(b"".join(results_of(ending)))
    return reply is not None and len(reply.times_us) < len(reply.keys)


def send_to_timed_servers(
    job: SenderContext,
    index: int,
    ids: list[str],
    payloads: list[bytes],
    is_keyed: Callable[[Ending], bool] = _is_refusal,
) -> list[Ending]:
    """Send requests to the stage `index`, and again those that reach an instance which is still a `KeyedServer`.

    `is_keyed` recognizes the answer of such an instance. Raises BadRequest if no other answers for `UPGRADE_WAIT_S`.
    """
    endings: list[Ending] = [()] * len(ids)
    pending: Indexes = range(len(ids))
    stop_at = inf
    while True:
        inputs = Inputs(range(len(pending)), pick(ids, pending), pick(payloads, pending))
        put(endings, pending, job.send((job.route[index],), inputs)[0])
        if not (pending := [n for n in pending if is_keyed(endings[n])]):
            return endings
        stop_at = min(stop_at, time.monotonic() + UPGRADE_WAIT_S)
        if time.monotonic() >= stop_at:
            raise BadRequest(
                f"{job.route[index]} is a TimedServer, but has instances that are not: upgrade or stop them"
            )
        job.threads.wait(lambda: False, POLL_INTERVAL_S)


def _restore_window_digits(
    events: Events, windows: Sequence[Sequence[StateKey]], before: States, after: States, types: ColumnType
) -> None:
    """Undo the rounding of numbers that each window has taken from its events or from its previous value."""
    originals = {key: [value] if value else [] for key, value in before.items()}
    for payload, keys, error in zip(events.payloads, windows, events.errors, strict=True):
        for key in keys if error is None else ():
            originals[key].append(payload)
    for key, payloads in originals.items():
        if (value := after[key]) and has_long_number(joined := b",".join(payloads)):
            after[key] = restore_numbers(value, b"[%b]" % joined, [types])


def restore_digits(job: SenderContext, index: int, events: Events, results: Results) -> None:
    """Undo the rounding of numbers that the function at `index` has passed from its events to its results as floats."""
    types = job.traits.types
    if types.is_untyped_stage(index, is_windowed=False) and types.may_lose_digits(b" ".join(events.payloads)):
        for n, payload in enumerate(events.payloads):
            if payload.startswith(b"{") and types.may_lose_digits(payload):
                results[n] = tuple(restore_numbers(result, payload, types.source) for result in results_of(results[n]))


def next_events(events: Events, results: Results) -> Events:
    """Return the results of the events as new events for the next stage.

    If an event has several results, their ids are the event's id followed by `#0`, `#1` and so on.
    """
    origins: Indexes = range(len(events))
    ids = events.ids
    payloads = list[Any](results)
    if set(map(type, results)) != {bytes}:
        groups = list(map(results_of, results))
        origins = [index for index, group in enumerate(groups) for _ in group]
        ids = [
            events.ids[index] if len(group) == 1 else f"{events.id_at(index)}#{n}"
            for index, group in enumerate(groups)
            for n in range(len(group))
        ]
        payloads = list(chain.from_iterable(groups))
    next_events = Events()
    sequences = pick(events.sequences, origins)
    records = pick(events.records, origins)
    ranks = pick(events.ranks, origins)
    origins_us = pick(events.origins_us, origins)
    next_events.add(sequences, ids, payloads, records, ranks=ranks, origins_us=origins_us)
    return next_events


def seconds_text(microseconds: float) -> str:
    return str(microseconds / US_PER_S).removesuffix(".0")
