"""Stores the events that have left their batch before the end of the route, and resumes each at its stage.

An event is set aside if it fails, until an operator retries its message, or if it is postponed, until the next batch.
Both are rows of `palm_stream_failures`, from which every release resumes a message that has been in a batch before.
"""

from __future__ import annotations

import re
from collections import defaultdict
from functools import cache, partial
from itertools import repeat
from typing import Any, NamedTuple, Sequence

from palm.errors import LateEvent, MessageFailed, PalmError
from palm.named_jobs.ranks import OLDEST, Name, load_ranks, save_ranks
from palm.named_jobs.records import escape_for_storage, pack_error, unpack_error
from palm.named_jobs.rejections import forget_rejected_messages, load_rejected_messages
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams.events import POSTPONED, POSTPONED_COUNTED, Events, where
from palm.named_jobs.streams.stages import Changes
from palm.ports.journal import Transaction

IS_POSTPONED = 2
"""The value of the column `is_queued` for a postponed event. It is 1 for a late event that is to be replayed."""

_COUNTED_WINDOWS = "_counted_windows"
"""The attribute of a failed replay's error that holds `Events.counted`. It is stored with the error."""


class SetAside(NamedTuple):
    """An event that has failed or was postponed at the stage with the index `stage`."""

    stage: int
    sequence: int | None
    id: str
    payload: bytes
    error: PalmError
    rank: int | None

    @property
    def is_postponed(self) -> bool:
        return self.error is POSTPONED or self.error is POSTPONED_COUNTED


class _StoredEvent(NamedTuple):
    """A row of `palm_stream_failures`."""

    number: int
    sequence: int
    stage: int
    id: str
    payload: bytes
    packed_error: bytes
    is_queued: int


def set_aside_in(events: Events, stage: int) -> list[SetAside]:
    if events.errors.count(None) == len(events):
        return []
    for error, counted in zip(events.errors, events.counted, strict=True):
        # If a replay fails, its retry must not add the event again to the windows that have it.
        if counted and error is not None and error not in (POSTPONED, POSTPONED_COUNTED):
            vars(error)[_COUNTED_WINDOWS] = counted
    return [
        SetAside(stage, events.sequences[n], events.id_at(n), events.payloads[n], error, events.ranks[n])
        for n, error in enumerate(events.errors)
        if error is not None
    ]


def save_set_aside(tx: Transaction, job: int, events: list[SetAside]) -> None:
    rows, ranks, packed = [], dict[Name, list[int]](), cache(pack_error)
    for event in events:
        is_late = isinstance(event.error, LateEvent) and not event.is_postponed
        flags = int(is_late), IS_POSTPONED if event.is_postponed else 0
        id = escape_for_storage(event.id)
        rows.append((job, event.sequence, event.stage, *flags, id, event.payload, packed(event.error)))
        # A postponed event resumes before any newer one, so it can get a new rank. A window cannot be retried.
        if event.rank is not None and event.sequence is not None and not event.is_postponed:
            ranks[event.sequence, id] = [event.rank]
    if rows:
        columns = "job, sequence, stage, is_late, is_queued, id, payload, error"
        tx.executemany(f"INSERT INTO palm_stream_failures ({columns}) VALUES (?, ?, ?, ?, ?, ?, ?, ?)", rows)
        save_ranks(tx, job, ranks)


def resume(
    job: SenderContext, batch: Events, first_new: int, ranked_from: int, is_retry: bool, changes: Changes
) -> tuple[dict[int, Events], dict[int, PalmError]]:
    """Restart the messages below the sequence number `first_new` where they were set aside, so that earlier stages do
    not apply them to their state a second time.

    `ranked_from` is the first stage whose events have ranks. Returns the events that start at each stage, and the
    errors of the messages that stay failed.
    """
    sequences: list[Any] = batch.sequences
    index_of = {sequence: index for index, sequence in enumerate(sequences) if sequence < first_new}
    job.shared.flush()
    rows = [row for row in job.read(partial(_load_rows, job.id, list(index_of))) if row.sequence in index_of]
    rejected = job.read(partial(load_rejected_messages, job.id, list(index_of)))
    names = [(row.sequence, row.id) for row in rows] + [(number, batch.id_at(index_of[number])) for number in rejected]
    ranks = job.read(lambda tx: load_ranks(tx, job.id, names)) if is_retry else {}

    text = "a sink rejected the message's result under release 0.3.0, which did not keep the result for a retry"
    without_rows = index_of.keys() - rejected.keys() - {row.sequence for row in rows}
    errors: dict[int, PalmError] = {sequence: MessageFailed(text) for sequence in without_rows}
    events_by_stage, from_start, numbers = defaultdict[int, Events](Events), set(), []
    for sequence, results in rejected.items():
        count, id = len(results), batch.id_at(index_of[sequence])
        own = [*ranks.get((sequence, id), ()), *repeat(OLDEST, count)][:count]
        events_by_stage[len(job.route)].add([sequence] * count, [id] * count, results, ranks=own)
    for number, sequence, stage, id, payload, packed, is_queued in rows:
        error = unpack_error(packed)
        # A late event waits for a replay, and the failed part of a postponed message waits for a retry.
        if not is_queued and (isinstance(error, LateEvent) or not is_retry):
            errors.setdefault(sequence, error)
            continue
        numbers.append((number,))
        counted = _windows_counted_in(error)
        if stage:
            rank = ranks.get((sequence, id), [])[:1] if stage >= ranked_from else []
            record = batch.records[index_of[sequence]]
            events_by_stage[stage].add([sequence], [id], [payload], [record], counted=counted, ranks=rank)
        else:
            batch.counted[index_of[sequence]] = counted
            from_start.add(sequence)
    events_by_stage[0] = batch.select(where([one not in index_of or one in from_start for one in sequences]))
    changes.writes.append(lambda tx: tx.executemany("DELETE FROM palm_stream_failures WHERE number = ?", numbers))
    changes.writes.append(partial(forget_rejected_messages, job.id, list(rejected)))
    return events_by_stage, errors


def _load_rows(job: int, sequences: Sequence[int], tx: Transaction) -> list[_StoredEvent]:
    rows = tx.execute(
        "SELECT number, sequence, stage, id, payload, error, is_queued FROM palm_stream_failures "
        "WHERE job = ? AND sequence >= ? AND sequence <= ? ORDER BY sequence, number",
        [job, min(sequences), max(sequences)],
    )
    return list(map(_StoredEvent._make, rows))


def _windows_counted_in(error: PalmError) -> int | None:
    """Return the value of `Events.counted` with which an event resumes. The journal has it only in the error."""
    if not isinstance(error, LateEvent):
        return vars(error).get(_COUNTED_WINDOWS)
    match = re.search(r"\(it counts only in (\d+) later windows; [^(]*$", str(error))
    return int(match[1]) if match else 0
