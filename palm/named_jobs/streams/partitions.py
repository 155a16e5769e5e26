"""Sends a batch of events to a stateful server. Events with different keys may be processed in parallel, while events
with the same key are processed in order.

The events are partitioned by key, and each partition has at most one request in flight. A request carries the next
events of one partition and the current states of their keys. The client accepts only one reply per request, so the
states change only once even if the server runs a request twice.
"""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, count, cycle
from typing import Any, Callable, Literal, Sequence

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.release import old_peer_refusal
from palm.core.route import Stage
from palm.errors import BadRequest, MessageFailed, PalmError, PayloadTooLarge
from palm.named_jobs.progress import Ending
from palm.named_jobs.streams.events import Events, Indexes, Numbered, is_uniform, pick, put
from palm.named_jobs.streams.key_spellings import UNKNOWN
from palm.named_jobs.streams.tables import StateKey
from palm.wire.streams import FailedTry, Reply, StreamRequest, decode_reply, encode_request

MIN_PARTITIONS, MAX_PARTITIONS = 8, 256
WORK_PER_PARTITION_S = 0.016
"""The target amount of work per partition. A batch of events is split into partitions that are sent in parallel. Their
number is the time that the servers spent on the previous batch, divided by this value. The client's own waiting time
would be a poor measure, because it grows with the number of partitions.

Events for a fast function then travel in a few large requests, while those for a slow function are spread over many
workers.
"""

ROUND_S, MIN_REQUEST_S = 1.0, 4 * WORK_PER_PARTITION_S
"""The requests of one round share `ROUND_S` as their time limit, because a single worker may have to run them all."""

MAX_REQUEST_EVENTS = 8192
REQUEST_BYTES = 1024 * 1024
"""The size limit for the events and states in one request. A request with a single event may exceed it."""

Operation = Literal["classify", "apply"]

Send = Callable[[Operation, list[str], list[bytes]], Sequence[Ending]]
"""A callback that sends requests, given their ids and payloads, and returns their results or errors in order."""

Results = list[bytes | tuple[bytes, ...]]
"""For each event of a batch, its only result or a tuple of its results."""

States = dict[Any, bytes | None]
"""The values of states, by the event's key in a keyed stage, and by `StateKey` in a windowed stage."""


@dataclass(slots=True)
class _Batch:
    """The events of one operation, and the values that its replies update."""

    operation: Operation
    events: Events
    states: States = field(default_factory=dict)
    windows: Sequence[Sequence[StateKey]] | None = None
    results: Results = field(default_factory=list)
    id_prefix: str | None = None
    """If all ids are numbered, the prefix from which the server can derive them."""
    has_one_record: bool = False
    request_budget_ns: int | None = None
    identities: dict[bytes, bytes] = field(default_factory=dict)


def old_server_error(stage: Stage) -> BadRequest:
    return BadRequest(old_peer_refusal(f"an instance of {stage.server}"))


