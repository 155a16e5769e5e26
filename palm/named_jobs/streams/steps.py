"""Has a `TimedServer` run a page of events and timers. As in `partitions.py`, each key stays in one partition, and each
partition has one request in flight.

A request lists *entries*. For each, the server fires the key's timers up to the entry's time, applies the entry's event
if it has one, and fires the timer that this event has made due. Each of these calls is a *step*.
"""

from __future__ import annotations

import time
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count, cycle
from typing import Any

import msgspec

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import MessageFailed, PalmError, PayloadTooLarge
from palm.named_jobs.progress import Ending
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams import partitions
from palm.named_jobs.streams.set_aside import IS_TIMER
from palm.named_jobs.streams.stages import send_to_timed_servers
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.wire.source_record import NO_RECORD, Record, lines_later
from palm.wire.streams import (
    NO_TIMER,
    Advance,
    FailedTry,
    KeyState,
    Reply,
    Request,
    decode_reply,
    encode_request,
    timer_id,
)

Position = tuple[int, bytes]

TIMER, RETRY, EVENT = b"\0", b"\0\xff", b"\1"
"""The first bytes of `Entry.order`. A key follows `TIMER`, and no JSON sorts after the second byte of `RETRY`."""
IMMEDIATE = b"\0"
"""Follows the order of an event, for the timer that the event has made due."""

STEPS_PER_ENTRY = 3
MAX_PAGE_BYTES = 32 << 20
"""A page is cut short after this many steps for each entry, or this size of results, because timers can set timers."""


class Entry(msgspec.Struct, array_like=True, gc=False):
    """An event, the results of a step, or, without an id, a time up to which a key's timers fire."""

    time_us: int
    order: bytes
    key: bytes
    id: str = ""
    payload: bytes = b""
    record: Record = NO_RECORD
    sequence: int | None = None
    index: int | None = None
    """In a stage without `time`, the event's index in its batch."""
    results: bytes | tuple[bytes, ...] | None = None

    @property
    def source_record(self) -> Record:
        return lines_later(self.record, self.sequence or 0)


@dataclass(slots=True)
class Page:
    """The keys that a page changes, and everything else that comes of it. Their timers fire up to `until_us`."""

    until_us: int
    ending_after_us: int
    keys: dict[bytes, KeyState]
    outputs: list[Entry] = field(default_factory=list)
    failures: list[tuple[Entry, PalmError]] = field(default_factory=list)
    remaining: list[Entry] = field(default_factory=list)
    resumed_timers: dict[tuple[bytes, int], str] = field(default_factory=dict)
    """The ids of the timers that are being tried again, by key and due time."""
    failed_timers: dict[bytes, Entry] = field(default_factory=dict)
    held: list[Entry] = field(default_factory=list)
    """The events that have not run because a timer of their key has failed."""
    unfinished_from: Position | None = None
    """The position of the first step that has not run, if the page was cut short."""
    step_count: int = 0
    size_bytes: int = 0
    last_timer_us: int = NO_WATERMARK


