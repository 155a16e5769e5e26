"""The client's side of a `TimedServer`: gives each event its place in the agenda, and advances the watermark.

The *agenda* is a table in the journal with the events and timers that have yet to run, sorted by time. The *watermark*
is the time up to which all events are taken to have arrived. Each partition of the source has its own, and the stage
uses the `combined` one. The entries that it has passed are *released*, and run in *pages*, with one commit for each.
Entries with the same time are sorted by their *order*, a byte string that puts timers first, then retries, and then
other events.

`EventTimeStage` is for a server with a `time` method, and `ClockStage` for one without. Both leave the running of
events and timers to `PageRunner`. See docs/internals/timers.md.
"""

from __future__ import annotations

import time
from abc import abstractmethod
from bisect import bisect_left, bisect_right
from itertools import chain
from math import inf
from typing import Any, Callable, NamedTuple, Sequence

from palm.core.windows import US_PER_S
from palm.errors import LateEvent
from palm.named_jobs.progress import Progress
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import Entry
from palm.named_jobs.streams.agenda import AFTER_EVENTS, END_OF_TIME, EVENT, RETRY, Agenda, event_order
from palm.named_jobs.streams.events import Events, Indexes, pick
from palm.named_jobs.streams.pages import PageRunner
from palm.named_jobs.streams.stages import NO_WINDOW, Changes, WatermarkedStage, seconds_text
from palm.named_jobs.streams.tables import TIMERS, Write
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.wire.streams import NO_TIMER, Description

MAX_CLOCK_LAG_US = US_PER_S
"""How far a watermark that follows the clock may lag while nothing is due, because each advance is a commit."""
MAX_BATCH_SPAN_US = US_PER_S
"""The time that a batch may span in a stage without `time`, whose batches fire their timers in a single commit."""


def timed_stage(job: SenderContext, index: int, description: Description, *, reads_source: bool) -> TimedStage:
    assert description.timers is not None, "a timed stage has timers"
    late_us, idle_s, has_time = description.timers
    if has_time:
        return EventTimeStage(job, index, description, late_us, idle_s, reads_source=reads_source)
    return ClockStage(job, index, description, reads_source=reads_source)


