"""`TimedStage`, the client's side of a `TimedServer`. It runs events and timers in the order of their times.

The stage's *agenda* is a table of everything that waits for the watermark, sorted by *position*: a time, and then bytes
that put timers before events. It is read in pages, each of which is one commit. The keys of a page run in parallel, so
if a page is cut short, some keys are ahead of others. Their results then wait in the agenda too, at their step's
position. An event that its own batch releases is never stored there.

The agenda and the states are rows of `palm_stream_states`:

    stage                 window_end    key                   value
    the stage's index     TIMED_STATE   the key               the due time, the count of ending timers, and the state
    AGENDA_STAGE - index  a due time    TIMER + the key       empty
    AGENDA_STAGE - index  a time        the rest of position  an `Entry`
    AGENDA_STAGE - index  NO_TIMER      empty                 the stage's `_Summary`
"""

from __future__ import annotations

import struct
import time
from bisect import bisect_left, bisect_right
from functools import partial
from math import inf
from operator import attrgetter
from typing import Any, Sequence

import msgspec

from palm.core.windows import US_PER_S
from palm.errors import LateEvent
from palm.named_jobs.progress import Progress
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams.events import Events, Indexes
from palm.named_jobs.streams.failed_timers import FailedTimer, FailedTimers
from palm.named_jobs.streams.set_aside import RECORD
from palm.named_jobs.streams.stages import (
    NO_WINDOW,
    STATE_OVERHEAD_BYTES,
    Changes,
    WatermarkedStage,
    next_events,
    restore_digits,
    seconds_text,
)
from palm.named_jobs.streams.steps import EVENT, RETRY, TIMER, Entry, Page, Position, StepSender
from palm.named_jobs.streams.tables import AGENDA_STAGE, TIMED_STATE, TIMERS, StateTable, Write
from palm.named_jobs.streams.waiting_count import WaitingCount
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.wire.streams import NO_TIMER, Description, KeyState

END_OF_TIME = NO_TIMER - 1

MAX_CLOCK_LAG_US = US_PER_S
"""How far a watermark that follows the clock may lag while nothing is due, because each advance is a commit."""
MAX_BATCH_SPAN_US = US_PER_S
"""The time that a batch may span in a stage without `time`, whose batches fire their timers in a single commit."""
SWEEP_ROWS = 10_000

_SUMMARY_KEY = (NO_TIMER, b"")
_pack_order = struct.Struct(">cHQQ").pack
_decode_entry = msgspec.msgpack.Decoder(Entry).decode
_position_of = attrgetter("time_us", "order")
_id_of = attrgetter("id")


class _Summary(msgspec.Struct):
    newest_us: int = NO_WATERMARK
    arrivals: int = 0
    """The number of events so far, which orders those of one partition that have the same time."""
    has_ended: bool = False


