"""The client-side code for each part of a stream's route: stateless stages, a `KeyedServer` or a `WindowedServer`.

Each stage object takes a batch of events and returns the events for the next stage. It marks a failed event by setting
the event's `error`. It adds its database writes to a `Changes` object, which `StreamSender` commits.
"""

from __future__ import annotations

import re
import time
import zlib
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Callable, Sequence, TypeVar

import msgspec

from palm.core.route import Route
from palm.core.windows import US_PER_S, WindowResult
from palm.errors import JobChanged, LateEvent, MessageFailed, PalmError
from palm.named_jobs.progress import Ending, Inputs, Progress
from palm.named_jobs.records import pack, results_of, unpack
from palm.named_jobs.row_values import has_long_number, restore_numbers
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams.horizon import Horizon
from palm.named_jobs.streams.partitions import Event, Operation, PartitionedSender, State
from palm.named_jobs.streams.tables import StateKey, StateTable
from palm.named_jobs.streams.watermarks import NO_WATERMARK, Watermarks
from palm.payloads.column_types import ColumnType
from palm.payloads.declared import StringForm, convert
from palm.ports.journal import Transaction
from palm.wire.source_record import lines_later
from palm.wire.streams import Description

Value = TypeVar("Value")
Values = list[bytes | None]

STATE_OVERHEAD_BYTES = 100
"""The approximate memory overhead of holding one key's state, in addition to the size of the state's value."""

NO_WINDOW = "no window"
"""The journal stores a description of each stateful stage's windows. A keyed stage has no windows, so this placeholder
is stored for it.
"""


@dataclass(slots=True)
class Changes:
    """The database writes that one batch of events still has to commit. This object also records how much memory the
    batch's states and results used.
    """

    writes: list[Callable[[Transaction], None]] = field(default_factory=list)
    size_bytes: int = 0


class StatelessStages:
    """Consecutive stateless stages, to which events are sent as ordinary messages.

    `index` is the position of the first of these stages in the job's route.
    """

    def __init__(self, job: SenderContext, index: int, route: Route) -> None:
        self.index = index
        self.gives = job.send(route, Inputs((), (), ()))[1]
        self._job = job
        self._route = route

    def process(self, events: list[Event], changes: Changes) -> list[Event]:
        ids, payloads = [event.id for event in events], [event.payload for event in events]
        records = {index: lines_later(event.record, event.sequence or 0) for index, event in enumerate(events)}
        inputs = Inputs(range(len(events)), ids, payloads, _forms_of(events), records)
        self._job.shared.set_preparing(False)
        endings, self.gives = self._job.send(self._route, inputs)
        for event, ending in zip(events, endings, strict=True):
            event.error, event.results = (ending, ()) if isinstance(ending, PalmError) else (None, ending)
        _restore_digits(self._job, self.index + len(self._route) - 1, events)
        return _results_of(events)


class KeyedStage:
    """A stage of a stream that calls a function of a `KeyedServer`."""

    def __init__(self, job: SenderContext, index: int, description: Description) -> None:
        self.index = index
        self.gives = description.gives
        self._job = job
        self._server = _StatefulServer(job, index, description)
        self.classify = self._server.classify
        self._states: dict[bytes, tuple[State]] = {}
        """The states of the previous batch, whose commit may still be in progress."""
        job.read(partial(self._server.check_shape, NO_WINDOW))

    def process(self, events: list[Event], changes: Changes) -> list[Event]:
        events = self.classify(events)
        previous, states = self._states, dict[bytes, tuple[State]]()
        for event in events:
            key = event.key
            states[key] = event.states = states.get(key) or previous.get(key) or (State(0, key),)
        self._states = states
        self._server.apply(events, [state for (state,) in states.values()], changes)
        changes.writes.append(partial(self._server.save_shape, NO_WINDOW))
        _restore_digits(self._job, self.index, events)
        return _results_of(events)