class StepSender:
    """Sends pages to the function at `index` of the job's route. With `sends_singly`, each request is one step."""

    def __init__(self, job: SenderContext, index: int, *, sends_singly: bool) -> None:
        self._job, self._index, self._sends_singly = job, index, sends_singly
        self._partition_count = partitions.MAX_PARTITIONS

    def run(self, page: Page, entries: list[Entry], patience_s: float, min_entries: float) -> None:
        """Run the entries, which must be sorted, and then the timers that they have set."""
        stop_at, max_steps = time.monotonic() + patience_s, STEPS_PER_ENTRY * max(min_entries, len(entries))
        page.remaining = self._run(page, entries, stop_at, max_steps)
        if not page.remaining:
            due = [Entry(page.until_us, TIMER, key) for key, one in page.keys.items() if one.due_us <= page.until_us]
            self._run(page, due, stop_at, max_steps)
        unfinished = [(one.due_us, TIMER + key) for key, one in page.keys.items() if one.due_us <= page.until_us]
        page.unfinished_from = min(unfinished + [(one.time_us, one.order) for one in page.remaining], default=None)

    def _run(self, page: Page, entries: list[Entry], stop_at: float, max_steps: float) -> list[Entry]:
        """Send rounds of requests, and return the entries that are left."""
        if not entries:
            return []
        groups: list[list[Entry]] = [[] for _ in range(self._partition_count)]
        group_of = defaultdict[bytes, list[Entry]](cycle(groups).__next__)
        for entry in entries:
            group_of[entry.key].append(entry)
        prefix = f"{self._job.prefix}timer.{self._index}."
        every = active = [_Partition(page, group, prefix, self._sends_singly) for group in groups if group]
        budget_ns = int(max(partitions.ROUND_S / len(every), partitions.MIN_REQUEST_S) * 1e9)
        while active := [one for one in active if one.prepare(budget_ns, min(max_steps / len(active) + 1, 2**31))]:
            self._job.outcome_queue.set_preparing(False)
            ids, payloads = [one.request_id for one in active], [one.payload for one in active]
            for one, ending in zip(active, send_to_timed_servers(self._job, self._index, ids, payloads), strict=True):
                one.on_ending(ending)
            is_large = page.size_bytes > MAX_PAGE_BYTES and max_steps < float("inf")
            if page.step_count > max_steps or is_large or time.monotonic() > stop_at:
                active = [one for one in active if one.must_continue]
        if not self._sends_singly:
            wanted = int(sum(one.took_ns for one in every) / 1e9 / partitions.WORK_PER_PARTITION_S)
            self._partition_count = max(partitions.MIN_PARTITIONS, min(partitions.MAX_PARTITIONS, wanted))
        return [entry for one in every for entry in one.remaining]


