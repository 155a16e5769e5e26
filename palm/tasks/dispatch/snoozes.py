"""`Snoozes`, which lets snoozed tasks take turns with *fresh* ones, those that are not resuming from a snooze.

A lane is claimed by row number, and a task keeps its row. If a snoozed task became ready as soon as it was due, it
would be first in its lane again, and enough such tasks would starve all later ones. It therefore stays `scheduled`
until its lane has no task left that was ready before it, or until it gets a *turn*. Each fresh task that is claimed
gives one turn, so a backlog cannot starve the snoozed tasks either.
"""

from __future__ import annotations

from math import inf

from palm.tasks import blocking
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane
from palm.tasks.states import IS_SNOOZED
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, unindexed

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

    def find_due(self, tx: TaskTransaction, since: float) -> Queries[float]:
        """Take note of the tasks that became due from `since` on. Returns their last due time, or -inf."""
        rows = yield from query(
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
        """Make those of the tasks ready that have no earlier task ahead of them, or that get a turn."""
        names: dict[Lane, list[str]] = {}
        for lane, name in sorted(self._first_due_at, key=self._first_due_at.__getitem__):
            names.setdefault(lane, []).append(name)
        tx.run(together(*(self._queue_lane(tx, lane, names[lane]) for lane in names)))

    def _queue_lane(self, tx: TaskTransaction, lane: Lane, names: list[str]) -> Queries[None]:
        for name in names:
            until = min(tx.now, (yield from self._lanes.oldest_wait(tx, lane, name)))
            if self._first_due_at[lane, name] <= until:
                yield from self._queue(tx, lane, name, until, max(self._lanes.claim_size(lane), BATCH_TASKS))
            elif turns := self._lanes.snooze_turns(tx, lane, name):
                yield from self._queue(tx, lane, name, tx.now, turns)

    def _queue(self, tx: TaskTransaction, lane: Lane, name: str, until: float, limit: int) -> Queries[None]:
        start = [tx.namespace, self._server, self._first_due_at.pop((lane, name))]
        line = [lane.key, lane.stage, name]
        rows = yield from query(
            f"SELECT due_at, number {_DUE_IN_LANE} ORDER BY due_at LIMIT ?",
            [*start, until, *line, min(limit, MAX_SWEEP_TASKS)],
        )
        numbers = _in_claim_order([number for _, number in sorted(rows)], self._lanes.claim_size(lane))
        # Another dispatcher may have queued one meanwhile, and it may even have snoozed again.
        is_due = unindexed("state = 'scheduled' AND due_at <= ?")
        sql = f"SELECT number, is_blocked FROM palm_tasks WHERE {is_due} AND number {{numbers}}"
        locked = yield from tx.query_tasks(f"{sql} {tx.skip_changing}", numbers, until)
        self._lanes.use_snooze_turns(lane, len(locked))
        _, left = yield from together(
            blocking.wake(tx, self._server, locked),
            query(f"SELECT due_at {_DUE_IN_LANE} ORDER BY due_at LIMIT 1", [*start, tx.now, *line]),
        )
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
