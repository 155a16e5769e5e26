"""Keeps a failed timer, and holds back the later events of its key until the timer has succeeded.

An event that ran before the timer would change the state that the timer has yet to report, as when two visits become
one. The held events are outside the agenda, so that pages need not step over them. To *resume* a key is to move them
back, and to make its timer due again, all with their original times.
"""

from __future__ import annotations

from functools import partial
from typing import Iterable

import msgspec
from msgspec.structs import replace

from palm.named_jobs import job_records
from palm.named_jobs.records import escape_for_storage, pack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import Entry, FailedTimer, Position, RecordKind
from palm.named_jobs.streams.agenda import Agenda, decode_entry, position_of
from palm.named_jobs.streams.steps import Page
from palm.named_jobs.streams.tables import StateTable, Write
from palm.ports.journal import Transaction
from palm.wire.streams import NO_TIMER, KeyState

TIMER_ROWS, EVENT_ROWS = 0, 1
"""The `window_end` of the two kinds of row. See `RecordKind.FAILED_TIMERS`."""

HELD_PER_NEW_EVENT = 100
"""Each try moves all of a key's held events twice. A key with many of them therefore waits for several new ones."""

Timers = dict[bytes, FailedTimer]
"""Failed timers by key."""

_decode_timer = msgspec.msgpack.Decoder(FailedTimer).decode


class FailedTimers:
    """The failed timers of the timed stage at `index`. A stage that has had none pays nothing for them.

    For each page, call `load` and `hold_events` before it runs, and `update` and `save` after it.
    """

    def __init__(self, job: SenderContext, index: int, agenda: Agenda) -> None:
        self._job = job
        self._index = index
        self._agenda = agenda
        self._table = StateTable(job.id, RecordKind.FAILED_TIMERS - index)
        self._may_exist = bool(self._table.page(job.queries, limit=1))
        self._has_warned = False

    def load(self, keys: Iterable[bytes]) -> Timers:
        """Return the committed failed timers of those keys that have one."""
        if not self._may_exist:
            return {}
        stored = self._table.load(self._job.queries, record_keys=[(TIMER_ROWS, key) for key in keys])
        return {key: _decode_timer(value) for (_, key), value in stored.items() if value}

    def hold_events(self, timers: Timers, steps: list[Entry], page: Page) -> list[Entry]:
        """Move the events that are behind a failed timer to `page.held`, and return the steps that may run."""
        if not timers:
            return steps
        blocked_keys = set()
        for key, timer in timers.items():
            if timer.is_resumed:
                page.resumed_timers[key, timer.due_us] = timer.id
            else:
                blocked_keys.add(key)
        runnable = []
        for step in steps:
            if step.id and step.key in blocked_keys:
                page.held.append(step)
            else:
                runnable.append(step)
        return runnable

    def update(self, timers: Timers, page: Page, released_until: Position) -> list[bytes]:
        """Add a page's failures and held events to `timers`. Returns the keys that have enough new events to resume."""
        for key, failed in page.failed_timers.items():
            held_count = timers[key].held_count if key in timers else 0
            timers[key] = FailedTimer(failed.id, failed.time_us, released_until, held_count)
        for event in page.held:
            timer = timers[event.key]
            timer.held_count += 1
            # An event that was released before the failure does not count, or a try would cause the next one.
            if position_of(event) >= timer.released_until:
                timer.new_count += 1
        self._warn_of_held_events(timers)
        return [key for key, timer in timers.items() if _deserves_try(timer)]

    def _warn_of_held_events(self, timers: Timers) -> None:
        """The ledger counts held events as delivered, so a job could otherwise finish without mentioning them."""
        blocking = [timer for timer in timers.values() if timer.held_count and not _deserves_try(timer)]
        if blocking and not self._has_warned:
            self._has_warned = True
            self._job.advise(
                f"the failed timer {blocking[0].id} of {self._job.route[self._index]} holds back the later events of "
                "its key: fix the cause, and then run `palm jobs retry`. No more such timers are logged for this stage"
            )

    def save(self, timers: Timers, held: list[Entry], resumed: list[bytes], succeeded: set[bytes]) -> list[Write]:
        """Store timers and newly held events. Move the events of the `resumed` keys to the agenda, and stop reporting
        their failures. Forget the timers of the keys that have `succeeded`.

        Call this after `Agenda.save`, whose writes delete the rows that a page has taken.
        """
        if not timers:
            return []
        self._may_exist = True
        held_counts = {key: timers[key].held_count for key in resumed}
        for key in resumed:
            timers[key] = replace(timers[key], is_resumed=True, held_count=0, new_count=0)
        timer_rows = [(TIMER_ROWS, key, None if key in succeeded else pack(timer)) for key, timer in timers.items()]
        return [
            partial(self._table.save, rows=[*timer_rows, *map(_row_of_event, held)]),
            partial(self._move_to_agenda, held_counts),
            self._agenda.count_inserted(sum(held_counts.values())),
            partial(self._delete_failures, [escape_for_storage(timers[key].id) for key in resumed]),
        ]

    def _move_to_agenda(self, held_counts: dict[bytes, int], tx: Transaction) -> None:
        for key, count in held_counts.items():
            for start in range(0, count, job_records.ROWS_PER_STATEMENT):
                limit = min(count - start, job_records.ROWS_PER_STATEMENT)
                rows = self._table.page(tx, limit, after=(EVENT_ROWS, key + b"\0"), until=EVENT_ROWS)
                self._agenda.insert(tx, [decode_entry(value) for _, _, value in rows])
                self._table.save(tx, [(EVENT_ROWS, row_key, None) for _, row_key, _ in rows])

    def _delete_failures(self, ids: list[str], tx: Transaction) -> None:
        # The ids have no index, so each statement scans the failures.
        for start in range(0, len(ids), job_records.ROWS_PER_STATEMENT):
            group = ids[start : start + job_records.ROWS_PER_STATEMENT]
            tx.execute(
                "DELETE FROM palm_stream_failures WHERE job = ? AND stage = ? AND sequence IS NULL "
                f"AND id IN ({', '.join('?' * len(group))})",
                [self._job.id, self._index, *group],
            )


def with_timer(key: KeyState, due_us: int) -> KeyState:
    """Return a key whose timer is due at `due_us`, unless it has no state or already has a timer.

    A failed timer leaves its key without one, but if the failure has no record, events may have set another since.
    """
    if key.state is None or key.due_us != NO_TIMER:
        return key
    return replace(key, due_us=due_us)


def _deserves_try(timer: FailedTimer) -> bool:
    return timer.new_count > 0 and timer.new_count * HELD_PER_NEW_EVENT >= timer.held_count


def _row_of_event(event: Entry) -> tuple[int, bytes, bytes]:
    if event.index is not None:  # its message ends with this batch, so its results will have none
        event = replace(event, record=event.source_record, sequence=None, index=None)
    return EVENT_ROWS, event.key + b"\0" + event.order, pack(event)
