"""Finds the tasks with `when` that have followed a failure, such as a refund, before a replay repeats the failed step.

A task loses its `run_when` when it is decided. What still tells it from a plain dependent is that a failed parent is
only in `palm_task_parents`, and not in `palm_task_dependencies`.
"""

from __future__ import annotations

from typing import Collection, NamedTuple

from palm.tasks import blocking, conditions
from palm.tasks.states import is_deleted
from palm.tasks.transaction import TaskTransaction

_FOLLOWERS = (
    "SELECT parent.id, task.id FROM palm_task_parents AS edge JOIN palm_tasks AS parent ON parent.number = edge.parent "
    "JOIN palm_tasks AS task ON task.number = edge.task WHERE task.run_when IS NULL "
    "AND (task.state <> 'cancelled' OR task.started_at IS NOT NULL) AND (SELECT MIN(parent) FROM "
    "palm_task_dependencies AS unmet WHERE unmet.task = edge.task AND unmet.parent = edge.parent) IS NULL "
    "AND edge.parent {numbers}"
)


class Compensation(NamedTuple):
    """The ids of a failed task, and of a task with `when` that has run, or is going to run, after that failure."""

    failed_id: str
    compensating_id: str

    def __str__(self) -> str:
        return (
            f"replaying task {self.failed_id!r}, although its failure was already handled by task "
            f"{self.compensating_id!r}, which the replay does not undo"
        )


def compensations_of(
    tx: TaskTransaction, numbers: Collection[int], *, with_dependents: bool = True
) -> list[Compensation]:
    """List the compensations of these failed tasks, and of the dependents that their replay would revive."""
    tx.plan_afresh()
    replayed = blocking.with_failed_dependents(tx, numbers) if with_dependents else numbers
    rows = tx.for_tasks(_FOLLOWERS, replayed)
    return [Compensation(failed_id, id) for failed_id, id in rows if not is_deleted(id)]


def compensated_steps(tx: TaskTransaction, numbers: Collection[int]) -> dict[int, str]:
    """Return the id of a compensation for each of these failed tasks that has one.

    A compensation is a task with `when="failed"` that has run or may still run. It also counts for the tasks that its
    parents needed, because a refund after a shipment that never started undoes the charge before it too.
    """
    steps, found, edges = set(numbers), set(numbers), []
    while found:
        level = blocking.dependents(tx, found)
        edges += level
        found = {dependent for dependent, _ in level} - steps
        steps |= found
    compensated = compensated_directly(tx, steps)
    for parent, id, when in conditions.unrecorded_parents(tx):
        if when == "failed" and parent in steps:
            compensated.setdefault(parent, id)
    for dependent, parent in sorted(edges, reverse=True):  # a dependent is newer than its parents
        if dependent in compensated:
            compensated.setdefault(parent, compensated[dependent])
    return compensated


def compensated_directly(tx: TaskTransaction, numbers: Collection[int]) -> dict[int, str]:
    """Like `compensated_steps`, but only for the compensations that are recorded as these tasks' own children."""
    # A join of the two tables can take quadratic time if a task has many parents or children.
    children = tx.for_tasks("SELECT task, parent FROM palm_task_parents WHERE parent {numbers}", numbers)
    if not children:
        return {}
    followers = {(task, parent) for task, parent in children}.difference(blocking.dependents(tx, numbers))
    rows = tx.for_tasks(
        "SELECT number, id FROM palm_tasks WHERE (state <> 'cancelled' OR started_at IS NOT NULL) "
        f"AND NOT {conditions.RUNS_AFTER_ANY_END} AND number {{numbers}}",
        {task for task, _ in followers},
    )
    ids = {number: id for number, id in rows if not is_deleted(id)}
    return {parent: ids[task] for task, parent in sorted(followers, reverse=True) if task in ids}