class WindowedStage:
    """A stage of a stream that calls a function of a `WindowedServer`.

    A window closes when the watermark (see `Watermarks`) reaches the window's end. Its per-key states stay in the
    journal until `closed_results` archives them in batches. The watermark can depend on the clock, so every advance is
    committed before the results that it releases leave the stage.

    A replay or a reset of the watermark reopens windows. A reopened window continues from its archived value.

    `reads_source` is False if the stage receives the results of other windows, which have no partitions.
    """

    gives = StringForm.OTHER

    def __init__(self, job: SenderContext, index: int, description: Description, *, reads_source: bool) -> None:
        assert description.window is not None, "a windowed stage has a window"
        self.index = index
        self.window = window = description.window
        self.has_closed_windows = True
        """Whether the journal may hold closed windows whose results have not been emitted yet."""
        self.has_open_windows = True
        """Whether the stage may still have time windows that have not been closed."""
        self.last_event_at = job.source_wait_s()
        """The total seconds that the job had spent waiting for its source when this stage last received an event."""
        self._job = job
        self._key = [job.id, index]
        self._reads_source = reads_source
        self._files = job.files if reads_source else None
        self._server = _StatefulServer(job, index, description)
        self.classify = self._server.classify
        self._value_encoding = description.value_encoding
        self._ahead_us = inf if description.ahead_s is None else description.ahead_s * US_PER_S
        self._horizon = Horizon(self._ahead_us)
        self._shape = f"windows of {_seconds(window.size_us)} s every {_seconds(window.step_us)} s"
        self._watermarks = Watermarks(NO_WATERMARK, {}, window.idle_s)
        self._reopened_until = NO_WATERMARK
        """The end of the last window that may have been reopened."""
        self._states: dict[StateKey, State] = {}
        """The states of the previous batch, whose commit may still be in progress."""
        job.read(partial(self._server.check_shape, self._shape))
        job.read(self._load_watermarks)

    def process(self, events: list[Event], changes: Changes) -> list[Event]:
        ends_of, late_us, watermarks = self.window.ends_of, self.window.late_us, self._watermarks
        by_partition, combined = watermarks.by_partition, watermarks.combined
        events = self.classify(events)
        times_us = (event.time_us for event in events)
        clock_limit_us, may_advance = self._horizon.judge(times_us, watermarks.highest, time.time())
        accepted, late_events = [], []
        previous, self._states = self._states, {}

        def state_of(state_key: StateKey) -> State:
            if (state := self._states.get(state_key)) is None:
                state = self._states[state_key] = previous.get(state_key) or State(*state_key)
            return state

        for event in events:
            if event.time_us > clock_limit_us and event.time_us > watermarks.highest + self._ahead_us:
                event.error = self._future_error(event)
                continue
            ends, partition = ends_of(event.time_us), event.record.file if self._files else event.record.partition
            if isinstance(partition, str) and partition not in by_partition:
                watermarks.start_file(partition)
            own = by_partition.get(partition, NO_WATERMARK)
            if event.counted is None:
                # Judging by the event's own partition makes the outcome independent of how partitions are interleaved.
                watermark = own if own > combined else combined
                event.states = [state_of((end, event.key)) for end in ends if end > watermark]
                if ends[0] <= watermark:
                    late_events.append((event, ends[0]))
            else:
                event.states = [state_of((end, event.key)) for end in ends[: len(ends) - event.counted]]
                self._reopened_until, self.has_closed_windows = max(self._reopened_until, ends[-1]), True
            if event.states:
                accepted.append(event)
            if event.time_us - late_us > own and may_advance:
                by_partition[partition] = event.time_us - late_us
        self._server.apply(accepted, list(self._states.values()), changes, self._reopened_until)
        for event, end in late_events:
            event.error = event.error or self._late_error(event, end)
        watermarks.on_events(time.monotonic())
        changes.writes.append(self._save_watermarks())
        self.has_open_windows, self.last_event_at = True, self._job.source_wait_s()
        return []

    @property
    def is_held_back(self) -> bool:
        """Whether the watermark is waiting for a partition."""
        return self._watermarks.combined < self._watermarks.highest

    @property
    def awaits_unread_records(self) -> bool:
        partitions = self._job.shared.partitions
        return None in partitions.values() if partitions else self._watermarks.has_partitions

    def advance(self, next_sequence: int, has_backlog: Callable[[], bool]) -> None:
        """Advance the watermark as far as the partitions allow. The messages before `next_sequence` have passed."""
        if self._files:
            self._advance_to(self._watermarks.reachable_in_files(self._files.last_file))
            return
        partitions = self._job.shared.partitions if self._reads_source else {}
        # No stage sees an unreadable record, which may have been the last. Read the partitions before the backlog.
        processed = next_sequence if has_backlog() else inf
        self._advance_to(self._watermarks.reachable(partitions, processed, time.monotonic()))

    def close_all(self, *, is_finished: bool) -> None:
        """Close every open window, because the source is idle or finished."""
        last_end = self._server.read(self._server.table.last_window_end)
        # After a reset, the window of the event that had advanced the watermark too far may still be open.
        newest_end = self.window.ends_of(self._watermarks.highest + self.window.late_us)[-1]
        if last_end is not None:
            self._advance_to(last_end if is_finished else min(last_end, newest_end))
        self.has_open_windows = False

    def apply_reset(self) -> None:
        """Move the watermark back if `StreamState.reset_watermark` has asked for it."""
        query = "SELECT reset_to FROM palm_stream_stages WHERE job = ? AND stage = ? AND reset_to IS NOT NULL"
        for (reset_to,) in self._server.read(lambda tx: tx.execute(query, self._key)):
            self._reopened_until = max(self._reopened_until, self._watermarks.combined)
            self._watermarks.reset(reset_to)
            self.has_open_windows = True
            self._job.shared.record(Progress(write=partial(self._finish_reset, reset_to, self._save_watermarks())))

    def closed_results(self, limit: int, changes: Changes) -> list[Event]:
        """Return up to `limit` results of closed windows, ordered by window and key, and archive their states."""
        table = self._server.table
        rows = self._server.read(partial(table.page, limit=limit, until=self._watermarks.combined))
        self.has_closed_windows = len(rows) == limit
        if rows:
            changes.writes.append(partial(table.archive, rows=rows, now=time.time()))
            changes.size_bytes += sum(len(value) for _, _, value in rows)
        return [self._window_result(*row) for row in rows]

    def _advance_to(self, watermark_us: int) -> None:
        size, step, before = self.window.size_us, self.window.step_us, self._watermarks.combined
        if watermark_us > before:
            self.has_closed_windows |= (watermark_us - size) // step > (before - size) // step
            self._watermarks.combined = watermark_us
            self._job.shared.record(Progress(write=self._save_watermarks()))

    def _load_watermarks(self, tx: Transaction) -> None:
        query = "SELECT watermark, partitions, reopened_until FROM palm_stream_stages WHERE job = ? AND stage = ?"
        for watermark, partitions, reopened_until in tx.execute(query, self._key):
            self._watermarks.combined = watermark
            if partitions is not None:  # release 0.3.0 stored only the first column
                self._watermarks.by_partition, self._reopened_until = dict(unpack(partitions)), reopened_until

    def _save_watermarks(self) -> Callable[[Transaction], None]:
        """Return a write that stores the watermarks as they are now."""
        values = [self._watermarks.combined, pack(list(self._watermarks.by_partition.items())), self._reopened_until]

        def write(tx: Transaction) -> None:
            tx.execute(
                "INSERT INTO palm_stream_stages (job, stage, shape, watermark, partitions, reopened_until) "
                "VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (job, stage) DO UPDATE SET watermark = excluded.watermark, "
                "partitions = excluded.partitions, reopened_until = excluded.reopened_until",
                [*self._key, self._shape, *values],
            )

        return write

    def _finish_reset(self, reset_to: int, save: Callable[[Transaction], None], tx: Transaction) -> None:
        save(tx)
        clear = "UPDATE palm_stream_stages SET reset_to = NULL WHERE job = ? AND stage = ? AND reset_to = ?"
        tx.execute(clear, [*self._key, reset_to])

    def _window_result(self, end_us: int, key: bytes, value: bytes) -> Event:
        start_us, encoding = end_us - self.window.size_us, self._value_encoding
        embedded = msgspec.Raw(value) if encoding == "json" else value.decode() if encoding == "text" else value
        result = WindowResult(msgspec.Raw(key), start_us / US_PER_S, end_us / US_PER_S, embedded)
        id = f"{self._job.shared.prefix}window.{self.index}.{start_us}.{key.decode()}"
        if end_us <= self._reopened_until:  # sinks would take a corrected result with the same id for a duplicate
            id += f".{zlib.crc32(value):08x}"
        return Event(None, id, msgspec.json.encode(result))

    def _late_error(self, event: Event, end_us: int) -> LateEvent:
        counted = f"it counts only in {len(event.states)} later windows; " if event.states else ""
        return LateEvent(
            f"event {event.id} with time {_seconds(event.time_us)} reached {self._job.route[self.index]} after the "
            f"window that ends at {_seconds(end_us)} had closed ({counted}raise `late` or `idle` in its Window)"
        )

    def _future_error(self, event: Event) -> MessageFailed:
        return MessageFailed(
            f"event {event.id} has the time {_seconds(event.time_us)}, which is more than {_seconds(self._ahead_us)} s "
            f"ahead of the clock and of the watermark of {self._job.route[self.index]}: `time` must return seconds, "
            "not milliseconds, like the other events (to lift the limit, set ahead=None in its Window)"
        )


