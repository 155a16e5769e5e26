"""Stores the events that have left their batch before the end of the route, and resumes each at its stage.

An event is set aside if it fails, until an operator retries its message, or if it is postponed, until the next batch.
Both are rows of `palm_stream_failures`, from which a message resumes if it has been in a batch before.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache, partial
from itertools import groupby
from typing import Any, NamedTuple, Sequence

from palm.errors import LateEvent, MessageFailed, PalmError
from palm.named_jobs.queries import Queries
from palm.named_jobs.ranks import OLDEST, Name, load_ranks, save_ranks
from palm.named_jobs.records import escape_for_storage, pack_error, unpack_error
from palm.named_jobs.rejections import forget_rejected_messages, load_rejected_messages
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams.events import POSTPONED, POSTPONED_COUNTED, Events, where
from palm.named_jobs.streams.stages import Changes
from palm.named_jobs.streams.tables import RETRIABLE_STEPS
from palm.named_jobs.upgrade import later_windows_of
from palm.ports.journal import Transaction
from palm.wire.source_record import decode_record

IS_POSTPONED = 2
"""The value of the column `is_queued` for a postponed event. It is 1 for a late event that is to be replayed."""

_COUNTED_WINDOWS = "_counted_windows"
"""The attribute of a failed replay's error that holds `Events.counted`. It is stored with the error."""

IS_TIMER, RECORD = "_is_timer", "_record"
"""The attributes with which the error of a timed stage marks a timer, and keeps an event's record in hexadecimal."""

_RESULT_NOT_KEPT = "the message's result is unknown: a sink rejected it, and it was not stored for a retry"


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
    """Return the events that have failed or were postponed at a stage."""
    if events.errors.count(None) == len(events):
        return []
    found = []
    for index, error in enumerate(events.errors):
        if error is None:
            continue
        event = SetAside(
            stage, events.sequences[index], events.id_at(index), events.payloads[index], error, events.ranks[index]
        )
        # If a replay fails, its retry must not add the event again to the windows that have it.
        if events.counted[index] and not event.is_postponed:
            vars(error)[_COUNTED_WINDOWS] = events.counted[index]
        found.append(event)
    return found


def save_set_aside(job: int, events: list[SetAside], timed_from: float, tx: Transaction) -> None:
    """Store the events, and the ranks that their retries will need. `timed_from` is the first timed stage."""
    rows = []
    ranks: dict[Name, list[int]] = {}
    pack_once = cache(pack_error)  # many events may share one error
    for event in events:
        is_late = isinstance(event.error, LateEvent) and not event.is_postponed
        is_queued = IS_POSTPONED if event.is_postponed else 0
        id = escape_for_storage(event.id)
        packed_error = pack_once(event.error)
        rows.append((job, event.sequence, event.stage, int(is_late), is_queued, id, event.payload, packed_error))
        # A postponed event resumes before any newer one, so it can get a new rank. A window cannot be retried.
        is_retriable = event.sequence is not None or event.stage >= timed_from
        if event.rank is not None and is_retriable and not event.is_postponed:
            ranks[event.sequence, id] = [event.rank]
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
    job.flush()  # an earlier batch's rows may not be committed yet
    rows = [row for row in _load_rows(job.id, list(index_of), job.queries) if row.sequence in index_of]
    rejected = load_rejected_messages(job.id, list(index_of), job.queries)
    rejected_ids = {sequence: batch.id_at(index_of[sequence]) for sequence in rejected}
    names = [(row.sequence, row.id) for row in rows] + list(rejected_ids.items())
    ranks = load_ranks(job.queries, job.id, names) if is_retry else {}

    without_rows = index_of.keys() - rejected.keys() - {row.sequence for row in rows}
    errors: dict[int, PalmError] = {sequence: MessageFailed(_RESULT_NOT_KEPT) for sequence in without_rows}

    # Results that a sink has rejected have passed every stage, and go straight to the sinks.
    events_by_stage = defaultdict[int, Events](Events)
    for sequence, results in rejected.items():
        id = rejected_ids[sequence]
        count = len(results)
        stored_ranks = ranks.get((sequence, id), [])
        padded_ranks = (stored_ranks + [OLDEST] * count)[:count]
        events_by_stage[len(job.route)].add([sequence] * count, [id] * count, results, ranks=padded_ranks)

    resumed_rows = []
    from_start = set()
    for row in rows:
        error = unpack_error(row.packed_error)
        if not _is_due(row, error, is_retry=is_retry):
            errors.setdefault(row.sequence, error)
            continue
        resumed_rows.append((row.number,))
        index = index_of[row.sequence]
        counted = _windows_counted_in(error)
        if row.stage == 0:  # the batch itself has this event
            batch.counted[index] = counted
            from_start.add(row.sequence)
            continue
        rank = ranks.get((row.sequence, row.id), [])[:1] if row.stage >= ranked_from else []
        events_by_stage[row.stage].add(
            [row.sequence], [row.id], [row.payload], [batch.records[index]], counted=counted, ranks=rank
        )

    is_at_first_stage = [sequence not in index_of or sequence in from_start for sequence in sequences]
    events_by_stage[0] = batch.select(where(is_at_first_stage))
    changes.writes.append(lambda tx: tx.executemany("DELETE FROM palm_stream_failures WHERE number = ?", resumed_rows))
    changes.writes.append(partial(forget_rejected_messages, job.id, list(rejected)))
    return events_by_stage, errors