class TimedStage(WatermarkedStage):
    """A stage of a stream that calls a function of a `TimedServer`."""

    follows_clock: bool
    """Whether the watermark can advance without events, so that the sender must call `follow_clock` often."""
    released_order: bytes
    """Of the entries that have exactly the watermark's time, those before this order are released."""

    def __init__(
        self, job: SenderContext, index: int, description: Description, idle_s: float | None, *, reads_source: bool
    ) -> None:
        super().__init__(job, index, description, TIMERS, idle_s, reads_source=reads_source)
        self._server.check_shape(TIMERS, earlier=NO_WINDOW)
        self.gives = description.gives  # how the function encodes a string result
        self._has_on_due = description.has_on_due
        self._agenda = Agenda(job, index)
        self._summary = self._agenda.summary
        self._pages = PageRunner(job, index, self._agenda, sends_singly=description.applies_singly or job.has_deadline)
        self._page_rows = 0
        """How many rows of the agenda the last call of `release` asked for."""
        self._pages.convert_keyed_states(self._watermarks.combined, self._build_watermark_write())

    @property
    def is_behind(self) -> bool:
        """Whether the agenda may have released entries, so that the sender must call `release`."""
        return self._pages.is_behind

    @abstractmethod
    def process(self, events: Events, changes: Changes) -> Events:
        """Take a batch of events, and return the results that are next in order."""

    @abstractmethod
    def follow_clock(self, has_backlog: bool) -> None:
        """Advance the watermark by real time, if the stage may. `has_backlog` says that inputs are waiting."""

    def release(self, limit: int, changes: Changes) -> Events:
        """Run the next page of the agenda, and return its results."""
        self._page_rows = limit + 1  # the last row only shows where the page ends
        return self._run_page([], self._page_rows, changes)

    def retry_timers(self, keys: list[bytes], changes: Changes) -> None:
        changes.writes += self._pages.retry_timers(keys, self._watermarks.combined)

    def close_all(self, *, is_finished: bool) -> None:
        """Release every event and timer, because the source is finished."""
        self._summary.has_ended = True
        self._pages.is_behind = True
        self._job.outcome_queue.record(Progress(write=self._build_watermark_write()))

    def next_origin_us(self) -> int:
        return self._watermarks.combined

    def newest_origin_us(self) -> int:
        return self._summary.newest_us

    def _has_results_due(self, until_us: int) -> bool:
        # Without `on_due`, timers only delete states.
        return self._has_on_due and bool(self._agenda.first_entries(1, until_us))

    def _run_page(self, new: list[Entry], limit: float, changes: Changes, batch: Events | None = None) -> Events:
        """Add the `new` entries to the agenda, run a page of released entries, and return their results."""
        watermarks = self._watermarks
        until_us = END_OF_TIME if self._summary.has_ended else watermarks.combined
        results = self._pages.run(new, (until_us, self.released_order), limit, changes, batch)
        if results is None:  # nothing was added or released, so there is nothing to commit
            return Events()
        if self._summary.has_ended:  # a retry runs at the watermark, and must not go back in time
            watermarks.combined = max(watermarks.combined, self._summary.newest_us, self._pages.last_timer_us)
        changes.writes.append(self._build_watermark_write())
        return results

    def _drift_to(self, watermark_us: int) -> None:
        """Advance the watermark if that releases something, or if it has fallen too far behind."""
        is_lagging = watermark_us - self._watermarks.combined >= MAX_CLOCK_LAG_US
        if is_lagging or self._agenda.first_entries(1, watermark_us):
            self._advance_to(watermark_us)

    def _on_advance(self, before_us: int) -> None:
        self._pages.is_behind = True

    def _on_reset(self, reset_to: int) -> None:
        self._summary.newest_us = min(self._summary.newest_us, reset_to)

    def _build_watermark_write(self) -> Write:
        """Return a write that stores the watermarks and the agenda's summary. The caller must add it to a commit."""
        return Changes([super()._build_watermark_write(), self._agenda.build_summary_write()]).write