class TimedStage(WatermarkedStage):
    """A stage of a stream that calls a function of a `TimedServer`.

    Attributes:
        has_time: Whether the server has a `time` method. Otherwise an event's time is when the journal stored it.
        is_behind: Whether the agenda may have entries that the watermark has released.
    """

    def __init__(self, job: SenderContext, index: int, description: Description, *, reads_source: bool) -> None:
        assert description.timers is not None, "a timed stage has timers"
        self._late_us, idle_s, self.has_time = description.timers
        super().__init__(job, index, description, TIMERS, idle_s, reads_source=reads_source)
        self.gives, self._server.needs_times = description.gives, self.has_time
        self.is_behind = True
        self.follows_clock = idle_s is not None or not self.has_time
        self.uses_stored_times = reads_source and not self.has_time
        self._agenda = StateTable(job.id, AGENDA_STAGE - index)
        self._steps = StepSender(job, index, sends_singly=description.applies_singly or job.has_deadline)
        self._failed_timers = FailedTimers(job, index, self._agenda)
        self._has_on_due = description.has_on_due
        self._page_rows = 0
        self._idle_from_us: int | None = None
        """The watermark at the moment at which the stage became idle."""
        self._stored_times: list[tuple[int, int]] = []
        """For each chunk of inputs in the next batch, its first sequence number and the time at which it was stored."""
        stored = job.read(lambda tx: self._agenda.get(tx, _SUMMARY_KEY))
        self._summary = _Summary(**unpack(stored)) if stored else _Summary()
        job.read(partial(self._server.check_shape, TIMERS, earlier=NO_WINDOW))
        self._waiting = job.read(partial(WaitingCount, job.id, index))
        job.outcome_queue.record(Progress(write=self._waiting.add(0)))
        self._sweep()

    def process(self, events: Events, changes: Changes) -> Events:
        indexes = self._server.ready_events(events, changes)
        self.last_event_at, self._idle_from_us = self._job.source_wait_s(), None
        if not self.has_time:
            return self._run_page(self._stamp(events, indexes), inf, changes, events)
        if self.earlier is not None:
            changes.writes += self.earlier.note_results(events, indexes)
        entries = self._admit(events, indexes)
        self._watermarks.on_events(map(self._partition_of, events.records), time.monotonic())
        # No partition counts as idle here, because a decision by the clock is committed before it takes effect.
        status = self._job.source_status
        self._watermarks.combined = self._reachable(status.partitions, -1, status.confirmed_until())
        return self._run_page(entries, max(self._page_rows, len(events) + 1), changes)

    def release(self, limit: int, changes: Changes) -> Events:
        """Run the next page of the agenda, and return its results."""
        self._page_rows = limit + 1
        return self._run_page([], self._page_rows, changes)

    # -- events -------------------------------------------------------------------------------------------------------

    def _admit(self, events: Events, indexes: Indexes) -> list[Entry]:
        """Advance the watermarks of the partitions over the events, and return those that are not late."""
        watermarks, summary, retrying = self._watermarks, self._summary, self._job.open_messages.retrying
        by_partition, combined, entries = watermarks.by_partition, watermarks.combined, []
        times_us = [events.times_us[index] for index in indexes]
        source_indexes: dict[Any, int] = {name: index for index, name in enumerate(self._job.merged)}
        clock_limit_us, may_advance = self._horizon.judge(times_us, watermarks.highest, time.time())
        for index, id, time_us in zip(indexes, events.ids_at(indexes), times_us, strict=True):
            record, sequence = events.records[index], events.sequences[index]
            if time_us > clock_limit_us and time_us > watermarks.highest + self._ahead_us:
                events.errors[index] = self._future_error(id, time_us)
                continue
            partition = self._partition_of(record)
            if isinstance(partition, str) and partition not in by_partition:
                watermarks.start_file(partition)
            own = by_partition.get(partition, NO_WATERMARK)
            summary.arrivals += 1
            order = _pack_order(
                EVENT, source_indexes.get(record.source, 0), (record.partition or 0) + 2**63, summary.arrivals
            )
            if sequence in retrying or events.counted[index] is not None:
                if time_us < combined:
                    time_us, order = combined, RETRY + order
            elif time_us < own or time_us < combined:
                events.errors[index] = self._late_error(id, time_us, max(own, combined))
                continue
            if time_us > summary.newest_us:
                summary.newest_us = time_us
            if time_us - self._late_us > own and may_advance:
                by_partition[partition] = time_us - self._late_us
            entries.append(Entry(time_us, order, events.keys[index], id, events.payloads[index], record, sequence))
        return entries

    def _stamp(self, events: Events, indexes: Indexes) -> list[Entry]:
        """Give each event the time at which it was stored, and move the watermark along with them."""
        if self._watermarks.combined == NO_WATERMARK:
            self._watermarks.combined = round(time.time() * US_PER_S)
        time_us, entries = self._watermarks.combined, []
        for index, id in zip(indexes, events.ids_at(indexes), strict=True):
            sequence = events.sequences[index]
            if sequence is not None and (chunks := bisect_right(self._stored_times, (sequence, NO_TIMER))):
                time_us = max(time_us, self._stored_times[chunks - 1][1])
            self._summary.arrivals += 1
            order, record = _pack_order(EVENT, 0, 0, self._summary.arrivals), events.records[index]
            entries.append(
                Entry(time_us, order, events.keys[index], id, events.payloads[index], record, sequence, index)
            )
        self._watermarks.combined = self._summary.newest_us = time_us
        return entries

    def _late_error(self, id: str, time_us: int, watermark_us: int) -> LateEvent:
        return LateEvent(
            f"event {id} with time {seconds_text(time_us)} reached {self._job.route[self.index]} after the watermark "
            f"had passed {seconds_text(watermark_us)} (raise `late` or `idle` in its class)"
        )

    # -- time ---------------------------------------------------------------------------------------------------------

    def advance(self, next_sequence: int, has_backlog: Any) -> None:
        if self.has_time:
            super().advance(next_sequence, has_backlog)

    def follow_clock(self, has_backlog: bool) -> None:
        """Advance the watermark by real time, if the stage has no `time` or is idle."""
        if not self.has_time:
            now_us = round(time.time() * US_PER_S)  # any later input is stored after this
            if not (
                self._reads_source and (has_backlog or self._job.input_queue.backlog or self._job.open_messages.chunks)
            ):
                self._drift_to(now_us)
            return
        if self.idle_s is None or has_backlog or self.awaits_unread_records or self._files:
            return
        idle_for_s = self.silent_s() - self.idle_s
        if idle_for_s >= 0 and self._summary.newest_us != NO_WATERMARK:
            if self._idle_from_us is None:
                self._idle_from_us = max(self._summary.newest_us, self._watermarks.combined)
            watermark_us = self._idle_from_us + round(idle_for_s * US_PER_S)
            if self.earlier is not None:
                earliest_us = self.earlier.earliest_time_us(idle_for_s, 0, None)
                watermark_us = int(min(watermark_us, earliest_us - self._late_us))
            if watermark_us > self._watermarks.combined:
                self._drift_to(watermark_us)

    def holds_events(self) -> bool:
        if self.has_time and self._summary.newest_us >= self._watermarks.combined:
            return self._summary.newest_us != NO_WATERMARK
        return self._has_on_due and bool(self._server.read(partial(self._agenda.page, limit=1, until=END_OF_TIME)))

    def next_origin_us(self) -> int:
        return self._watermarks.combined

    def newest_origin_us(self) -> int:
        return self._summary.newest_us

    def catch_up(self, sequences: Sequence[Any]) -> None:
        """Advance a stage without `time` to the moment at which the first of these messages was stored."""
        query = "SELECT start, read_at FROM palm_inputs WHERE job = ? AND start <= ?"
        rows = self._job.read(
            lambda tx: (
                tx.execute(f"{query} ORDER BY start DESC LIMIT 1", [self._job.id, sequences[0]])
                + tx.execute(f"{query} AND start > ? ORDER BY start", [self._job.id, sequences[-1], sequences[0]])
            )
        )
        self._stored_times = [(start, round(read_at * US_PER_S)) for start, read_at in rows]
        self._advance_to(self._stored_times[0][1])

    def batch_length(self, sequences: Sequence[Any], max_timers: int) -> int:
        """Return how many of the messages given to `catch_up` can form a batch that has few timers to fire."""
        until = self._watermarks.combined + MAX_BATCH_SPAN_US
        rows = self._server.read(partial(self._agenda.page, limit=max_timers, until=until))
        if len(rows) == max_timers:
            until = rows[-1][0] - 1
        stop = next((start for start, time_us in self._stored_times[1:] if time_us > until), inf)
        return bisect_left(sequences, stop)

    def close_all(self, *, is_finished: bool) -> None:
        """Release every event and timer, because the source is finished."""
        self._summary.has_ended = self.is_behind = True
        self._job.outcome_queue.record(Progress(write=self._save_watermarks()))

    def _drift_to(self, watermark_us: int) -> None:
        is_lagging = watermark_us - self._watermarks.combined >= MAX_CLOCK_LAG_US
        if is_lagging or self._server.read(partial(self._agenda.page, limit=1, until=watermark_us)):
            self._advance_to(watermark_us)

    def _on_advance(self, before_us: int) -> None:
        self.is_behind = True

    def _on_reset(self, reset_to: int) -> None:
        self._summary.newest_us, self._idle_from_us = min(self._summary.newest_us, reset_to), None

    def _save_watermarks(self) -> Write:
        save_summary = partial(self._agenda.save, rows=[(*_SUMMARY_KEY, pack(self._summary))])
        return Changes([super()._save_watermarks(), save_summary]).write

    # -- the agenda ---------------------------------------------------------------------------------------------------

    def _run_page(self, new: list[Entry], limit: float, changes: Changes, events: Events | None = None) -> Events:
        """Run the released entries among `new` and the first `limit` of the agenda. Returns the results that are next.

        If `events` is given, nothing is left waiting, and their results and failures stay with their messages.
        """
        summary, watermarks = self._summary, self._watermarks
        stop: Position = (
            END_OF_TIME if summary.has_ended else watermarks.combined,
            EVENT if self.has_time else b"\xff",
        )
        released_until = stop
        rows = self._server.read(partial(self._agenda.page, limit=int(min(limit, NO_TIMER)), until=stop[0]))
        self.is_behind = len(rows) == limit and rows[-1][:2] < stop
        if self.is_behind:
            stop = rows[-1][:2]
        stored = [_decode_entry(value) if value else Entry(at, order, order[1:]) for at, order, value in rows]
        del stored[bisect_left(stored, stop, key=_position_of) :]
        if not (stored or new or changes.writes):
            return Events()
        entries = sorted(stored + new, key=_position_of)
        count = bisect_left(entries, stop, key=_position_of)
        steps = [entry for entry in entries[:count] if entry.results is None]
        before = self._load_states(sorted({entry.key for entry in steps}))
        page = Page(stop[0], summary.newest_us if summary.has_ended else NO_TIMER, dict(before))
        failed = self._failed_timers.load(before)
        if failed:
            steps = self._hold_events_of(failed, steps, page)
        self._steps.run(page, steps, inf if events is not None else changes.patience_s, limit)
        of_failed_timers = Changes()
        if failed or page.failed_timers:
            self._update_failed_timers(failed, page, before, released_until, of_failed_timers)

        if page.unfinished_from is not None:
            stop, self.is_behind = min(stop, page.unfinished_from), True
        outputs = sorted(page.outputs + [one for one in stored if one.results is not None], key=_position_of)
        ready = len(outputs) if events is not None else bisect_left(outputs, stop, key=_position_of)
        self._save_page(stored, [*entries[count:], *page.remaining, *outputs[ready:]], before, page, changes)
        if of_failed_timers.writes:  # last, because they may put back events that the page has taken
            changes.writes += [*of_failed_timers.writes, self._waiting.add(0)]
        if summary.has_ended:
            watermarks.combined = max(watermarks.combined, summary.newest_us, page.last_timer_us)
        changes.writes.append(self._save_watermarks())
        changes.step_count, changes.patience_s = page.step_count, inf  # a result without a message cannot be postponed
        self._report_failures(page, events, changes)
        return self._events_of(outputs[:ready], keeps_messages=events is not None)

    def _hold_events_of(self, failed: dict[bytes, FailedTimer], steps: list[Entry], page: Page) -> list[Entry]:
        """Move the events that are behind a failed timer to `page.held`, and return the other steps."""
        blocked_keys = set()
        for key, timer in failed.items():
            if timer.is_resumed:
                page.resumed_timers[key, timer.due_us] = timer.id
            else:
                blocked_keys.add(key)
        page.held += [step for step in steps if step.id and step.key in blocked_keys]
        return [step for step in steps if not (step.id and step.key in blocked_keys)]

    def _update_failed_timers(
        self,
        failed: dict[bytes, FailedTimer],
        page: Page,
        before: dict[bytes, KeyState],
        released_until: Position,
        changes: Changes,
    ) -> None:
        """Store the page's failed timers and held events, and try a timer again if its key has a new event."""
        for key, timer in page.failed_timers.items():
            held_count = failed[key].held_count if key in failed else 0
            failed[key] = FailedTimer(timer.id, timer.time_us, released_until, held_count)
        succeeded = [key for key, timer in failed.items() if timer.is_resumed and page.keys[key] != before[key]]
        changes.writes.append(self._failed_timers.hold(page.held, failed))
        to_resume = {key: timer for key, timer in failed.items() if timer.deserves_try}
        self._resume(to_resume, page, changes)
        changes.writes.append(self._failed_timers.save({**failed, **dict.fromkeys(succeeded)}))

    def _resume(self, timers: dict[bytes, FailedTimer], page: Page, changes: Changes) -> None:
        for key, timer in timers.items():
            state = page.keys[key]
            if state.state is not None and state.due_us == NO_TIMER:  # unless release 0.7.0 has run the key since
                page.keys[key] = KeyState(key, state.state, timer.due_us, state.ending_count)
            self.is_behind = True
        changes.writes.append(self._waiting.add(sum(timer.held_count for timer in timers.values())))
        changes.writes.append(self._failed_timers.resume(timers))

    def _load_states(self, keys: list[bytes]) -> dict[bytes, KeyState]:
        values = self._job.read(lambda tx: self._server.table.load_columns(tx, [TIMED_STATE] * len(keys), keys))
        pairs = zip(keys, values, strict=True)
        return {key: KeyState(key, *unpack(value)) if value else KeyState(key) for key, value in pairs}

    def _save_page(
        self, taken: list[Entry], waiting: list[Entry], before: dict[bytes, KeyState], page: Page, changes: Changes
    ) -> None:
        """Replace the entries that a page has `taken` with those that are `waiting`, and store its keys and timers."""
        agenda: dict[Position, bytes | None] = dict.fromkeys(map(_position_of, taken))
        states = []
        for key, new in page.keys.items():
            old = before[key]
            if old.due_us not in (NO_TIMER, new.due_us):
                agenda[old.due_us, TIMER + key] = None
            if new.due_us != NO_TIMER and (old.due_us != new.due_us or (new.due_us, TIMER + key) in agenda):
                agenda[new.due_us, TIMER + key] = b""
            if new != old:
                value = None if new.state is None else pack((new.state, new.due_us, new.ending_count))
                states.append((TIMED_STATE, key, value))
            changes.size_bytes += len(new.state or b"") + STATE_OVERHEAD_BYTES
        agenda.update((_position_of(entry), pack(entry)) for entry in waiting if entry.id)
        changes.size_bytes += sum(len(entry.payload) for entry in taken)
        changes.writes.append(partial(self._server.table.save, rows=states))
        changes.writes.append(partial(self._agenda.save, rows=[(*at, value) for at, value in agenda.items()]))
        if change := sum(map(bool, agenda.values())) - sum(map(bool, map(_id_of, taken))):
            changes.writes.append(self._waiting.add(change))

    def _report_failures(self, page: Page, events: Events | None, changes: Changes) -> None:
        failed = Events()
        for entry, error in sorted(page.failures, key=lambda failure: _position_of(failure[0])):
            if events is not None and entry.index is not None:
                events.errors[entry.index] = error
            else:
                vars(error)[RECORD] = pack(entry.source_record).hex()
                failed.add([None], [entry.id], [entry.payload])
                failed.errors[-1] = error
        changes.failed.append((self.index, failed))

    def _events_of(self, outputs: list[Entry], *, keeps_messages: bool) -> Events:
        origins = Events()
        sequences = [one.sequence if keeps_messages else None for one in outputs]
        records = [one.record for one in outputs] if keeps_messages else ()
        times_us = [one.time_us for one in outputs]
        origins.add(
            sequences, [one.id for one in outputs], [one.payload for one in outputs], records, origins_us=times_us
        )
        results: list[Any] = [one.results for one in outputs]
        restore_digits(self._job, self.index, origins, results)
        return next_events(origins, results)

    # -- timers that no step has set ----------------------------------------------------------------------------------

    def retry_timers(self, keys: list[bytes], changes: Changes) -> None:
        """Make the failed timers of these keys due again: at the watermark, unless events are waiting behind them."""
        self._job.outcome_queue.flush()
        before = self._load_states(sorted(keys))
        failed = self._failed_timers.load(keys)
        page = Page(self._watermarks.combined, NO_TIMER, dict(before))
        for key, state in before.items():
            if key not in failed and state.state is not None and state.due_us == NO_TIMER:  # it failed under 0.7.0
                page.keys[key] = KeyState(key, state.state, page.until_us, state.ending_count)
                self.is_behind = True
        for timer in failed.values():
            if not timer.held_count:
                timer.due_us = page.until_us
        if failed:
            self._resume(failed, page, changes)
            changes.writes.append(self._failed_timers.save({**failed}))
        self._save_page([], [], before, page, changes)

    def _sweep(self) -> None:
        """Give timers to the states that the stage has stored as a `KeyedServer`. The server finds their due times."""
        while rows := self._server.read(partial(self._server.table.page, limit=SWEEP_ROWS)):
            changes = Changes([partial(self._server.table.save, rows=[(0, key, None) for _, key, _ in rows])])
            self._arm([KeyState(key, state) for _, key, state in rows], changes)
            changes.writes.append(self._save_watermarks())
            self._job.outcome_queue.record(Progress(write=changes.write))

    def _arm(self, keys: list[KeyState], changes: Changes) -> None:
        due_us = self._watermarks.combined
        armed = {
            one.key: KeyState(one.key, one.state, due_us, one.ending_count) for one in keys if one.state is not None
        }
        self._save_page([], [], {one.key: one for one in keys}, Page(due_us, NO_TIMER, armed), changes)
        self.is_behind = True
