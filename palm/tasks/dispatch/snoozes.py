"""`Snoozes`, which queues each snoozed task behind the tasks that became ready while it slept.

A lane is claimed by row number, and a task keeps its row. If a snoozed task became ready as soon as it was due, it
would be first in its lane again, and enough such tasks would starve all later ones. It therefore stays `scheduled`
until its lane has no task left that was ready before it. Claims need not know about any of this, and earlier releases
simply make the task ready when it is due.
"""

from __future__ import annotations

from math import inf

from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.records import Lane
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, first_column

IS_SNOOZED = "COALESCE(not_before = due_at AND started_at IS NOT NULL, FALSE)"
"""The SQL condition that a `scheduled` task has snoozed. No other task has a `not_before` once it has started."""

BATCH_TASKS = 100
"""How many snoozed tasks of a lane one transaction looks at, unless a claim can take more."""

_DUE = (
    "FROM palm_tasks WHERE namespace = ? AND server = ? AND state = 'scheduled' AND due_at >= ? AND due_at <= ? "
    f"AND {IS_SNOOZED}"
)
_DUE_IN_LANE = f"{_DUE} AND queue = ? AND resume_stage = ? AND name = ?"


class Snoozes:
    """One dispatcher's record of its server's snoozed tasks that are due, but not ready yet."""

    def __init__(self, server: str, lanes: ReadyLanes) -> None:
        self._server = server
        self._lanes = lanes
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
            until = min(tx.now, self._lanes.oldest_wait(tx, lane, name))
            if first_due_at <= until:
                self._queue(tx, lane, name, until)

    def _queue(self, tx: TaskTransaction, lane: Lane, name: str, until: float) -> None:
        start = [tx.namespace, self._server, self._first_due_at.pop((lane, name))]
        line = [lane.key, lane.stage, name]
        claim_size = min(self._lanes.claim_size(lane), MAX_SWEEP_TASKS)
        rows = tx.execute(
            f"SELECT due_at, number {_DUE_IN_LANE} ORDER BY due_at LIMIT ?",
            [*start, until, *line, max(claim_size, BATCH_TASKS)],
        )
        numbers = _in_claim_order([number for _, number in sorted(rows)], claim_size)
        # Another dispatcher may have queued one meanwhile, and it may even have snoozed again.
        sql = "SELECT number FROM palm_tasks WHERE state || '' = 'scheduled' AND due_at <= ? AND number {numbers}"
        locked = first_column(tx.for_tasks(f"{sql} {tx.skip_changing}", numbers, until))
        tx.update_waiting("state = 'ready'", locked)
        left = tx.execute(f"SELECT due_at {_DUE_IN_LANE} ORDER BY due_at LIMIT 1", [*start, tx.now, *line])
        if left:
            self._first_due_at[lane, name] = left[0][0]


def _in_claim_order(numbers: list[int], claim_size: int) -> list[int]:
    """Return as many of the first tasks as a lane, which goes by row number, would still start in this order.

    The order within one claim does not matter, because its tasks start together.
    """
    highest = 0
    for index, number in enumerate(numbers):
        if number < highest and index >= claim_size:
            return numbers[:index]
        highest = max(highest, number)
    return numbers
