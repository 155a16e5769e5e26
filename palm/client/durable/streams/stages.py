"""The client-side code for each part of a stream's route: stateless stages, a `KeyedServer` or a `WindowedServer`.

Each stage object takes a batch of events and returns the events for the next stage. It marks a failed event by setting
the event's `error`. It adds its database writes to a `Changes` object, which `StreamSender` commits.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Callable, Sequence, TypeVar

import msgspec

from palm.client.durable.records import results_of
from palm.client.durable.sender_context import Ending, Inputs, SenderContext
from palm.client.durable.streams.partitions import Event, PartitionedSender, StateKey
from palm.client.durable.streams.tables import StateTable
from palm.core.route import Route
from palm.core.windows import US_PER_S, WindowResult
from palm.errors import JobChanged, LateEvent, PalmError
from palm.ports.journal import Transaction
from palm.wire.declared import StringForm
from palm.wire.streams import Description

Value = TypeVar("Value")

NO_WATERMARK = -(2**63)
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

    def process(self, events: list[Event], changes: Changes, forms: str) -> list[Event]:
        inputs = Inputs(range(len(events)), [event.id for event in events], [event.payload for event in events], forms)
        endings, self.gives = self._job.send(self._route, inputs)
        for event, ending in zip(events, endings, strict=True):
            event.error = ending if isinstance(ending, PalmError) else None
            event.results = results_of(ending)
        return _results_of(events)


class KeyedStage:
    """A stage of a stream that calls a function of a `KeyedServer`."""

    def __init__(self, job: SenderContext, index: int, description: Description) -> None:
        self.index = index
        self.gives = description.gives
        self._server = _StatefulServer(job, index, description)
        job.read(partial(self._server.read_settings, NO_WINDOW))

    def process(self, events: list[Event], changes: Changes, forms: str) -> list[Event]:
        events = self._server.classify(events, forms)
        for event in events:
            event.state_keys = ((0, event.key),)
        self._server.apply(events, changes)
        changes.writes.append(partial(self._server.write_settings, NO_WINDOW, NO_WATERMARK))
        return _results_of(events)


class WindowedStage:
    """A stage of a stream that calls a function of a `WindowedServer`.

    The *watermark* is the latest event time seen, minus the allowed lateness. A window closes when the watermark
    reaches the window's end. Once a window is closed, its per-key states no longer change. These states stay in the
    journal until `closed_results` removes them in batches.
    """

    gives = StringForm.OTHER

    def __init__(self, job: SenderContext, index: int, description: Description) -> None:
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
        self._server = _StatefulServer(job, index, description)
        self._value_encoding = description.value_encoding
        self._window_description = f"windows of {_seconds(window.size_us)} s every {_seconds(window.step_us)} s"
        self._watermark_us = job.read(partial(self._server.read_settings, self._window_description))

    def process(self, events: list[Event], changes: Changes, forms: str) -> list[Event]:
        ends_of, late_us, watermark = self.window.ends_of, self.window.late_us, self._watermark_us
        accepted, late_events = [], []
        for event in self._server.classify(events, forms):
            ends = ends_of(event.time_us)
            event.state_keys = [(end, event.key) for end in ends if end > watermark]
            if event.state_keys:
                accepted.append(event)
            if ends[0] <= watermark:
                late_events.append((event, ends[0]))
            if event.time_us - late_us > watermark:
                watermark = event.time_us - late_us
        self._server.apply(accepted, changes)
        for event, end in late_events:
            event.error = event.error or self._late_error(event, end)
        self._advance(watermark)
        changes.writes.append(partial(self._server.write_settings, self._window_description, watermark))
        self.has_open_windows, self.last_event_at = True, self._job.source_wait_s()
        return []

    def close_all(self) -> None:
        """Close every open window, because the source is idle or finished."""
        last_end = self._server.read(self._server.table.last_window_end)
        if last_end is not None and last_end > self._watermark_us:
            self._advance(last_end)
        self.has_open_windows = False

    def closed_results(self, limit: int, changes: Changes) -> list[Event]:
        """Return up to `limit` results of closed windows, ordered by window and key. The stored states behind the
        returned results are scheduled for deletion.
        """
        table = self._server.table
        rows = self._server.read(partial(table.page, limit=limit, until=self._watermark_us))
        self.has_closed_windows = len(rows) == limit
        if rows:
            changes.writes.append(partial(table.delete_through, last=rows[-1][:2]))
            changes.writes.append(partial(self._server.write_settings, self._window_description, self._watermark_us))
            changes.size_bytes += sum(len(value) for _, _, value in rows)
        return [self._window_result(*row) for row in rows]

    def _advance(self, watermark_us: int) -> None:
        size, step = self.window.size_us, self.window.step_us
        self.has_closed_windows |= (watermark_us - size) // step > (self._watermark_us - size) // step
        self._watermark_us = watermark_us

    def _window_result(self, end_us: int, key: bytes, value: bytes) -> Event:
        start_us, encoding = end_us - self.window.size_us, self._value_encoding
        embedded = msgspec.Raw(value) if encoding == "json" else value.decode() if encoding == "text" else value
        result = WindowResult(msgspec.Raw(key), start_us / US_PER_S, end_us / US_PER_S, embedded)
        id = f"{self._job.prefix}window.{self.index}.{start_us}.{key.decode()}"
        return Event(None, id, msgspec.json.encode(result))

    def _late_error(self, event: Event, end_us: int) -> LateEvent:
        counted = f"it counts only in {len(event.state_keys)} later windows; " if event.state_keys else ""
        return LateEvent(
            f"event {event.id} with time {_seconds(event.time_us)} reached {self._job.route[self.index]} after the "
            f"window that ends at {_seconds(end_us)} had closed ({counted}raise `late` or `idle` in its Window)"
        )


class _StatefulServer:
    """The code that keyed and windowed stages share for sending requests to the server and for accessing stored
    state.
    """

    def __init__(self, job: SenderContext, index: int, description: Description) -> None:
        self.table = StateTable(job.id, index)
        self._job = job
        self._index = index
        self._takes = description.takes
        self._sender = PartitionedSender(self._send)
        self._uncommitted_states: dict[StateKey, bytes | None] = {}
        """The states that the previous batch changed. The commit of that batch may still be in progress."""

    def classify(self, events: list[Event], forms: str) -> list[Event]:
        """Ask the server for the key and time of each event. Returns the events whose key and time the server could
        determine.
        """
        if forms:
            converted = Inputs((), (), [event.payload for event in events], forms).payloads_as(self._takes)
            for event, payload in zip(events, converted, strict=True):
                event.payload = payload
        self._sender.classify(events)
        return [event for event in events if event.error is None]

    def apply(self, events: list[Event], changes: Changes) -> None:
        state_keys = {state_key for event in events for state_key in event.state_keys}
        before = self._load(state_keys)
        states = dict(before)
        self._sender.apply(events, states)
        changed: dict[StateKey, bytes | None] = {
            state_key: new for state_key, new in states.items() if new != before.get(state_key)
        }
        changes.writes.append(partial(self.table.save, states=changed))
        self._uncommitted_states = changed
        changes.size_bytes += sum(map(len, filter(None, states.values()))) + STATE_OVERHEAD_BYTES * len(states)

    def read(self, query: Callable[[Transaction], Value]) -> Value:
        """Wait until every batch is committed, and then run `query`."""
        self._job.flush()
        return self._job.read(query)

    def read_settings(self, window_description: str, tx: Transaction) -> int:
        """Return the stage's stored watermark. Raises JobChanged if the window size or step has changed."""
        query = "SELECT shape, watermark FROM palm_stream_stages WHERE job = ? AND stage = ?"
        [(stored, watermark)] = tx.execute(query, [self._job.id, self._index]) or [(window_description, NO_WATERMARK)]
        if stored != window_description:
            raise JobChanged(f"its stage {self._job.route[self._index]} had {stored}, but now has {window_description}")
        return int(watermark)

    def write_settings(self, window_description: str, watermark_us: int, tx: Transaction) -> None:
        tx.execute(
            "INSERT INTO palm_stream_stages (job, stage, shape, watermark) VALUES (?, ?, ?, ?) "
            "ON CONFLICT (job, stage) DO UPDATE SET watermark = excluded.watermark",
            [self._job.id, self._index, window_description, watermark_us],
        )

    def _load(self, state_keys: set[StateKey]) -> dict[StateKey, bytes | None]:
        uncommitted = {
            state_key: self._uncommitted_states[state_key] for state_key in self._uncommitted_states.keys() & state_keys
        }
        return self._job.read(partial(self.table.load, state_keys=state_keys.difference(uncommitted))) | uncommitted

    def _send(self, ids: list[str], payloads: list[bytes]) -> Sequence[Ending]:
        return self._job.send((self._job.route[self._index],), Inputs(range(len(ids)), ids, payloads))[0]


def _results_of(events: list[Event]) -> list[Event]:
    """Return the results of the events as new events for the next stage.

    If an event has several results, their ids are the event's id followed by `#0`, `#1` and so on.
    """
    next_events = []
    for event in events:
        if len(event.results) == 1:
            next_events.append(Event(event.sequence, event.id, event.results[0]))
        else:
            next_events += [Event(event.sequence, f"{event.id}#{n}", result) for n, result in enumerate(event.results)]
    return next_events


def _seconds(microseconds: int) -> str:
    return str(microseconds / US_PER_S).removesuffix(".0")
