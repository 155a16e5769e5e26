"""Keeps a failed timer, and holds back the later events of its key until the timer has succeeded.

An event that ran before the timer would change the state that the timer has yet to report, as when two visits become
one. The held events are outside the agenda, so that pages need not step over them. To *resume* a key is to move them
back, and to make its timer due again, all with their original times.
"""

from __future__ import annotations

from functools import partial
from typing import Iterable

import msgspec

from palm.named_jobs.records import escape_for_storage, pack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams import tables
from palm.named_jobs.streams.steps import Entry, Position
from palm.named_jobs.streams.tables import StateTable, Write
from palm.ports.journal import Transaction

FAILED_TIMERS_STAGE = -2000
_TIMERS, _EVENTS = 0, 1
"""The `window_end` of the two kinds of row. That of an event has the key, a zero byte and its order as its key."""

HELD_PER_NEW_EVENT = 100
"""Each try moves all of a key's held events twice. A key with many of them therefore waits for several new ones."""


class FailedTimer(msgspec.Struct):
    """A timer that has failed, and has not succeeded since."""

    id: str
    due_us: int
    released_until: Position
    """How far the watermark had released the agenda at the failure. An event from here on is *new*."""
    held_count: int = 0
    new_count: int = 0
    is_resumed: bool = False
    """Whether it is in the agenda again. This record then only preserves its id."""

    @property
    def deserves_try(self) -> bool:
        return self.new_count > 0 and self.new_count * HELD_PER_NEW_EVENT >= self.held_count


_decode_timer = msgspec.msgpack.Decoder(FailedTimer).decode
_decode_entry = msgspec.msgpack.Decoder(Entry).decode


class FailedTimers:
    """The failed timers of the timed stage at `index`, by key. A stage that has had none pays nothing for them."""

    def __init__(self, job: SenderContext, index: int, agenda: StateTable) -> None:
        self._job = job
        self._index = index
        self._agenda = agenda
        self._table = StateTable(job.id, FAILED_TIMERS_STAGE - index)
        self._may_exist = bool(job.read(partial(self._table.page, limit=1)))

    def load(self, keys: Iterable[bytes]) -> dict[bytes, FailedTimer]:
        """Return the failed timers of those keys that have one. Earlier pages must have been committed."""
        if not self._may_exist:
            return {}
        stored = self._job.read(partial(self._table.load, state_keys=[(_TIMERS, key) for key in keys]))
        return {key: _decode_timer(value) for (_, key), value in stored.items() if value}

    def save(self, timers: dict[bytes, FailedTimer | None]) -> Write:
        """Return a write that stores these timers, and forgets those that are None."""
        self._may_exist = True
        rows = [(_TIMERS, key, None if timer is None else pack(timer)) for key, timer in timers.items()]
        return partial(self._table.save, rows=rows)

    def hold(self, events: list[Entry], timers: dict[bytes, FailedTimer]) -> Write:
        """Count events in the timers of their keys, and return a write that stores them."""
        rows = []
        for event in events:
            timer = timers[event.key]
            timer.held_count += 1
            if (event.time_us, event.order) >= timer.released_until:
                timer.new_count += 1
            if event.index is not None:  # its message ends with this batch, so its results will have none
                event = msgspec.structs.replace(event, record=event.source_record, sequence=None, index=None)
            rows.append((_EVENTS, event.key + b"\0" + event.order, pack(event)))
        return partial(self._table.save, rows=rows)

    def resume(self, timers: dict[bytes, FailedTimer]) -> Write:
        """Return a write that moves the events of these keys to the agenda, and no longer reports the failures."""
        held_counts = {key: timer.held_count for key, timer in timers.items()}
        ids = [escape_for_storage(timer.id) for timer in timers.values()]
        for timer in timers.values():
            timer.is_resumed = True
            timer.held_count = timer.new_count = 0

        def write(tx: Transaction) -> None:
            for key, count in held_counts.items():
                self._move_to_agenda(tx, key, count)
            self._delete_failures(tx, ids)

        return write

    def _move_to_agenda(self, tx: Transaction, key: bytes, count: int) -> None:
        for start in range(0, count, tables.ROWS_PER_STATEMENT):
            limit = min(count - start, tables.ROWS_PER_STATEMENT)
            rows = self._table.page(tx, limit, after=(_EVENTS, key + b"\0"), until=_EVENTS)
            events = [_decode_entry(value) for _, _, value in rows]
            self._agenda.save(tx, [(event.time_us, event.order, pack(event)) for event in events])
            self._table.save(tx, [(_EVENTS, row_key, None) for _, row_key, _ in rows])

    def _delete_failures(self, tx: Transaction, ids: list[str]) -> None:
        # The ids have no index, so each statement scans the failures.
        for start in range(0, len(ids), tables.ROWS_PER_STATEMENT):
            group = ids[start : start + tables.ROWS_PER_STATEMENT]
            tx.execute(
                "DELETE FROM palm_stream_failures WHERE job = ? AND stage = ? AND sequence IS NULL "
                f"AND id IN ({', '.join('?' * len(group))})",
                [self._job.id, self._index, *group],
            )
