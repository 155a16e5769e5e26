"""A timed stage's rows in the journal: the *agenda* of everything that waits for the watermark, and the keys' states.

The agenda is sorted by `Position`, which is the order in which its entries must run. A key's timer is stored twice: in
its state, for the server, and in the agenda, so that the due ones can be found. See docs/internals/timers.md.
"""

from __future__ import annotations

import struct
from functools import partial
from operator import attrgetter
from typing import Iterable, Sequence

import msgspec

from palm.named_jobs.progress import Progress
from palm.named_jobs.records import pack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import AgendaSummary, Entry, Position, RecordKind, TimedState
from palm.named_jobs.streams.tables import TIMED_STATE, StateTable, Write
from palm.named_jobs.streams.waiting_count import WaitingCount
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.ports.journal import Transaction
from palm.wire.streams import NO_TIMER, KeyState

END_OF_TIME = NO_TIMER - 1

# The second half of a position, its *order*, sorts the entries that have the same time. In ascending order:
TIMER = b"\0"
"""Followed by the timer's key."""
RETRY = b"\0\xff"
"""Followed by the order of an event that is retried at the watermark. No key in JSON sorts after the second byte."""
EVENT = b"\1"
"""Followed by the event's source, partition and number. See `event_order`."""
AFTER_EVENTS = b"\xff"

IMMEDIATE = b"\0"
"""Appended to the order of an event, for the results of a timer that the event has made due at once."""

position_of = attrgetter("time_us", "order")
decode_entry = msgspec.msgpack.Decoder(Entry).decode

_SUMMARY_POSITION = (NO_TIMER, b"")
_pack_event_order = struct.Struct(">cHQQ").pack
_decode_state = msgspec.msgpack.Decoder(tuple[bytes, int, int]).decode  # a `TimedState`, which is slower to build


def event_order(source_index: int, partition: int, arrival: int) -> bytes:
    return _pack_event_order(EVENT, source_index, partition + 2**63, arrival)  # a partition may be negative


class Agenda:
    """The rows of the timed stage at `index`. Methods that change them return writes for the stage's next commit.

    Attributes:
        summary: What the stage remembers of its events. `build_summary_write` returns the write that stores it.
    """

    def __init__(self, job: SenderContext, index: int) -> None:
        self._job = job
        self._entries = StateTable(job.id, RecordKind.AGENDA - index)
        self._states = StateTable(job.id, index)
        self.summary = AgendaSummary(NO_WATERMARK)
        if stored := self._entries.get(job.queries, _SUMMARY_POSITION):
            self.summary = msgspec.msgpack.decode(stored, type=AgendaSummary)
        self._waiting = job.read(partial(WaitingCount, job.id, index))
        job.outcome_queue.record(Progress(write=self._waiting.add(0)))

    def first_entries(self, limit: int, until_us: int) -> list[Entry]:
        """Wait until all changes are committed, and return up to `limit` entries with times up to `until_us`."""
        self._job.flush()
        rows = self._entries.page(self._job.queries, limit=limit, until=until_us)
        # The row of a timer has no value, because its position says everything.
        return [
            decode_entry(value) if value else Entry(time_us, order, key=order[len(TIMER) :])
            for time_us, order, value in rows
        ]

    def load_states(self, keys: Iterable[bytes]) -> dict[bytes, KeyState]:
        """Return the committed state and timer of each key, including the keys that have none."""
        wanted = sorted(keys)
        values = self._states.load_columns(self._job.queries, [TIMED_STATE] * len(wanted), wanted)
        states = {}
        for key, value in zip(wanted, values, strict=True):
            states[key] = KeyState(key, *_decode_state(value)) if value else KeyState(key)
        return states

    def save(
        self,
        before: dict[bytes, KeyState],
        after: dict[bytes, KeyState],
        taken: Sequence[Entry] = (),
        waiting: Sequence[Entry] = (),
    ) -> list[Write]:
        """Store the keys that have changed, with their timers. Replace the entries that were `taken` from the agenda
        with the events and results that are `waiting`.
        """
        entry_rows: dict[Position, bytes | None] = dict.fromkeys(map(position_of, taken))  # None deletes a row
        state_rows = []
        for key, new in after.items():
            old = before[key]
            order = TIMER + key
            has_moved = old.due_us != new.due_us
            if has_moved and old.due_us != NO_TIMER:
                entry_rows[old.due_us, order] = None
            # A timer that has not moved is written only if it was taken, by a page that was cut short before it.
            if new.due_us != NO_TIMER and (has_moved or (new.due_us, order) in entry_rows):
                entry_rows[new.due_us, order] = b""
            if new != old:
                state_rows.append((TIMED_STATE, key, _encode_state(new)))
        entry_rows.update((position_of(entry), pack(entry)) for entry in waiting if entry.id)

        writes: list[Write] = [
            partial(self._states.save, rows=state_rows),
            partial(self._entries.save, rows=[(*position, value) for position, value in entry_rows.items()]),
        ]
        added_count = sum(map(bool, entry_rows.values()))
        removed_count = sum(map(bool, map(attrgetter("id"), taken)))
        if added_count != removed_count:
            writes.append(self._waiting.add(added_count - removed_count))
        return writes

    def insert(self, tx: Transaction, events: list[Entry]) -> None:
        """Add events at once. The same commit must report their number to `count_inserted`."""
        self._entries.save(tx, [(*position_of(event), pack(event)) for event in events])

    def count_inserted(self, count: int) -> Write:
        return self._waiting.add(count)

    def build_summary_write(self) -> Write:
        return partial(self._entries.save, rows=[(*_SUMMARY_POSITION, pack(self.summary))])


def _encode_state(key: KeyState) -> bytes | None:
    if key.state is None:
        return None
    return pack(TimedState(key.state, key.due_us, key.ending_count))
