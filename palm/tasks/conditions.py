"""The SQL behind `when="failed"` and `when="ended"`: it decides whether a task runs, once its parents have ended.

Such a task is *undecided* for as long as it has `run_when`, and a trigger keeps it from being unblocked until
then. Its parents are listed in `when_ids`, and later in `palm_task_parents`, which only keeps them readable. They are
never in `after_ids` or `palm_task_dependencies`, through which `blocking` would fail the task.

A parent has *ended* once it has finished and its function has returned, which is later after a cancellation or a
timeout. An undecided task *awaits* one parent, the newest that has not ended, and marks it with `is_watched`. Whoever
finishes that parent, or clears its `holder`, then calls `decide` again. In case that call is lost, dispatchers also go
through all undecided tasks.

`run_when` is cleared by the decision. So that a replay and a bulk cancel still know it, the task has one more row in
`palm_task_parents`. Its parent is the task's own row number, subtracted from 0 for "ended" and from `COMPENSATED` for
"failed". That matches no task, so other queries ignore it. If a decided task lacks the row, its `when` is unknown.

A compensation may be deleted before the steps that it has undone, so each of them gets a row with that parent too.
"""

from __future__ import annotations

from typing import Collection

from palm.ports.journal import Row
from palm.tasks.queries import Queries, query
from palm.tasks.states import FINAL_STATES
from palm.tasks.transaction import LISTED_NUMBER, MAX_SWEEP_TASKS, TaskTransaction, first_column, listed_ids, unindexed

IS_UNDECIDED = "run_when IS NOT NULL AND finished_at IS NULL"

COMPENSATED = -(1 << 62)

RUNS_AFTER_ANY_END = (
    "((SELECT task FROM palm_task_parents WHERE task = palm_tasks.number AND parent = -palm_tasks.number) IS NOT NULL)"
)
"""The SQL condition that a task is known to have been enqueued with `when="ended"`."""

PARENT_NUMBER = (
    f"(SELECT number FROM palm_tasks WHERE number = {LISTED_NUMBER} AND (number < task.number OR state = 'done'))"
)
"""The row of the id `listed.value`. A later task with that id counts only if it is done, which rules out a cycle."""

_PARENTS = "FROM palm_task_parents AS edge WHERE edge.task BETWEEN task.number AND task.number"
_PARENT_STATE = "(SELECT state FROM palm_tasks WHERE number = edge.parent)"
_IS_ACTIVE = f"(SELECT state NOT IN {FINAL_STATES} OR holder IS NOT NULL FROM palm_tasks WHERE number = edge.parent)"
_AWAITED = f"(SELECT parent {_PARENTS} AND {_IS_ACTIVE} ORDER BY edge.task DESC, parent DESC LIMIT 1)"
_NEEDS_WATCH = f"(SELECT is_watched = 0 AND finished_at IS NULL FROM palm_tasks WHERE number = {_AWAITED})"
"""A parent that has finished needs no mark, because clearing a `holder` always leads to a check."""

_MUST_RUN = (
    f"run_when = 'ended' OR (SELECT 1 {_PARENTS} AND {_PARENT_STATE} IN ('failed', 'cancelled') "
    "ORDER BY edge.task LIMIT 1) IS NOT NULL"
)

_LOOK = (
    f"SELECT number, when_ids IS NOT NULL, {_AWAITED}, {_NEEDS_WATCH}, "
    f"CASE WHEN {_AWAITED} IS NULL THEN {_MUST_RUN} END FROM palm_tasks AS task WHERE number {{numbers}}"
)


def decide(tx: TaskTransaction, numbers: Collection[int]) -> list[int]:
    """Take these undecided tasks one step further. Returns those that it has given `needs_check = 1`.

    A task whose parent is watched needs no change, and is not locked. That could hide it from whoever ends the parent.
    """
    new, to_run, to_skip = list[int](), list[int](), list[int]()
    unwatched: dict[int, int] = {}
    for number, is_new, awaited, needs_watch, must_run in tx.for_tasks(_LOOK, numbers):
        if is_new:
            new.append(number)
        elif awaited is None and must_run:
            to_run.append(number)
        elif awaited is None:
            to_skip.append(number)
        elif needs_watch:
            unwatched[number] = awaited
    _update(tx, "is_watched = 1", set(unwatched.values()), where="finished_at IS NULL")
    done = "state = 'done', finished_at = ?, due_at = ? + keep_s, result_count = 0"
    skipped = _update(tx, f"{done}, run_when = NULL, needs_check = 1", to_skip, tx.now, tx.now)
    if skipped:
        tx.notify_finished(skipped)
    released = _update(tx, "run_when = NULL, needs_check = 1", to_run)
    _mark_compensated_steps(tx, released)
    # A parent may end before this transaction commits, and without seeing its changes, so look once more.
    to_check = _update(tx, "needs_check = 1", [*new, *unwatched])
    record_parents(tx, set(new).intersection(to_check))
    return [*skipped, *released, *to_check]


