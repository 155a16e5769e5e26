"""Sends a batch of events to a stateful server. Events with different keys may be processed in parallel, while events
with the same key are processed in order.

The events are partitioned by key, and each partition has at most one request in flight. A request carries the next
events of one partition and the current states of their keys. The client accepts only one reply per request, so the
states change only once even if the server runs a request twice.
"""

from __future__ import annotations

import time
from collections import defaultdict
from itertools import count, cycle
from typing import Callable, Literal, Sequence

import msgspec

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import MessageFailed, PalmError, PayloadTooLarge
from palm.named_jobs.progress import Ending
from palm.payloads.declared import StringForm
from palm.wire.source_record import NO_RECORD, Record
from palm.wire.streams import FailedTry, Reply, Request, decode_reply, encode_request

MIN_PARTITIONS, MAX_PARTITIONS = 8, 256
WORK_PER_PARTITION_S = 0.004
"""The target amount of work per partition. A batch of events is split into partitions that are sent in parallel. Their
number is the time that the servers spent on the previous batch, divided by this value. The client's own waiting time
would be a poor measure, because it grows with the number of partitions.

Events for a fast function then travel in a few large requests, while those for a slow function are spread over many
workers.
"""

MAX_REQUEST_EVENTS = 2048
REQUEST_BYTES = 1024 * 1024
"""The size limit for the events and states in one request. A request with a single event may exceed it."""

Operation = Literal["classify", "apply"]

Send = Callable[[Operation, list[str], list[bytes]], Sequence[Ending]]
"""A callback that sends requests, given their ids and payloads, and returns their results or errors in order."""


class State(msgspec.Struct, eq=False, gc=False):
    """The state of one key, in one window if the stage has windows. Events refer to it directly, so that each key is
    looked up only once.
    """

    window_end: int
    key: bytes
    value: bytes | None = None
    is_loaded: bool = False


class Event(msgspec.Struct, gc=False):
    """An event that is passing through the route of a stream.

    `sequence` is the sequence number of the source message that produced the event. `sequence` is None if the event is
    the result of a closed window. The fields from `key` on are set by the stage that is currently processing the
    event.
    """

    sequence: int | None
    id: str
    payload: bytes
    record: Record = NO_RECORD
    """The record of the source message, with a line that is relative to `sequence`."""
    counted: int | None = None
    """For a late event that is being replayed, the number of its windows in which it has already been counted."""
    form: str = StringForm.OTHER
    """For an event from the source, how a string in its payload is encoded."""
    key: bytes = b""
    time_us: int = 0
    states: Sequence[State] = ()
    results: bytes | tuple[bytes, ...] = ()
    error: PalmError | None = None