def windows_counted_in(error: LateEvent) -> int:
    """Return the number of windows in which a late event has been counted, which the journal has only in this text."""
    match = re.search(r"\(it counts only in (\d+) later windows; [^(]*$", str(error))
    return int(match[1]) if match else 0


class _StatefulServer:
    """The code that keyed and windowed stages share for sending requests to the server and for accessing stored
    state.
    """

    def __init__(self, job: SenderContext, index: int, description: Description) -> None:
        self.table = StateTable(job.id, index)
        self._job = job
        self._index = index
        self._takes = description.takes
        self._has_json_windows = description.window is not None and description.value_encoding == "json"
        self._sender = PartitionedSender(self._send, applies_singly=description.applies_singly)

    def classify(self, events: list[Event]) -> list[Event]:
        """Ask the server for the key and time of each event, unless that has been done. Returns the events whose key
        and time the server could determine.
        """
        new = [event for event in events if not event.key and event.error is None]
        for event in new if _forms_of(new) else ():
            event.payload = convert(event.payload, StringForm(event.form), self._takes)
        self._sender.classify(new)
        return [event for event in events if event.error is None]

    def apply(
        self, events: list[Event], states: list[State], changes: Changes, reopened_until: int = NO_WATERMARK
    ) -> None:
        """Have the server apply the events to `states`, which are all of the events' states."""
        if new := {(state.window_end, state.key): state for state in states if not state.is_loaded}:
            self._load(new, reopened_until)
        before = [state.value for state in states]
        self._sender.apply(events)
        if self._has_json_windows and self._job.shared.types.is_untyped_stage(self._index, is_windowed=True):
            _restore_window_digits(events, states, before, self._job.shared.types.source)
        after = [state.value for state in states]
        changes.writes.append(partial(self._save, states, before, after))
        changes.size_bytes += sum(map(len, filter(None, after))) + STATE_OVERHEAD_BYTES * len(states)

    def read(self, query: Callable[[Transaction], Value]) -> Value:
        """Wait until every batch is committed, and then run `query`."""
        self._job.shared.flush()
        return self._job.read(query)

    def check_shape(self, shape: str, tx: Transaction) -> None:
        """Raise JobChanged if the stage has stored states for windows of another size or step."""
        query = "SELECT shape FROM palm_stream_stages WHERE job = ? AND stage = ? AND shape <> ?"
        for (stored,) in tx.execute(query, [self._job.id, self._index, shape]):
            raise JobChanged(f"its stage {self._job.route[self._index]} had {stored}, but now has {shape}")

    def save_shape(self, shape: str, tx: Transaction) -> None:
        tx.execute(
            "INSERT INTO palm_stream_stages (job, stage, shape, watermark) VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING",
            [self._job.id, self._index, shape, NO_WATERMARK],
        )

    def _load(self, states: dict[StateKey, State], reopened_until: int) -> None:
        values = self._job.read(partial(self.table.load, state_keys=states))
        if reopened := {key for key in states if key[0] <= reopened_until and key not in values}:
            values |= self._job.read(partial(self.table.load_closed, state_keys=reopened))
        for state_key, state in states.items():
            state.value, state.is_loaded = values.get(state_key), True

    def _save(self, states: list[State], before: Values, after: Values, tx: Transaction) -> None:
        """Store the states that a batch has changed. The next batch may already have replaced `State.value`."""
        values = zip(states, before, after, strict=True)
        self.table.save(tx, ((state.window_end, state.key, new) for state, old, new in values if new != old))

    def _send(self, operation: Operation, ids: list[str], payloads: list[bytes]) -> Sequence[Ending]:
        if operation == "apply":
            self._job.shared.set_preparing(False)
        return self._job.send((self._job.route[self._index],), Inputs(range(len(ids)), ids, payloads))[0]