class EventTimeStage(TimedStage):
    """A timed stage whose events have times of their own. Each waits in the agenda until the watermark passes it."""

    released_order = EVENT  # another event may yet come with the watermark's time, and sort before those that wait

    def __init__(
        self,
        job: SenderContext,
        index: int,
        description: Description,
        late_us: int,
        idle_s: float | None,
        *,
        reads_source: bool,
    ) -> None:
        super().__init__(job, index, description, idle_s, reads_source=reads_source)
        self.follows_clock = idle_s is not None
        self._server.requests.needs_times = True
        self._late_us = late_us
        self._source_indexes: dict[str | None, int] = {name: number for number, name in enumerate(job.merged)}
        self._idle_from_us: int | None = None
        """The watermark at the moment at which the stage became idle."""

    def process(self, events: Events, changes: Changes) -> Events:
        indexes = self._server.ready_events(events, changes)
        self.last_event_at = self._job.source_wait_s()
        self._idle_from_us = None
        if self.earlier is not None:  # the route has windows or timers before this stage, which may still hold events
            changes.writes += self.earlier.note_results(events, indexes)
        entries = self._admit(events, indexes)
        self._watermarks.on_events(map(self._partition_of, events.records), time.monotonic())
        # Whether a partition is idle depends on the clock, so a restart could decide otherwise. `advance` commits such
        # a decision before it takes effect. Here, `processed=-1` keeps partitions from becoming idle.
        status = self._job.source_status
        self._watermarks.combined = self._reachable(status.partitions, processed=-1, now=status.confirmed_until())
        # The page is no smaller than the batch, so that the agenda empties as fast as it fills.
        return self._run_page(entries, max(self._page_rows, len(events) + 1), changes)

    def _admit(self, events: Events, indexes: Indexes) -> list[Entry]:
        """Advance the watermarks of the partitions over the events, and return entries for those that are in time."""
        # The loop runs for every event, so it uses local names.
        watermarks = self._watermarks
        by_partition = watermarks.by_partition
        combined = watermarks.combined
        summary = self._summary
        retrying = self._job.open_messages.retrying
        times_us = pick(events.times_us, indexes)
        # A time far in the future, such as one in milliseconds, would advance the watermark and make all others late.
        latest_us, may_advance_watermark = self._horizon.future_limit(times_us, watermarks.highest, time.time())
        entries = []
        for index, id, time_us in zip(indexes, events.ids_at(indexes), times_us, strict=True):
            if time_us > latest_us and time_us > watermarks.highest + self._ahead_us:
                events.errors[index] = self._future_error(id, time_us)
                continue
            record = events.records[index]
            partition = self._partition_of(record)
            if isinstance(partition, str) and partition not in by_partition:
                watermarks.start_file(partition)
            own_watermark = by_partition.get(partition, NO_WATERMARK)
            summary.arrivals += 1
            order = event_order(self._source_indexes.get(record.source, 0), record.partition or 0, summary.arrivals)

            sequence = events.sequences[index]
            is_replayed_late_event = events.counted[index] is not None
            is_retry = sequence in retrying or is_replayed_late_event
            if not is_retry and (time_us < own_watermark or time_us < combined):
                events.errors[index] = self._late_error(id, time_us, max(own_watermark, combined))
                continue
            if time_us < combined:  # a retry is never late: it runs at once, at the watermark
                time_us = combined
                order = RETRY + order

            if time_us > summary.newest_us:
                summary.newest_us = time_us
            if may_advance_watermark and time_us - self._late_us > own_watermark:
                by_partition[partition] = time_us - self._late_us
            entries.append(Entry(time_us, order, events.keys[index], id, events.payloads[index], record, sequence))
        return entries

    def follow_clock(self, has_backlog: bool) -> None:
        """If the stage is idle, move the watermark to the newest event, and from there at the speed of the clock."""
        if self._file_source:
            # Files are never idle: a pause only means that reading is slow, and the unread rows must not become late.
            # After the last row, `close_all` releases everything.
            return
        if self.idle_s is None or has_backlog or self.awaits_unread_records:
            return
        idle_for_s = self.silent_s() - self.idle_s
        if idle_for_s < 0 or self._summary.newest_us == NO_WATERMARK:
            return
        if self._idle_from_us is None:
            self._idle_from_us = max(self._summary.newest_us, self._watermarks.combined)
        watermark_us = self._idle_from_us + round(idle_for_s * US_PER_S)
        if self.earlier is not None:
            earliest_us = self.earlier.earliest_time_us(idle_for_s, span_us=0, open_until_us=None)
            watermark_us = int(min(watermark_us, earliest_us - self._late_us))
        if watermark_us > self._watermarks.combined:
            self._drift_to(watermark_us)

    def holds_events(self, wait_s: float) -> bool:
        newest_us = self._summary.newest_us
        is_newest_waiting = newest_us != NO_WATERMARK and newest_us >= self._watermarks.combined
        return is_newest_waiting or self._has_results_due(END_OF_TIME)

    def _on_reset(self, reset_to: int) -> None:
        super()._on_reset(reset_to)
        self._idle_from_us = None

    def _late_error(self, id: str, time_us: int, watermark_us: int) -> LateEvent:
        return LateEvent(
            f"event {id} with time {seconds_text(time_us)} reached {self._job.route[self.index]} after the watermark "
            f"had passed {seconds_text(watermark_us)} (raise `late` or `idle` in its class)"
        )


class _StoredChunk(NamedTuple):
    """Consecutive inputs that the journal has stored at the same time."""

    first_sequence: int
    time_us: int


