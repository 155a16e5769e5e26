"""The SQL for the things that happen to a server's tasks at a certain time.

The column `due_at` is the time at which a delayed task becomes ready, or at which a finished task is deleted.
"""

from __future__ import annotations

from palm.tasks.schedules import enqueue_due_schedules, next_schedule_at
from palm.tasks.states import FINAL_STATES, IS_NOT_NEEDED
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, first_column

MAX_DELETED_TASKS = 500
"""The maximum number of tasks that one transaction deletes."""

FAILED_ROW_S = 300.0
"""How long the row of a failed task stays in the table whatever its `keep`, so that monitoring sees the failure."""

_OF_SERVER = "FROM palm_tasks WHERE namespace = ? AND server = ?"


def next_due(tx: TaskTransaction, server: str, since: float, declared: str) -> float:
    """Return the first time from `since` on at which a delayed task is due, or the next firing of a schedule if that is
    earlier. Returns infinity if there is neither. `declared` is the text of the dispatcher's `Declarations`.
    """
    rows = tx.execute(
        f"SELECT due_at {_OF_SERVER} AND state = 'scheduled' AND due_at >= ? ORDER BY due_at LIMIT 1",
        [tx.namespace, server, since],
    )
    return min([next_schedule_at(tx, server, declared), *(due_at for (due_at,) in rows)])


def start_due(tx: TaskTransaction, server: str, since: float, declared: str) -> float:
    """Fire the schedules that are due, and mark delayed tasks as ready. Returns the next call's `since`."""
    enqueue_due_schedules(tx, server, declared)
    rows = tx.execute(
        f"SELECT number, due_at {_OF_SERVER} AND state = 'scheduled' AND due_at >= ? AND due_at <= ? "
        f"ORDER BY due_at LIMIT {MAX_SWEEP_TASKS} {tx.skip_changing}",
        [tx.namespace, server, since, tx.now],
    )
    tx.update_waiting("state = 'ready'", first_column(rows))
    return rows[-1][1] if rows else since


def past_keep(tx: TaskTransaction, server: str, limit: int) -> list[int]:
    """List finished tasks whose retention period has passed."""
    numbers: list[int] = []
    for state in FINAL_STATES:
        rows = tx.execute(
            f"SELECT number {_OF_SERVER} AND state = '{state}' AND due_at <= ? AND is_watched = 0 AND holder IS NULL "
            f"AND finished_at <= ? AND {IS_NOT_NEEDED} ORDER BY due_at LIMIT ? {tx.skip_locked}",
            [tx.namespace, server, tx.now, tx.now - FAILED_ROW_S * (state == "failed"), limit - len(numbers)],
        )
        numbers += first_column(rows)
    return numbers


def delete_past_keep(tx: TaskTransaction, server: str) -> bool:
    """Delete a few of the tasks that `past_keep` lists. Returns True if there may be more."""
    numbers = past_keep(tx, server, MAX_DELETED_TASKS)
    tx.for_tasks("DELETE FROM palm_tasks WHERE number {numbers}", numbers)
    return len(numbers) == MAX_DELETED_TASKS


def oldest_snapshot(tx: TaskTransaction) -> str | None:
    """Return a value that stays the same for as long as one transaction keeps PostgreSQL from removing old rows."""
    if tx.dialect == "sqlite":
        return None
    [(oldest,)] = tx.execute(
        "SELECT CAST(backend_xmin AS TEXT) FROM pg_stat_activity WHERE datname = current_database() "
        "OR datname IS NULL ORDER BY age(backend_xmin) DESC NULLS LAST LIMIT 1"
    ) or [(None,)]
    return None if oldest is None else str(oldest)