class _Partition:
    def __init__(self, page: Page, entries: list[Entry], timer_prefix: str, sends_singly: bool) -> None:
        self.remaining = entries
        self.payload = b""
        self.took_ns = 0
        self._page, self._timer_prefix, self._sends_singly = page, timer_prefix, sends_singly
        self._sent: list[Entry] = []
        self._is_single = False
        self._suspects = 0
        """How many entries are sent one step at a time, to find the step that has made a whole request fail."""
        self._is_event_applied = False
        self._failed_try: FailedTry | None = None

    @property
    def must_continue(self) -> bool:
        """Whether the first entry is in a state that the agenda cannot store, or the search for a failure is on."""
        return self._is_event_applied or self._failed_try is not None or self._suspects > 0

    @property
    def request_id(self) -> str:
        return self._sent[0].id or timer_id(self._timer_prefix, self._page.keys[self._sent[0].key], "")

    def prepare(self, budget_ns: int, max_steps: float) -> bool:
        """Encode the next request and store it in `self.payload`. Returns False if no entries are left."""
        length = partitions.MAX_REQUEST_EVENTS
        while self.remaining:
            self._is_single = self._sends_singly or self._suspects > 0 or self._failed_try is not None
            self._sent = self.remaining[: 1 if self._is_single else length]
            self.payload = encode_request(self._request(budget_ns, int(max_steps)))
            if len(self.payload) > partitions.REQUEST_BYTES and len(self._sent) > 1:
                length = max(1, len(self._sent) * partitions.REQUEST_BYTES // len(self.payload) // 2)
            elif len(self.payload) > MAX_PAYLOAD_BYTES:
                size = f"{len(self.payload)} bytes, over the limit of {MAX_PAYLOAD_BYTES}"
                self._fail(PayloadTooLarge(f"{self.request_id} and its state have {size}: store less for each key"))
            else:
                return True
        return False

    def _request(self, budget_ns: int, max_steps: int) -> Request:
        page, sent, slot_of = self._page, self._sent, defaultdict[bytes, int](count().__next__)
        slots, records = [slot_of[entry.key] for entry in sent], [entry.record for entry in sent]
        advance = Advance(
            [entry.time_us for entry in sent],
            list(map(page.keys.__getitem__, slot_of)),
            self._timer_prefix,
            page.ending_after_us,
            self._is_event_applied,
            None if self._is_single else max_steps,
        )
        return Request(
            "advance",
            [entry.id for entry in sent],
            [entry.payload for entry in sent],
            slots=slots,
            records=records[:1] if records.count(records[0]) == len(records) else records,
            sequences=[entry.sequence or 0 for entry in sent],
            failed_try=self._failed_try,
            accepts_pieces=True,
            budget_ns=budget_ns,
            advance=advance,
        )

    def on_ending(self, ending: Ending) -> None:
        self._failed_try = None
        if not isinstance(ending, PalmError):
            try:
                return self._on_reply(decode_reply(ending if isinstance(ending, bytes) else b"".join(ending)))
            except ValueError:
                ending = MessageFailed("the stage did not answer like a TimedServer: has a middleware changed it?")
        if self._is_single:
            self._fail(ending)
        else:
            self._suspects = len(self._sent)

    def _on_reply(self, reply: Reply) -> None:
        page = self._page
        if not (reply.answered or reply.step_count or reply.next_raises):
            raise ValueError("the server's reply covers none of the steps in the request")
        page.keys.update((one.key, one) for one in reply.key_states)
        for output in reply.outputs:
            entry: Any = self._sent[output.index]
            if not output.timer_id:
                entry = msgspec.structs.replace(entry, results=output.results)
            else:
                order = entry.order + IMMEDIATE if output.is_immediate else TIMER + entry.key
                id = output.timer_id
                if not output.is_immediate:
                    id = page.resumed_timers.get((entry.key, output.timer_us), id)
                entry = Entry(output.timer_us, order, entry.key, id, results=output.results)
            page.outputs.append(entry)
        page.step_count += reply.step_count
        page.size_bytes += reply.size_bytes
        page.last_timer_us = max(page.last_timer_us, reply.last_timer_us)
        self._finish(reply.answered)
        self._is_event_applied, self._failed_try = reply.is_event_applied, reply.failed_try
        self.took_ns += reply.took_ns or 0

    def _fail(self, error: PalmError) -> None:
        """Fail the next step, which is a timer if one is due before the first entry."""
        entry = self.remaining[0]
        key = self._page.keys[entry.key]
        self._page.step_count += 1
        if key.due_us <= entry.time_us:
            self._fail_timer(key, error)
        else:
            if entry.id:
                self._page.failures.append((entry, error))
            self._finish(1)
        self._is_event_applied = False

    def _fail_timer(self, key: KeyState, error: PalmError) -> None:
        """Clear a key's timer, and set the remaining events of that key aside."""
        page = self._page
        if self._is_event_applied:
            id = timer_id(self._timer_prefix, key, self.remaining[0].id)
            self._finish(1)
        else:
            id = page.resumed_timers.get((key.key, key.due_us)) or timer_id(self._timer_prefix, key, "")
        vars(error)[IS_TIMER] = 1
        timer = Entry(key.due_us, TIMER + key.key, key.key, id, payload=key.key)
        page.failures.append((timer, error))
        page.failed_timers[key.key] = timer
        page.keys[key.key] = KeyState(key.key, key.state, NO_TIMER, key.ending_count)
        page.held += [entry for entry in self.remaining if entry.key == key.key and entry.id]
        self._suspects = sum(entry.key != key.key for entry in self.remaining[: self._suspects])
        self.remaining = [entry for entry in self.remaining if entry.key != key.key]

    def _finish(self, entry_count: int) -> None:
        del self.remaining[:entry_count]
        self._suspects = max(0, self._suspects - entry_count)
