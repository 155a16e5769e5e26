"""`Expiry`, which deletes the rows of finished tasks whose retention period has passed.

Such a task already counts as deleted, so its row is in no hurry. Any number of them may be kept by other tasks, such as
the steps of a long saga. Each search therefore examines only a *window* of rows, and the next one continues after it.
"""

from __future__ import annotations

from palm.ports.journal import Statement
from palm.tasks.queries import Queries
from palm.tasks.states import FINAL_STATES, any_child, is_not_needed
from palm.tasks.transaction import TaskTransaction

MAX_DELETED_TASKS = 500
"""The maximum number of tasks that one transaction deletes."""

WINDOW_TASKS = 1_000
"""How many tasks of each state a search examines, apart from those that expire at the same time as the last."""

FAILED_ROW_S = 300.0
"""How long the row of a failed task stays in the table whatever its `keep`, so that monitoring sees the failure."""

_START = -1.0
"""A time before any `due_at`, which is 0 for a task that was deleted by hand."""

_IS_NOT_NEEDED = is_not_needed(
    f"enqueuer.due_at > ? OR {any_child('enqueuer.number')} IS NOT NULL "
    f"OR {any_child('-enqueuer.number', 'edge.task <> enqueuer.number')} IS NOT NULL"
)
"""Also frees the steps of a failed task that is past its own `keep`, unless another task may be keeping that one."""


class Expiry:
    """A dispatcher's position among the expired tasks of its server."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._after = dict.fromkeys(FINAL_STATES, _START)
        """For each state, the `due_at` after which the window begins."""

    def search(self, tx: TaskTransaction) -> Queries[bool]:
        """Return whether there is a task to delete. The query has no rows if there is none in any window."""
        return bool((yield from self._find(tx, 1)))

    def delete(self, tx: TaskTransaction) -> bool:
        """Delete a few tasks. Returns True if there may be more."""
        numbers = tx.run(self._find(tx, MAX_DELETED_TASKS, tx.skip_locked))
        tx.defer_for_tasks("DELETE FROM palm_tasks WHERE number {numbers}", numbers)
        has_next_window = any(after != _START for after in self._after.values())
        return len(numbers) == MAX_DELETED_TASKS or (bool(numbers) and has_next_window)

    def _find(self, tx: TaskTransaction, limit: int, lock: str = "") -> Queries[list[int]]:
        """List tasks to delete. Unless they reach the limit, move on to the next windows, or back to the first."""
        found = yield [self._statement(tx, state, limit, lock) for state in FINAL_STATES]
        numbers = [number for rows in found for number, _ in rows if number is not None]
        if len(numbers) < limit:
            for state, rows in zip(FINAL_STATES, found, strict=True):
                self._after[state] = next((end for number, end in rows if number is None), _START)
        return numbers[:limit]

    def _statement(self, tx: TaskTransaction, state: str, limit: int, lock: str) -> Statement:
        """Return the query for the window's tasks to delete. If the window is full, one more row has its end."""
        in_range = f"FROM palm_tasks WHERE namespace = ? AND server = ? AND state = '{state}' AND due_at > ?"
        sql = (
            f"WITH last AS (SELECT due_at {in_range} AND due_at <= ? ORDER BY due_at LIMIT 1 OFFSET {WINDOW_TASKS}) "
            f"SELECT number, NULL AS due_at FROM (SELECT number {in_range} "
            "AND due_at <= COALESCE((SELECT due_at FROM last), ?) AND is_watched = 0 AND holder IS NULL "
            f"AND finished_at <= ? AND {_IS_NOT_NEEDED} ORDER BY due_at LIMIT ? {lock}) AS unneeded "
            "UNION ALL SELECT NULL, due_at FROM last"
        )
        window = [tx.namespace, self._server, self._after[state], tx.now]
        return sql, [*window, *window, tx.now - FAILED_ROW_S * (state == "failed"), tx.now, limit]