class ClockStage(TimedStage):
    """A timed stage whose server has no `time`. No event waits, and the watermark follows the clock.

    An event's time is when the journal stored it, and not when it reaches the stage. After an outage, timers and events
    therefore run in the order that they would have had without it.
    """

    follows_clock = True
    released_order = AFTER_EVENTS

    def __init__(self, job: SenderContext, index: int, description: Description, *, reads_source: bool) -> None:
        super().__init__(job, index, description, None, reads_source=reads_source)
        self.uses_stored_times = reads_source
        """Whether the sender must call `catch_up` before each batch. Otherwise events get the watermark's time."""
        self._chunks: list[_StoredChunk] = []
        """The chunks of the next batch's messages."""

    def catch_up(self, sequences: Sequence[Any]) -> None:
        """Advance the watermark to the moment at which the first of these messages was stored."""
        self._chunks = self._load_chunks(sequences[0], sequences[-1])
        self._advance_to(self._chunks[0].time_us)

    def batch_length(self, sequences: Sequence[Any], max_timers: int) -> int:
        """Return how many of the messages given to `catch_up` can form a batch that has few timers to fire."""
        until_us = self._watermarks.combined + MAX_BATCH_SPAN_US
        timers = self._agenda.first_entries(max_timers, until_us)
        if len(timers) == max_timers:
            until_us = timers[-1].time_us - 1
        for chunk in self._chunks[1:]:  # the first chunk is always included, so that the batch is not empty
            if chunk.time_us > until_us:
                return bisect_left(sequences, chunk.first_sequence)
        return len(sequences)

    def process(self, events: Events, changes: Changes) -> Events:
        indexes = self._server.ready_events(events, changes)
        self.last_event_at = self._job.source_wait_s()
        return self._run_page(self._stamp(events, indexes), inf, changes, batch=events)

    def _stamp(self, events: Events, indexes: Indexes) -> list[Entry]:
        """Give each event the time at which it was stored, and move the watermark along with them."""
        time_us = self._watermarks.combined
        if time_us == NO_WATERMARK:
            time_us = round(time.time() * US_PER_S)
        entries = []
        for index, id in zip(indexes, events.ids_at(indexes), strict=True):
            sequence = events.sequences[index]
            if sequence is not None:
                # NO_TIMER is later than any time, so a chunk that begins at this sequence number counts too.
                chunks_so_far = bisect_right(self._chunks, (sequence, NO_TIMER))
                if chunks_so_far:
                    time_us = max(time_us, self._chunks[chunks_so_far - 1].time_us)
            self._summary.arrivals += 1
            order = event_order(0, 0, self._summary.arrivals)
            record = events.records[index]
            entries.append(
                Entry(time_us, order, events.keys[index], id, events.payloads[index], record, sequence, index)
            )
        self._watermarks.combined = time_us
        self._summary.newest_us = time_us
        return entries

    def advance(self, next_sequence: int, has_backlog: Callable[[], bool]) -> None:
        """Do nothing, because the source's partitions say nothing about the clock."""

    def follow_clock(self, has_backlog: bool) -> None:
        now_us = round(time.time() * US_PER_S)  # read first, because any input that is not seen below is stored later
        has_older_inputs = has_backlog or self._job.input_queue.backlog or self._job.open_messages.chunks
        if not (self.uses_stored_times and has_older_inputs):
            self._drift_to(now_us)

    def holds_events(self, wait_s: float) -> bool:
        # No event can make the clock jump, so a later timer would fire only after the wait has been given up.
        return self._has_results_due(min(END_OF_TIME, round((time.time() + wait_s) * US_PER_S)))

    def _load_chunks(self, first: int, last: int) -> list[_StoredChunk]:
        query = "SELECT start, read_at FROM palm_inputs WHERE job = ? AND start <= ?"
        first_chunk = (f"{query} ORDER BY start DESC LIMIT 1", [self._job.id, first])
        later_chunks = (f"{query} AND start > ? ORDER BY start", [self._job.id, last, first])
        rows = chain.from_iterable(self._job.queries.execute_batch([first_chunk, later_chunks]))
        return [_StoredChunk(start, round(read_at * US_PER_S)) for start, read_at in rows]