def _mark_compensated_steps(tx: TaskTransaction, released: Collection[int]) -> None:
    # Without the lock, a step that is being deleted would violate the foreign key.
    lock = "FOR KEY SHARE SKIP LOCKED" if tx.skip_locked else ""
    step = f"(SELECT number FROM palm_tasks WHERE number = edge.parent AND error IS NOT NULL {lock})"
    compensations = f"SELECT number FROM palm_tasks WHERE NOT {RUNS_AFTER_ANY_END} AND number {{numbers}}"
    if released:
        tx.defer_for_tasks(
            f"INSERT INTO palm_task_parents (task, parent) SELECT parent, {COMPENSATED} - task FROM palm_task_parents "
            f"AS edge WHERE task {tx.is_among(compensations)} AND {step} IS NOT NULL ON CONFLICT DO NOTHING",
            released,
        )


def decide_some(tx: TaskTransaction, first: int) -> Queries[tuple[list[int], int]]:
    """Call `decide` for a batch of the tasks from row number `first` on. Returns its result and the next `first`."""
    sql = (
        f"SELECT number FROM palm_tasks WHERE namespace = ? AND number >= ? AND {IS_UNDECIDED} ORDER BY number LIMIT ?"
    )
    numbers = first_column((yield from query(sql, [tx.namespace, first, MAX_SWEEP_TASKS])))
    changed = decide(tx, numbers)
    return changed, numbers[-1] + 1 if len(numbers) == MAX_SWEEP_TASKS else 0


def record_parents(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Replace the `when_ids` of tasks that the transaction has locked. A missing parent counts as failed."""
    parents = (
        f"SELECT task.number AS task, {PARENT_NUMBER} AS parent FROM palm_tasks AS task, "
        f"{listed_ids(tx.dialect, 'task.when_ids')} WHERE task.number {{numbers}}"
    )
    tx.for_tasks(
        f"INSERT INTO palm_task_parents (task, parent) SELECT task, COALESCE(parent, 0) FROM ({parents}) AS found "
        f"UNION ALL SELECT number, CASE WHEN run_when = 'ended' THEN 0 ELSE {COMPENSATED} END - number "
        "FROM palm_tasks WHERE when_ids IS NOT NULL AND number {numbers} ON CONFLICT DO NOTHING",
        numbers,
    )
    lacks_parent = "EXISTS (SELECT 1 FROM palm_task_parents WHERE task = palm_tasks.number AND parent = 0)"
    tx.for_tasks(
        f"UPDATE palm_tasks SET when_ids = NULL, run_when = CASE WHEN {lacks_parent} THEN 'ended' ELSE run_when END "
        "WHERE when_ids IS NOT NULL AND number {numbers}",
        numbers,
    )


def unrecorded_parents(tx: TaskTransaction) -> list[Row]:
    """List the parents that `record_parents` has yet to see: each one's row number, and its child's id and `when`."""
    listed = listed_ids(tx.dialect, "task.when_ids")
    sql = (
        f"SELECT {PARENT_NUMBER}, task.id, run_when FROM palm_tasks AS task, {listed} "
        f"WHERE namespace = ? AND {IS_UNDECIDED} AND when_ids IS NOT NULL ORDER BY number"
    )
    return tx.execute(sql, [tx.namespace])


def keep_if_running(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Make a deletion keep each task's row while its function runs, for a `limit` and for the tasks with `when`."""
    tx.for_tasks("UPDATE palm_tasks SET is_watched = 1 WHERE holder IS NOT NULL AND number {numbers}", numbers)


def _update(
    tx: TaskTransaction, changes: str, numbers: Collection[int], *values: object, where: str = IS_UNDECIDED
) -> list[int]:
    """Change those of the tasks that match and that nobody else has locked, and return them."""
    sql = f"SELECT number FROM palm_tasks WHERE {unindexed(where)} AND number {{numbers}} {tx.skip_changing}"
    locked = first_column(tx.for_tasks(sql, numbers))
    if locked:
        tx.defer_for_tasks(f"UPDATE palm_tasks SET {changes} WHERE number {{numbers}}", locked, *values)
    return locked
