"""Finds the tasks with `when`, such as refunds, so that a replay does not defeat one, nor a bulk cancel drop one.

A task loses its `run_when` when it is decided. What still tells it from a plain dependent is that a failed parent is
only in `palm_task_parents`, and not in `palm_task_dependencies`.
"""

from __future__ import annotations

from typing import Collection

from palm.tasks import blocking, conditions
from palm.tasks.states import is_deleted
from palm.tasks.transaction import TaskTransaction, first_column

_PARENTS = (
    f"SELECT task, parent, parent IN (-task, {conditions.COMPENSATED} - task) "
    "OR ((SELECT state FROM palm_tasks WHERE number = edge.parent) <> 'done' AND "
    "(SELECT MIN(parent) FROM palm_task_dependencies AS unmet WHERE unmet.task = edge.task "
    "AND unmet.parent = edge.parent) IS NULL) FROM palm_task_parents AS edge WHERE task {numbers}"
)
"""Each parent of some tasks, and whether that row shows that the task has a `when`."""


def conditional_tasks(tx: TaskTransaction, numbers: Collection[int]) -> set[int]:
    """Return those of the tasks that have `when="failed"` or `when="ended"`, or depend on such a task."""
    conditional, seen, found = set[int](), set(numbers), set(numbers)
    edges: list[tuple[int, int]] = []
    while found:
        sql = "SELECT number FROM palm_tasks WHERE run_when || '' <> '' AND number {numbers}"
        conditional.update(first_column(tx.for_tasks(sql, found)))
        rows = tx.for_tasks(_PARENTS, found)
        conditional.update(task for task, _, has_when in rows if has_when)
        level = [(task, parent) for task, parent, _ in rows if task not in conditional]
        level += blocking.unrecorded_edges(tx, found)
        edges += level
        found = {parent for _, parent in level} - seen
        seen |= found
    for task, parent in sorted(edges):  # a parent is older than its dependents
        if parent in conditional:
            conditional.add(task)
    return conditional.intersection(numbers)


def compensated_steps(tx: TaskTransaction, numbers: Collection[int]) -> dict[int, str]:
    """Name a compensation for each of these failed tasks that has one.

    A compensation is a task with `when="failed"` that has run or may still run. It also counts for the tasks that its
    parents needed, because a refund after a shipment that never started undoes the charge before it too.
    """
    steps, found, edges = set(numbers), set(numbers), []
    while found:
        level = blocking.dependents(tx, found)
        edges += level
        found = {dependent for dependent, _ in level} - steps
        steps |= found
    compensated = _compensated_by_deleted_tasks(tx, steps) | compensated_directly(tx, steps)
    for parent, id, when in conditions.unrecorded_parents(tx):
        if when == "failed" and parent in steps:
            compensated.setdefault(parent, f"task {id!r}")
    for dependent, parent in sorted(edges, reverse=True):  # a dependent is newer than its parents
        if dependent in compensated:
            compensated.setdefault(parent, compensated[dependent])
    return compensated


def compensated_directly(tx: TaskTransaction, numbers: Collection[int]) -> dict[int, str]:
    """Like `compensated_steps`, but only for the compensations that are recorded as these tasks' own children."""
    # A join of the two tables can take quadratic time if a task has many parents or children.
    children = tx.for_tasks(
        "SELECT task, parent FROM palm_task_parents WHERE parent {numbers} ORDER BY parent", numbers
    )
    if not children:
        return {}
    followers = {(task, parent) for task, parent in children}.difference(blocking.dependents(tx, numbers))
    rows = tx.for_tasks(
        "SELECT number, id FROM palm_tasks WHERE (state <> 'cancelled' OR started_at IS NOT NULL) "
        f"AND NOT {conditions.RUNS_AFTER_ANY_END} AND number {{numbers}}",
        {task for task, _ in followers},
    )
    names = {number: f"task {id!r}" for number, id in rows if not is_deleted(id)}
    return {parent: names[task] for task, parent in sorted(followers, reverse=True) if task in names}


def _compensated_by_deleted_tasks(tx: TaskTransaction, numbers: Collection[int]) -> dict[int, str]:
    rows = tx.for_tasks(
        f"SELECT task, (SELECT id FROM palm_tasks WHERE number = {conditions.COMPENSATED} - edge.parent) "
        f"FROM palm_task_parents AS edge WHERE parent < {conditions.COMPENSATED} AND task {{numbers}}",
        numbers,
    )
    return {step: "a task that has since been deleted" for step, id in rows if id is None or is_deleted(id)}
