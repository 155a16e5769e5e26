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
from math import inf

from msgspec.structs import replace

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import MessageFailed, PalmError, PayloadTooLarge
from palm.named_jobs.progress import Ending
from palm.named_jobs.records import results_of
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import Entry, Position
from palm.named_jobs.streams import partitions
from palm.named_jobs.streams.agenda import IMMEDIATE, TIMER, position_of
from palm.named_jobs.streams.set_aside import IS_TIMER
from palm.named_jobs.streams.stages import send_to_timed_servers
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.wire.streams import (
    NO_TIMER,
    Advance,
    FailedTry,
    KeyState,
    Output,
    Reply,
    StreamRequest,
    decode_reply,
    encode_request,
    timer_id,
)

STEPS_PER_ENTRY = 3
MAX_PAGE_BYTES = 32 << 20
"""A page is cut short after this many steps for each entry, or this size of results, because timers can set timers."""
MAX_REQUEST_STEPS = 2**31
"""Stands for no limit, which a request cannot express."""


@dataclass(slots=True)
class Page:
    """The keys that a page changes, and everything else that comes of it."""

    until_us: int
    """The time up to which the keys' timers fire."""
    ending_after_us: int
    """See `Advance.ending_after_us`."""
    keys: dict[bytes, KeyState]
    outputs: list[Entry] = field(default_factory=list)
    """The steps that have given results, in no particular order."""
    failures: list[tuple[Entry, PalmError]] = field(default_factory=list)
    remaining: list[Entry] = field(default_factory=list)
    """The entries that have not run, if the page was cut short."""
    resumed_timers: dict[tuple[bytes, int], str] = field(default_factory=dict)
    """The ids of the timers that are being tried again, by key and due time."""
    failed_timers: dict[bytes, Entry] = field(default_factory=dict)
    """The timers among the `failures`, by key."""
    held: list[Entry] = field(default_factory=list)
    """The events that have not run because a timer of their key has failed."""
    unfinished_from: Position | None = None
    """The position of the first step that has not run, if the page was cut short."""
    step_count: int = 0
    size_bytes: int = 0
    last_timer_us: int = NO_WATERMARK

    def due_keys(self) -> list[KeyState]:
        return [key for key in self.keys.values() if key.due_us <= self.until_us]


class StepSender:
    """Sends pages to the function at `index` of the job's route. With `sends_singly`, each request is one step."""

    def __init__(self, job: SenderContext, index: int, *, sends_singly: bool) -> None:
        self._job = job
        self._index = index
        self._sends_singly = sends_singly
        self._partition_count = partitions.MAX_PARTITIONS

    def run(self, page: Page, entries: list[Entry], patience_s: float, page_rows: float) -> None:
        """Run the entries, which must be sorted, and then the timers that they have set.

        The page is cut short after `patience_s`, or after too many steps for its `page_rows`. Either may be infinite.
        """
        stop_at = time.monotonic() + patience_s
        max_steps = STEPS_PER_ENTRY * max(page_rows, len(entries))
        page.remaining = self._run_entries(page, entries, stop_at, max_steps)
        if not page.remaining:
            # The agenda did not have the timers that a key's last entry has set.
            new_timers = [Entry(page.until_us, TIMER, key.key) for key in page.due_keys()]
            self._run_entries(page, new_timers, stop_at, max_steps)
        unfinished = [(key.due_us, TIMER + key.key) for key in page.due_keys()]
        unfinished += map(position_of, page.remaining)
        page.unfinished_from = min(unfinished, default=None)

    def _run_entries(self, page: Page, entries: list[Entry], stop_at: float, max_steps: float) -> list[Entry]:
        """Send rounds of requests, one for each partition, and return the entries that are left."""
        if not entries:
            return []
        all_partitions = self._split(page, entries)
        budget_ns = int(max(partitions.ROUND_S / len(all_partitions), partitions.MIN_REQUEST_S) * 1e9)
        active = all_partitions
        while active:
            steps_per_request = int(min(max_steps / len(active) + 1, MAX_REQUEST_STEPS))
            active = [partition for partition in active if partition.prepare(budget_ns, steps_per_request)]
            if active:
                self._send_round(active)
            is_too_large = page.size_bytes > MAX_PAGE_BYTES and max_steps < inf
            if page.step_count > max_steps or is_too_large or time.monotonic() > stop_at:
                active = [partition for partition in active if partition.must_continue]
        if not self._sends_singly:
            work_s = sum(partition.took_ns for partition in all_partitions) / 1e9
            wanted = int(work_s / partitions.WORK_PER_PARTITION_S)
            self._partition_count = max(partitions.MIN_PARTITIONS, min(partitions.MAX_PARTITIONS, wanted))
        return [entry for partition in all_partitions for entry in partition.remaining]

    def _split(self, page: Page, entries: list[Entry]) -> list[_Partition]:
        """Deal the keys out to partitions in turn, each with all of its entries."""
        groups: list[list[Entry]] = [[] for _ in range(self._partition_count)]
        group_of_key = defaultdict[bytes, list[Entry]](cycle(groups).__next__)
        for entry in entries:
            group_of_key[entry.key].append(entry)
        timer_prefix = f"{self._job.prefix}timer.{self._index}."
        return [_Partition(page, group, timer_prefix, self._sends_singly) for group in groups if group]

    def _send_round(self, active: list[_Partition]) -> None:
        self._job.outcome_queue.set_preparing(False)
        ids = [partition.request_id for partition in active]
        payloads = [partition.payload for partition in active]
        endings = send_to_timed_servers(self._job, self._index, ids, payloads)
        for partition, ending in zip(active, endings, strict=True):
            partition.on_ending(ending)