def _restore_window_digits(events: list[Event], states: list[State], before: Values, types: ColumnType) -> None:
    """Undo the rounding of numbers that each window has taken from its events or from its previous value."""
    originals = {state: [value] if value else [] for state, value in zip(states, before, strict=True)}
    for event in events:
        for state in event.states if event.error is None else ():
            originals[state].append(event.payload)
    for state, payloads in originals.items():
        if state.value and has_long_number(joined := b",".join(payloads)):
            state.value = restore_numbers(state.value, b"[%b]" % joined, [types])


def _restore_digits(job: SenderContext, index: int, events: list[Event]) -> None:
    """Undo the rounding of numbers that the function at `index` has passed from its events to its results as floats."""
    if not job.shared.types.is_untyped_stage(index, is_windowed=False):
        return
    for event in events if job.shared.types.may_lose_digits(b" ".join([event.payload for event in events])) else ():
        if event.payload.startswith(b"{") and job.shared.types.may_lose_digits(event.payload):
            event.results = tuple(
                restore_numbers(result, event.payload, job.shared.types.source) for result in results_of(event.results)
            )


def _forms_of(events: list[Event]) -> str:
    """Return the value of `Inputs.forms` for the events."""
    forms = "".join([event.form for event in events])
    return forms if forms.strip(StringForm.OTHER) else ""


def _results_of(events: list[Event]) -> list[Event]:
    """Return the results of the events as new events for the next stage.

    If an event has several results, their ids are the event's id followed by `#0`, `#1` and so on.
    """
    next_events = []
    for event in events:
        if isinstance(results := event.results, bytes):
            next_events.append(Event(event.sequence, event.id, results, event.record))
        else:
            next_events += [
                Event(event.sequence, event.id if len(results) == 1 else f"{event.id}#{n}", result, event.record)
                for n, result in enumerate(results)
            ]
    return next_events


def _seconds(microseconds: float) -> str:
    return str(microseconds / US_PER_S).removesuffix(".0")
