"""Sends a batch of events to a stateful server, in parallel but in order for each key.

The events are divided into *lanes*, and each lane has at most one request in flight. A request carries the lane's next
events with their current states. Since the client takes one reply for each request, a request that runs twice still
changes the states once.
"""

from __future__ import annotations

import time
from itertools import cycle
from typing import Callable, Literal, Sequence

import msgspec

from palm.client.durable.flow import Ending
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import MessageFailed, PalmError, PayloadTooLarge
from palm.wire.streams import Reply, Request, decode_reply, encode_request

MIN_LANES, MAX_LANES = 8, 256
WAIT_PER_LANE_S = 0.004
"""A batch gets one lane for each such time that the previous batch waited for the server. Fast functions then share
few messages, and slow ones are spread over many workers.
"""

MAX_REQUEST_EVENTS = 2048
REQUEST_BYTES = 1024 * 1024
"""The size limit for the events and states of a request, unless it has only one event."""

Operation = Literal["classify", "apply"]
Slot = tuple[int, bytes]
"""Identifies a state within a stage: the end of its window, or 0 without windows, and its key in JSON."""

Send = Callable[[list[str], list[bytes]], Sequence[Ending]]
"""Sends messages with these ids and payloads to one function, and returns their endings in order."""


class Event(msgspec.Struct, gc=False):
    """An event on its way through the route. The fields after `payload` are set by the stage that it is at.

    `sequence` is that of the source message that it came from, or None if it came from a window.
    """

    sequence: int | None
    id: str
    payload: bytes
    key: bytes = b""
    time_us: int = 0
    slots: Sequence[Slot] = ()
    results: Sequence[bytes] = ()
    error: PalmError | None = None


class Lanes:
    """Sends batches of events to one function. `send` sends one round of requests."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._counts = {"classify": MAX_LANES, "apply": MAX_LANES}
        """The number of lanes for the next batch of each operation."""

    def classify(self, events: list[Event]) -> None:
        """Set the `key` and `time_us` of each event, or its `error`."""
        count = self._counts["classify"]
        self._run("classify", [events[first::count] for first in range(count)], {})

    def apply(self, events: list[Event], states: dict[Slot, bytes | None]) -> None:
        """Apply the events to the states in their `slots`, and set the `results` of each event, or its `error`."""
        lanes: list[list[Event]] = [[] for _ in range(self._counts["apply"])]
        lane_of = dict(zip(dict.fromkeys([event.key for event in events]), cycle(lanes)))
        for event in events:
            lane_of[event.key].append(event)
        self._run("apply", lanes, states)

    def _run(self, operation: Operation, groups: list[list[Event]], states: dict[Slot, bytes | None]) -> None:
        lanes, waited_s = [_Lane(operation, events, states) for events in groups if events], 0.0
        while lanes := [lane for lane in lanes if lane.prepare()]:
            sent_at = time.monotonic()
            endings = self._send([lane.sent[0].id for lane in lanes], [lane.payload for lane in lanes])
            waited_s += time.monotonic() - sent_at
            for lane, ending in zip(lanes, endings, strict=True):
                lane.on_ending(ending)
        self._counts[operation] = max(MIN_LANES, min(MAX_LANES, int(waited_s / WAIT_PER_LANE_S)))


class _Lane:
    def __init__(self, operation: Operation, events: list[Event], states: dict[Slot, bytes | None]) -> None:
        self.sent: list[Event] = []
        """The events of the request in flight."""
        self.payload = b""
        self._operation = operation
        self._events = events
        self._states = states
        self._next = 0
        self._isolate_until = 0
        """Events below this index are sent alone, because one of them has made a request fail."""
        self._slots: list[Slot] = []
        """The slots of the states in the request in flight."""

    def prepare(self) -> bool:
        """Encode the next request as `payload`. Returns False if the lane has no more events."""
        while self._next < len(self._events):
            self.payload = encode_request(self._request())
            if len(self.payload) <= MAX_PAYLOAD_BYTES:
                return True
            size = f"{len(self.payload)} bytes, over the limit of {MAX_PAYLOAD_BYTES}"
            self.on_ending(
                PayloadTooLarge(f"event {self.sent[0].id} and its states have {size}: keep less for each key")
            )
        return False

    def on_ending(self, ending: Ending) -> None:
        if isinstance(ending, bytes):
            try:
                return self._on_reply(decode_reply(ending))
            except ValueError:
                pass
        if len(self.sent) > 1:
            self._isolate_until = self._next + len(self.sent)
            return
        unexpected = "the stage did not answer like a KeyedServer or a WindowedServer: has a middleware changed it?"
        self.sent[0].error = ending if isinstance(ending, PalmError) else MessageFailed(unexpected)
        self._next += 1

    def _request(self) -> Request:
        most = 1 if self._next < self._isolate_until else MAX_REQUEST_EVENTS
        while True:
            self.sent = sent = self._events[self._next : self._next + most]
            slots = dict.fromkeys([slot for event in sent for slot in event.slots])
            payloads, states = [event.payload for event in sent], list(map(self._states.get, slots))
            size = sum(map(len, payloads)) + sum(map(len, filter(None, states)))
            if size <= REQUEST_BYTES or len(sent) == 1:
                break
            most = max(1, min(len(sent) // 2, len(sent) * REQUEST_BYTES // size))
        self._slots = list(slots)
        index_of = dict(zip(slots, range(len(slots)), strict=True))
        indexes = [index_of[slot] for event in sent for slot in event.slots]
        counts = [len(event.slots) for event in sent] if slots else []
        return Request(self._operation, [event.id for event in sent], payloads, counts, indexes, states)

    def _on_reply(self, reply: Reply) -> None:
        if not (reply.answered or reply.next_raises):
            raise ValueError("a reply makes progress")
        if self._operation == "apply":
            self._states.update(zip(self._slots, reply.states, strict=True))
            for event, results in zip(self.sent, reply.results, strict=False):
                event.results = results
        else:
            for event, key in zip(self.sent, reply.keys, strict=False):
                event.key = key
            for event, time_us in zip(self.sent, reply.times_us, strict=False):
                event.time_us = time_us
        self._next += reply.answered
        if reply.next_raises:
            self._isolate_until = self._next + 1