class _Partition:
    """The entries of some keys, in order. `prepare` encodes a request for the first ones, and `on_ending` adds its
    answer to the page.

    A step fails only in a request of its own, so that the function's `retries` and `timeout` apply to it alone.
    """

    def __init__(self, page: Page, entries: list[Entry], timer_prefix: str, sends_singly: bool) -> None:
        self.remaining = entries
        self.payload = b""
        self.took_ns = 0
        self._page = page
        self._timer_prefix = timer_prefix
        self._sends_singly = sends_singly
        self._sent: list[Entry] = []
        """The entries of the request in flight, which are the first of `remaining`."""
        self._is_single_step = False
        self._suspects = 0
        """How many entries are sent one step at a time, to find the step that has made a whole request fail."""
        self._is_event_applied = False
        """Whether the first entry's event has run, but not the timer that it has made due."""
        self._failed_try: FailedTry | None = None
        """The error with which the next step has ended the last request. It counts as that step's first try."""

    @property
    def must_continue(self) -> bool:
        """Whether the first entry is in a state that the agenda cannot store, or the search for a failure is on."""
        return self._is_event_applied or self._failed_try is not None or self._suspects > 0

    @property
    def request_id(self) -> str:
        first = self._sent[0]
        return first.id or timer_id(self._timer_prefix, self._page.keys[first.key], "")

    def prepare(self, budget_ns: int, max_steps: int) -> bool:
        """Encode the next request and store it in `self.payload`. Returns False if no entries are left."""
        length = partitions.MAX_REQUEST_EVENTS
        while self.remaining:
            self._is_single_step = self._sends_singly or self._suspects > 0 or self._failed_try is not None
            self._sent = self.remaining[: 1 if self._is_single_step else length]
            self.payload = encode_request(self._request(budget_ns, max_steps))
            if len(self.payload) > partitions.REQUEST_BYTES and len(self._sent) > 1:
                fitting = len(self._sent) * partitions.REQUEST_BYTES // len(self.payload)
                length = max(1, fitting // 2)
            elif len(self.payload) > MAX_PAYLOAD_BYTES:
                size = f"{len(self.payload)} bytes, over the limit of {MAX_PAYLOAD_BYTES}"
                self._fail(PayloadTooLarge(f"{self.request_id} and its state have {size}: store less for each key"))
            else:
                return True
        return False

    def _request(self, budget_ns: int, max_steps: int) -> StreamRequest:
        sent = self._sent
        slot_of_key = defaultdict[bytes, int](count().__next__)
        slots = [slot_of_key[entry.key] for entry in sent]
        records = [entry.record for entry in sent]
        if records.count(records[0]) == len(records):
            records = records[:1]
        advance = Advance(
            times_us=[entry.time_us for entry in sent],
            keys=[self._page.keys[key] for key in slot_of_key],
            timer_prefix=self._timer_prefix,
            ending_after_us=self._page.ending_after_us,
            is_event_applied=self._is_event_applied,
            max_steps=None if self._is_single_step else max_steps,
        )
        return StreamRequest(
            "advance",
            ids=[entry.id for entry in sent],
            events=[entry.payload for entry in sent],
            slots=slots,
            records=records,
            sequences=[entry.sequence or 0 for entry in sent],
            failed_try=self._failed_try,
            budget_ns=budget_ns,
            advance=advance,
        )

    def on_ending(self, ending: Ending) -> None:
        self._failed_try = None
        if isinstance(ending, PalmError):
            self._on_error(ending)
            return
        try:
            self._on_reply(decode_reply(b"".join(results_of(ending))))
        except ValueError:
            self._on_error(MessageFailed("the stage did not answer like a TimedServer: has a middleware changed it?"))

    def _on_error(self, error: PalmError) -> None:
        if self._is_single_step:
            self._fail(error)
        else:
            self._suspects = len(self._sent)

    def _on_reply(self, reply: Reply) -> None:
        if not (reply.answered or reply.step_count or reply.next_raises):
            raise ValueError("the server's reply covers none of the steps in the request")
        page = self._page
        page.keys.update((key.key, key) for key in reply.key_states)
        page.outputs += map(self._entry_of, reply.outputs)
        page.step_count += reply.step_count
        page.size_bytes += reply.size_bytes
        page.last_timer_us = max(page.last_timer_us, reply.last_timer_us)
        self._finish(reply.answered)
        self._is_event_applied = reply.is_event_applied
        self._failed_try = reply.failed_try
        self.took_ns += reply.took_ns or 0

    def _entry_of(self, output: Output) -> Entry:
        """Return the results of a step, at the step's position."""
        entry = self._sent[output.index]
        if not output.timer_id:
            return replace(entry, results=output.results)
        if output.is_immediate:
            return Entry(output.timer_us, entry.order + IMMEDIATE, entry.key, output.timer_id, results=output.results)
        # A timer that an event has made due keeps its id. The usual one may belong to a timer before that event.
        id = self._page.resumed_timers.get((entry.key, output.timer_us), output.timer_id)
        return Entry(output.timer_us, TIMER + entry.key, entry.key, id, results=output.results)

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
