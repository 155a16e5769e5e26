"""What a replay does about a stage that was running when its task was cancelled.

If the function returns without having seen the cancellation, the stage has succeeded: its results are stored, and a
replay continues after it. If it has seen the cancellation, or was stopped, it may be *half done*. The task's error then
says so, and only a forced replay runs the stage again.

A replay may come before the function has returned. It leaves a `Note`, and the dispatcher decides later.
"""

from __future__ import annotations

from enum import IntFlag
from typing import Collection

from palm.errors import JobCancelled
from palm.tasks.records import encode_error
from palm.tasks.transaction import TaskTransaction

_MARK = "_is_half_done"


class Note(IntFlag):
    """Facts about a task's last claim. They are stored negated in `vetted_at`, which only the claim itself needs, and
    which the next claim of any release overwrites.
    """

    SAFE_REPLAY = 1
    """The task must be cancelled again if the stage turns out to be half done."""
    RESTART = 2
    """The replay starts from the first stage, so the results are not needed."""
    REPEATABLE_RESULTS = 4
    """The last stage has succeeded after the cancellation, and is not at-most-once."""
    NEW_STAGE = 8
    """The claim has succeeded, so nothing has tried the stage at which the task is now."""

    @property
    def is_set(self) -> str:
        """The SQL condition that a task has this note."""
        return f"CASE WHEN vetted_at < 0 THEN CAST(-vetted_at AS INTEGER) & {self.value} ELSE 0 END > 0"


def before_replay(tx: TaskTransaction, numbers: Collection[int], *, resume: bool, safe: bool) -> None:
    """Leave notes for the functions that are still running, and drop the late results that are to be computed again."""
    note = Note(0) if resume else Note.RESTART
    if_cancelled = note | Note.SAFE_REPLAY if safe else note
    notes = f"CASE WHEN state = 'cancelled' THEN {-if_cancelled.value} ELSE {-note.value} END"
    tx.for_tasks(f"UPDATE palm_tasks SET vetted_at = {notes} WHERE holder IS NOT NULL AND number {{numbers}}", numbers)
    if not resume:
        dropped = "result_count = NULL, result_form = NULL, result = NULL"
        where = f"{Note.REPEATABLE_RESULTS.is_set} AND number {{numbers}}"
        tx.for_tasks(f"UPDATE palm_tasks SET {dropped} WHERE {where}", numbers)


def mark_half_done(tx: TaskTransaction, where: str, *values: object) -> None:
    """Record that the claims which match have ended without success, if their tasks were cancelled meanwhile."""
    was_cancelled = f"state || '' = 'cancelled' OR (finished_at IS NULL AND {Note.SAFE_REPLAY.is_set})"
    lock = "FOR NO KEY UPDATE" if tx.skip_locked else ""
    rows = tx.execute(
        f"SELECT number, id, finished_at FROM palm_tasks WHERE {where} AND ({was_cancelled}) "
        f"ORDER BY number + 0 {lock}",  # the sum keeps PostgreSQL from walking the primary key
        values,
    )
    replayed = {}
    for number, id, finished_at in rows:
        error = JobCancelled(f"task {id!r} was cancelled while a stage was running, which may be half done")
        vars(error)[_MARK] = True
        if finished_at is None:
            replayed[number] = error
        else:  # a deleted task has no error
            sql = "UPDATE palm_tasks SET error = ? WHERE number = ? AND error IS NOT NULL"
            tx.raw.defer(sql, [encode_error(error), number])
    tx.fail(replayed)


def is_half_done(error: Exception) -> bool:
    return _MARK in vars(error)