def take_queued_steps(
    job: SenderContext, limit: int, ranked_from: int, changes: Changes
) -> tuple[int, Events, list[bytes]]:
    """Take some failures of one stage that have no message and are queued for a retry.

    Returns the stage, the events, and the keys of the timers.
    """
    job.flush()
    query = (
        "SELECT number, stage, id, payload, error FROM palm_stream_failures "
        f"WHERE job = ? AND is_queued = 1 AND {RETRIABLE_STEPS} ORDER BY stage DESC, number LIMIT ?"
    )
    rows = job.queries.execute(query, [job.id, limit])
    stage = rows[0][1] if rows else 0
    # Timers and events change the same states, so they cannot share a commit.
    rows = next(
        (list(run) for _, run in groupby(rows, lambda row: (row[1], IS_TIMER in vars(unpack_error(row[4]))))), []
    )
    ranks = load_ranks(job.queries, job.id, [(None, row[2]) for row in rows])
    events = Events()
    timer_keys = []
    for _, _, id, payload, packed_error in rows:
        if IS_TIMER in vars(error := unpack_error(packed_error)):
            timer_keys.append(payload)
            continue
        record = decode_record(bytes.fromhex(vars(error).get(RECORD, "")), 0)
        rank = ranks[None, id][:1] if stage >= ranked_from else []
        events.add([None], [id], [payload], [record], counted=_windows_counted_in(error), ranks=rank)
    numbers = [row[:1] for row in rows]
    changes.writes.append(lambda tx: tx.executemany("DELETE FROM palm_stream_failures WHERE number = ?", numbers))
    return stage, events, timer_keys


def _is_due(row: _StoredEvent, error: PalmError, *, is_retry: bool) -> bool:
    """Whether a stored event resumes with its message."""
    if row.is_queued:  # it was postponed, or is late and is being replayed
        return True
    if isinstance(error, LateEvent):  # it waits for a replay
        return False
    return is_retry  # otherwise only a postponed part of its message is resuming


def _load_rows(job: int, sequences: Sequence[int], tx: Queries) -> list[_StoredEvent]:
    rows = tx.execute(
        "SELECT number, sequence, stage, id, payload, error, is_queued FROM palm_stream_failures "
        "WHERE job = ? AND sequence >= ? AND sequence <= ? ORDER BY sequence, number",
        [job, min(sequences), max(sequences)],
    )
    return list(map(_StoredEvent._make, rows))


def _windows_counted_in(error: PalmError) -> int | None:
    """Return the value of `Events.counted` with which an event resumes. The journal has it only in the error."""
    if isinstance(error, LateEvent):
        return later_windows_of(error)
    return vars(error).get(_COUNTED_WINDOWS)
