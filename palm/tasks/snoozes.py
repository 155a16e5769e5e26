"""`Snoozes`, which queues each snoozed task behind the tasks that became ready while it slept.

A lane is claimed by row number, and a task keeps its row. If a snoozed task became ready as soon as it was due, it
would be first in its lane again, and enough such tasks would starve all later ones. It therefore stays `scheduled`
until its lane has no task left that was ready before it. Claims need not know about any of this, and earlier releases
simply make the task ready when it is due.
"""

from __future__ import annotations

from math import inf
from typing import Callable

from palm.tasks.records import Lane
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, first_column

IS_SNOOZED = "COALESCE(not_before = due_at AND started_at IS NOT NULL, FALSE)"
"""The SQL condition that a `scheduled` task has snoozed. No other task has a `not_before` once it has started."""

MAX_COMPARED_TASKS = 100
"""How many of a lane's first ready tasks a snoozed one is compared with, so that a backlog does not add to the cost."""

_DUE = (
    "FROM palm_tasks WHERE namespace = ? AND server = ? AND state = 'scheduled' AND due_at >= ? AND due_at <= ? "
    f"AND {IS_SNOOZED}"
)
_DUE_IN_LANE = f"{_DUE} AND queue = ? AND resume_stage = ? AND name = ?"

OldestWait = Callable[[TaskTransaction, Lane, str], float]
"""Returns the earliest time at which a task became ready that a snoozed task of this lane and name must wait for."""


class Snoozes:
    """One dispatcher's record of its server's snoozed tasks that are due, but not ready yet."""

    def __init__(self, server: str, oldest_wait: OldestWait) -> None:
        self._server = server
        self._oldest_wait = oldest_wait
        self._first_due_at: dict[tuple[Lane, str], float] = {}
        """The earliest due time of those tasks, for each lane and Django name that has any."""

    @property
    def are_waiting(self) -> bool:
        return bool(self._first_due_at)

    def find_due(self, tx: TaskTransaction, since: float) -> float:
        """Take note of the tasks that became due from `since` on. Returns their last due time, or -inf."""
        rows = tx.execute(
            f"SELECT queue, resume_stage, name, MIN(due_at), MAX(due_at) {_DUE} GROUP BY queue, resume_stage, name",
            [tx.namespace, self._server, since, tx.now],
        )
        latest = -inf
        for queue, stage, name, first, last in sorted(rows):
            line = Lane(queue, stage), name
            self._first_due_at[line] = min(first, self._first_due_at.get(line, inf))
            latest = max(latest, last)
        return latest

    def queue_in_turn(self, tx: TaskTransaction) -> None:
        """Make those of the tasks ready that no longer have an earlier task ahead of them."""
        for (lane, name), first_due_at in list(self._first_due_at.items()):
            until = min(tx.now, self._oldest_wait(tx, lane, name))
            if first_due_at <= until:
                self._queue(tx, lane, name, until)

    def _queue(self, tx: TaskTransaction, lane: Lane, name: str, until: float) -> None:
        start = [tx.namespace, self._server, self._first_due_at.pop((lane, name))]
        line = [lane.key, lane.stage, name]
        rows = tx.execute(
            f"SELECT number {_DUE_IN_LANE} ORDER BY due_at LIMIT {MAX_SWEEP_TASKS} {tx.skip_changing}",
            [*start, until, *line],
        )
        tx.update_waiting("state = 'ready'", first_column(rows))
        left = tx.execute(f"SELECT due_at {_DUE_IN_LANE} ORDER BY due_at LIMIT 1", [*start, tx.now, *line])
        if left:
            self._first_due_at[lane, name] = left[0][0]


def earliest_ready_at(tx: TaskTransaction, ordered_tasks: str, values: list[object]) -> float:
    """Return the earliest time at which one of the first tasks became ready, or infinity if there are none.

    `ordered_tasks` is a query from `FROM` to `ORDER BY`, and `values` are its parameters.
    """
    # The `at` of a task may lie before its enqueueing.
    ready_at = "CASE WHEN due_at > enqueued_at THEN due_at ELSE enqueued_at END AS ready_at"
    first_tasks = f"SELECT {ready_at} {ordered_tasks} LIMIT {MAX_COMPARED_TASKS}"
    [(earliest,)] = tx.execute(f"SELECT MIN(ready_at) FROM ({first_tasks}) AS first_tasks", values)
    return inf if earliest is None else float(earliest)
