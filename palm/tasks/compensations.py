"""Finds the tasks with `when` that have followed a failure, such as a refund, before a replay repeats the failed step.

A task loses its `run_when` when it is decided. What still tells it from a plain dependent is that a failed parent is
only in `palm_task_parents`, and not in `palm_task_dependencies`.
"""

from __future__ import annotations

from typing import Collection, NamedTuple

from palm.tasks import blocking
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
    replayed = set(numbers)
    found = replayed
    while found and with_dependents:
        found = blocking.failed_dependents(tx, found).keys() - replayed
        replayed |= found
    rows = tx.for_tasks(_FOLLOWERS, replayed)
    return [Compensation(failed_id, id) for failed_id, id in rows if not is_deleted(id)]