class PartitionedSender:
    """Sends batches of events to one stateful function, split into parallel partitions.

    The `send` callback sends one request for each partition and waits for the replies. With `sends_singly`, each
    request has only one event. If the server fails for an event, the methods set the event's error.
    """

    def __init__(self, stage: Stage, send: Send, *, sends_singly: bool) -> None:
        self._stage = stage
        self._send = send
        self._sends_singly = sends_singly
        self._partition_counts = {"classify": MAX_PARTITIONS, "apply": MAX_PARTITIONS}
        """For each kind of request, the number of partitions into which the next batch of events is split."""
        self._suspects: dict[Operation, set[str]] = {"classify": set(), "apply": set()}
        """The ids of the events whose request has failed as a whole, as after crashes. Each is resent alone to find the
        cause, even if it is postponed to a later batch, where a shared request would crash again.
        """

    def classify(self, events: Events, indexes: Indexes, patience_s: float) -> dict[bytes, bytes]:
        """Ask the server for the keys and times of the events at `indexes`. After `patience_s`, the remaining events
        are left without a key. Returns `Reply.identities`, with `UNKNOWN` for the keys of a server of 0.16.0.
        """
        size = len(indexes) // self._partition_count("classify", len(indexes)) + 1
        groups = [indexes[first : first + size] for first in range(0, len(indexes), size)]
        batch = _Batch("classify", events)
        self._run(batch, groups, patience_s)
        return batch.identities

    def apply(
        self,
        events: Events,
        indexes: Indexes,
        states: States,
        windows: Sequence[Sequence[StateKey]] | None,
        patience_s: float,
    ) -> Results:
        """Have the server apply the events at `indexes` to `states`, and return the results of all the events. After
        `patience_s`, the remaining events are postponed.

        In a windowed stage, `windows` has the states that each event updates.
        """
        partitions: list[list[int]] = [[] for _ in range(self._partition_count("apply", len(indexes)))]
        partition_of = defaultdict[bytes, list[int]](cycle(partitions).__next__)
        for index, key in zip(indexes, pick(events.keys, indexes), strict=True):
            partition_of[key].append(index)
        batch = _Batch("apply", events, states, windows, [()] * len(events))
        events.postpone(self._run(batch, partitions, patience_s))
        return batch.results

    def _partition_count(self, operation: Operation, event_count: int) -> int:
        """Choose enough partitions that most of them need only one request, because each round waits for all."""
        if self._sends_singly:
            return MAX_PARTITIONS
        return max(self._partition_counts[operation], 3 * event_count // (2 * MAX_REQUEST_EVENTS))

    def _run(self, batch: _Batch, groups: Sequence[Indexes], patience_s: float) -> list[int]:
        """Send rounds of requests, and return the indexes of the events for which there was no time."""
        operation = batch.operation
        events = batch.events
        max_events = 1 if self._sends_singly else MAX_REQUEST_EVENTS
        suspects = self._suspects[operation]
        partitions = [_Partition(self._stage, batch, indexes, max_events, suspects) for indexes in groups if indexes]
        work_s = 0.0
        if not partitions:
            return []
        if isinstance(id := events.ids[0], Numbered) and is_uniform(events.ids):
            batch.id_prefix = id.prefix
        batch.has_one_record = is_uniform(events.records)
        batch.request_budget_ns = int(max(ROUND_S / len(partitions), MIN_REQUEST_S) * 1e9)
        stop_at = time.monotonic() + patience_s
        rounds = 0
        while partitions := [partition for partition in partitions if partition.prepare()]:
            sending = partitions
            # A single partition that lags may have met one slow event, after which the rest is quick.
            if rounds >= (2 if len(partitions) == 1 else 1) and time.monotonic() > stop_at:
                sending = [partition for partition in partitions if partition.has_failed_try]
            if not sending:
                break
            rounds += 1
            sent_at = time.monotonic()
            ids = [events.id_at(partition.sent[0]) for partition in sending]
            endings = self._send(operation, ids, [partition.payload for partition in sending])
            share_s = (time.monotonic() - sent_at) / len(sending)
            for partition, ending in zip(sending, endings, strict=True):
                partition.on_ending(ending)
                work_s += share_s if partition.took_ns is None else partition.took_ns / 1e9
        self._partition_counts[operation] = max(MIN_PARTITIONS, min(MAX_PARTITIONS, int(work_s / WORK_PER_PARTITION_S)))
        return [index for partition in partitions for index in partition.remaining]


class _Partition:
    def __init__(self, stage: Stage, batch: _Batch, indexes: Indexes, max_events: int, suspects: set[str]) -> None:
        self.sent: Indexes = ()
        """The events of the request in flight."""
        self.payload = b""
        self.took_ns: int | None = None
        """The time that the server has reported for its latest reply."""
        self._stage = stage
        self._batch = batch
        self._indexes = indexes
        self._max_events = max_events
        self._next = 0
        self._failed_try: FailedTry | None = None
        self._suspects = suspects
        self._state_keys: list[Any] = []
        """The states in the request that is in flight."""

    @property
    def remaining(self) -> Indexes:
        return self._indexes[self._next :]

    @property
    def has_failed_try(self) -> bool:
        """Whether the next event has already failed. Postponing it would forget that try, and so repeat it."""
        return self._failed_try is not None

    def prepare(self) -> bool:
        """Encode the next request and store it in `self.payload`. Returns False if no events are left."""
        while self._next < len(self._indexes):
            self.payload = encode_request(self._request())
            if len(self.payload) <= MAX_PAYLOAD_BYTES:
                return True
            id = self._batch.events.id_at(self.sent[0])
            size = f"{len(self.payload)} bytes, over the limit of {MAX_PAYLOAD_BYTES}"
            self.on_ending(PayloadTooLarge(f"event {id} and its states have {size}: store less state for each key"))
        return False

    def on_ending(self, ending: Ending) -> None:
        self._failed_try = None
        if self._suspects:
            self._suspects.discard(self._batch.events.id_at(self.sent[0]))
        if not isinstance(ending, PalmError):
            with suppress(ValueError):
                return self._on_reply(decode_reply(ending if isinstance(ending, bytes) else b"".join(ending)))
        if len(self.sent) > 1:
            self._suspects.update(self._batch.events.ids_at(self.sent))
            return
        unexpected = "the stage did not answer like a KeyedServer or a WindowedServer: has a middleware changed it?"
        self._batch.events.errors[self.sent[0]] = ending if isinstance(ending, PalmError) else MessageFailed(unexpected)
        self._next += 1

    def _request(self) -> StreamRequest:
        batch = self._batch
        events = self._batch.events
        max_events = self._max_request_events()
        while True:
            self.sent = sent = self._indexes[self._next : self._next + max_events]
            slot_counts, slots = self._assign_slots() if batch.operation == "apply" else ([], [])
            payloads = pick(events.payloads, sent)
            states = list(map(batch.states.__getitem__, self._state_keys))
            size = sum(map(len, payloads)) + sum(map(len, filter(None, states)))
            if size <= REQUEST_BYTES or len(sent) == 1:
                break
            max_events = max(1, min(len(sent) // 2, len(sent) * REQUEST_BYTES // size))
        records = events.records[:1] if batch.has_one_record else pick(events.records, sent)
        sequences: Sequence[Any] = pick(events.sequences, sent)
        lists_ids = batch.id_prefix is None
        return StreamRequest(
            batch.operation,
            events.ids_at(sent) if lists_ids else [],
            payloads,
            slot_counts,
            slots,
            states,
            records[:1] if records.count(records[0]) == len(records) else records,
            [sequence or 0 for sequence in sequences] if lists_ids else sequences,
            failed_try=self._failed_try,
            id_prefix=batch.id_prefix or "",
            budget_ns=batch.request_budget_ns,
        )

    def _max_request_events(self) -> int:
        """Return how many events the next request may have. A suspect or an event that has raised is sent alone."""
        if self.has_failed_try:
            return 1
        if self._suspects:
            for offset in range(min(self._max_events, len(self._indexes) - self._next)):
                if self._batch.events.id_at(self._indexes[self._next + offset]) in self._suspects:
                    return max(1, offset)
        return self._max_events

    def _assign_slots(self) -> tuple[list[int], list[int]]:
        """Set `_state_keys` for the events in `sent`, and return the request's `slot_counts` and `slots`."""
        slot_of = defaultdict[Any, int](count().__next__)
        batch = self._batch
        if batch.windows is None:
            slot_counts = []
            slots = list(map(slot_of.__getitem__, pick(batch.events.keys, self.sent)))
        else:
            windows = pick(batch.windows, self.sent)
            slot_counts = list(map(len, windows))
            slots = list(map(slot_of.__getitem__, chain.from_iterable(windows)))
        self._state_keys = list(slot_of)
        return slot_counts, slots

    def _on_reply(self, reply: Reply) -> None:
        batch = self._batch
        if reply.is_from_old_server:  # another instance may have described the stage
            raise old_server_error(self._stage)
        if not (reply.answered or reply.next_raises):
            raise ValueError("the server's reply covers none of the events in the request")
        if batch.operation == "apply":
            batch.states.update(zip(self._state_keys, reply.states, strict=True))
            put(batch.results, self.sent, reply.results)
        else:
            put(batch.events.keys, self.sent, reply.keys)
            if reply.identities is None:
                batch.identities = dict.fromkeys(reply.keys, UNKNOWN) | batch.identities
            else:
                batch.identities |= reply.identities
            put(batch.events.times_us, self.sent, reply.times_us)
        self._next += reply.answered
        self.took_ns = reply.took_ns
        self._failed_try = reply.failed_try