class PartitionedSender:
    """Sends batches of events to one stateful function, split into parallel partitions.

    The `send` callback sends one request for each partition and waits for the replies. For `applies_singly`, see
    `Description`.
    """

    def __init__(self, send: Send, *, applies_singly: bool) -> None:
        self._send = send
        self._applies_singly = applies_singly
        self._partition_counts = {"classify": MAX_PARTITIONS, "apply": MAX_PARTITIONS}
        """For each kind of request, the number of partitions into which the next batch of events is split."""

    def classify(self, events: list[Event]) -> None:
        """Ask the server for the `key` and `time_us` of each event. If the server cannot compute them for an event, set
        that event's `error`.
        """
        size = len(events) // self._partition_count("classify", events) + 1
        self._run("classify", [events[first : first + size] for first in range(0, len(events), size)])

    def apply(self, events: list[Event]) -> None:
        """Have the server apply the events to their states, and set the `results` or the `error` of each event."""
        partitions: list[list[Event]] = [[] for _ in range(self._partition_count("apply", events))]
        partition_of = defaultdict[bytes, list[Event]](cycle(partitions).__next__)
        for event in events:
            partition_of[event.key].append(event)
        self._run("apply", partitions)

    def _partition_count(self, operation: Operation, events: list[Event]) -> int:
        """Choose enough partitions that most of them need only one request, because each round waits for all."""
        if self._is_single(operation):
            return MAX_PARTITIONS
        return max(self._partition_counts[operation], 3 * len(events) // (2 * MAX_REQUEST_EVENTS))

    def _is_single(self, operation: Operation) -> bool:
        return self._applies_singly and operation == "apply"

    def _run(self, operation: Operation, groups: list[list[Event]]) -> None:
        max_events = 1 if self._is_single(operation) else MAX_REQUEST_EVENTS
        partitions, work_s = [_Partition(operation, events, max_events) for events in groups if events], 0.0
        while partitions := [partition for partition in partitions if partition.prepare()]:
            sent_at = time.monotonic()
            ids = [partition.sent[0].id for partition in partitions]
            endings = self._send(operation, ids, [partition.payload for partition in partitions])
            share_s = (time.monotonic() - sent_at) / len(partitions)
            for partition, ending in zip(partitions, endings, strict=True):
                partition.on_ending(ending)
                work_s += share_s if partition.took_ns is None else partition.took_ns / 1e9
        self._partition_counts[operation] = max(MIN_PARTITIONS, min(MAX_PARTITIONS, int(work_s / WORK_PER_PARTITION_S)))


class _Partition:
    def __init__(self, operation: Operation, events: list[Event], max_events: int) -> None:
        self.sent: list[Event] = []
        """The events of the request in flight."""
        self.payload = b""
        self.took_ns: int | None = None
        """The time that the server has reported for its latest reply."""
        self._operation = operation
        self._events = events
        self._max_events = max_events
        self._next = 0
        self._failed_try: FailedTry | None = None
        self._isolate_until = 0
        """The index below which events are sent one at a time. When a request with several events fails as a whole,
        as after crashes, its events are resent individually to find the one that caused the failure.
        """
        self._states: list[State] = []
        """The states in the request that is in flight."""

    def prepare(self) -> bool:
        """Encode the next request and store it in `self.payload`. Returns False if no events are left."""
        while self._next < len(self._events):
            self.payload = encode_request(self._request())
            if len(self.payload) <= MAX_PAYLOAD_BYTES:
                return True
            size = f"{len(self.payload)} bytes, over the limit of {MAX_PAYLOAD_BYTES}"
            self.on_ending(
                PayloadTooLarge(f"event {self.sent[0].id} and its states have {size}: store less state for each key")
            )
        return False

    def on_ending(self, ending: Ending) -> None:
        self._failed_try = None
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
        max_events = 1 if self._next < self._isolate_until else self._max_events
        while True:
            self.sent = sent = self._events[self._next : self._next + max_events]
            slot_of = defaultdict[State, int](count().__next__)
            slots = [slot_of[state] for event in sent for state in event.states]
            self._states = list(slot_of)
            payloads, states = [event.payload for event in sent], [state.value for state in self._states]
            size = sum(map(len, payloads)) + sum(map(len, filter(None, states)))
            if size <= REQUEST_BYTES or len(sent) == 1:
                break
            max_events = max(1, min(len(sent) // 2, len(sent) * REQUEST_BYTES // size))
        counts = [len(event.states) for event in sent] if len(slots) > len(sent) else [1] * len(slots)
        records, ids = [event.record for event in sent], [event.id for event in sent]
        records = records[:1] if records.count(records[0]) == len(records) else records
        sequences = [event.sequence or 0 for event in sent]
        return Request(
            self._operation, ids, payloads, counts, slots, states, records, sequences, True, self._failed_try
        )

    def _on_reply(self, reply: Reply) -> None:
        if not (reply.answered or reply.next_raises):
            raise ValueError("the server's reply covers none of the events in the request")
        if self._operation == "apply":
            for state, value in zip(self._states, reply.states, strict=True):
                state.value = value
            for event, results in zip(self.sent, reply.results, strict=False):
                event.results = results
        else:
            for event, key in zip(self.sent, reply.keys, strict=False):
                event.key = key
            for event, time_us in zip(self.sent, reply.times_us, strict=False):
                event.time_us = time_us
        self._next += reply.answered
        self.took_ns = reply.took_ns
        if reply.next_raises:
            self._isolate_until, self._failed_try = self._next + 1, reply.failed_try
