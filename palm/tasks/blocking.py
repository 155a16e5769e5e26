"""The SQL behind `after=`, `key=` and `expires=`: it unblocks tasks in turn, and fails those that cannot run.

A task with `after=` or `key=` is inserted with `is_blocked = 1`, as a delayed task without a due time. A task that
others wait for has `is_watched = 1` until `advance` has seen its outcome. Both flags are stored, so it does not matter
which process or release ends a task, or whether that process crashes next. A caller that changes tasks must hold
`TaskTransaction.lock_namespace`.
"""

from __future__ import annotations

from typing import Collection

from palm.errors import DeadlineExpired, DependencyFailed, PalmError
from palm.tasks.notices import CHECK
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, first_column

CAN_EXPIRE = "start_by IS NOT NULL AND crashes = 0 AND state IN ('scheduled', 'ready')"
"""The condition of the index `palm_tasks_by_deadline`. A task whose process crashed counts as started."""

_DEPENDENCIES = "palm_task_dependencies"
_FAILED_WITH_PARENT = f"""state = 'failed' AND error LIKE '{{{{"error": "{DependencyFailed.__name__}"%'"""


def unchecked(tx: TaskTransaction, first: int) -> list[int]:
    """List the tasks from row number `first` on that `advance` has yet to see."""
    sql = (
        "SELECT number FROM palm_tasks WHERE namespace = ? AND number >= ? AND (needs_check = 1 OR "
        f"(is_watched = 1 AND finished_at IS NOT NULL)) ORDER BY number LIMIT {MAX_SWEEP_TASKS}"
    )
    return first_column(tx.execute(sql, [tx.namespace, first]))


def advance(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Act on the current state of these tasks, which have just been added, replayed or finished."""
    candidates: set[int] = set()
    while numbers:
        candidates.update(numbers)
        _link(tx, numbers)
        # A finished task gives up its key, and is blocked again so that a replay has to wait for its turn.
        rows = tx.for_tasks(
            "UPDATE palm_tasks SET needs_check = 0, after_ids = NULL, "
            "is_blocked = CASE WHEN finished_at IS NOT NULL AND key IS NOT NULL THEN 1 ELSE is_blocked END, "
            "is_watched = CASE WHEN key_holder IS NOT NULL THEN 1 WHEN finished_at IS NOT NULL THEN 0 "
            "WHEN key IS NOT NULL THEN 1 ELSE is_watched END "
            "WHERE number {numbers} RETURNING number, state, finished_at",
            numbers,
        )
        done = [number for number, state, _ in rows if state == "done"]
        failed = [number for number, state, at in rows if at is not None and state != "done"]
        waiting = [number for number, _, at in rows if at is None]
        sql = f"DELETE FROM {_DEPENDENCIES} WHERE parent {{numbers}} RETURNING task"
        candidates.update(first_column(tx.for_tasks(sql, done)))
        finished_parents = _watch_parents(tx, waiting)
        errors = _dependency_errors(tx, "parent", failed) | _dependency_errors(tx, "task", waiting)
        tx.fail(errors)
        numbers = {*errors, *finished_parents}
    _unblock(tx, candidates)


def _watch_parents(tx: TaskTransaction, numbers: Collection[int]) -> list[int]:
    """Mark the parents of these tasks as watched, and return those that have already finished.

    Waiting for a parent that a dispatcher has locked could deadlock, so its dependents are checked again later instead.
    """
    unwatched = f"is_watched = 0 AND number IN (SELECT parent FROM {_DEPENDENCIES} WHERE task {{numbers}})"
    wanted = first_column(tx.for_tasks(f"SELECT number FROM palm_tasks WHERE {unwatched}", numbers))
    locked = first_column(
        tx.for_tasks(f"SELECT number FROM palm_tasks WHERE number {{numbers}} {tx.skip_locked}", wanted)
    )
    rows = tx.for_tasks(
        "UPDATE palm_tasks SET is_watched = 1 WHERE number {numbers} RETURNING number, finished_at", locked
    )
    if len(locked) < len(wanted):
        sql = "UPDATE palm_tasks SET needs_check = 1 WHERE number {numbers} RETURNING server"
        for server in sorted({server for (server,) in tx.for_tasks(sql, numbers)}):
            tx.notify(server, f"{CHECK} {min(numbers)}")
    return [number for number, finished_at in rows if finished_at is not None]


def _link(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Store a dependency for each id in `after_ids` whose task is not done. A missing task gets the row number 0."""
    each = "json_each" if tx.dialect == "sqlite" else "json_array_elements_text"
    ids = "task.after_ids" if tx.dialect == "sqlite" else "CAST(task.after_ids AS JSON)"
    tx.for_tasks(
        f"INSERT INTO {_DEPENDENCIES} (task, parent_id, parent) SELECT * FROM (SELECT task.number, listed.value, "
        "COALESCE((SELECT CASE WHEN state = 'done' THEN -1 WHEN number < task.number THEN number END FROM palm_tasks "
        f"WHERE namespace = task.namespace AND id = listed.value), 0) AS parent FROM palm_tasks AS task, {each}({ids}) "
        "AS listed WHERE task.number {numbers}) AS found WHERE parent >= 0",
        numbers,
    )


def missing_parent(tx: TaskTransaction, numbers: Collection[int]) -> str | None:
    """Return an id in the `after=` of these tasks that did not exist when they were first checked."""
    rows = tx.for_tasks(f"SELECT parent_id FROM {_DEPENDENCIES} WHERE parent = 0 AND task {{numbers}} LIMIT 1", numbers)
    return rows[0][0] if rows else None


def _dependency_errors(tx: TaskTransaction, column: str, numbers: Collection[int]) -> dict[int, PalmError]:
    """Return an error for each unfinished task with a failed or missing parent, among the dependencies whose `column`
    is in `numbers`.
    """
    errors: dict[int, PalmError] = {}
    rows = tx.for_tasks(
        "SELECT edge.parent, parent_id, task.number, task.id, CASE WHEN parent.id = parent_id THEN parent.state END "
        f"FROM {_DEPENDENCIES} AS edge JOIN palm_tasks AS task ON task.number = edge.task "
        "LEFT JOIN palm_tasks AS parent ON parent.number = edge.parent WHERE task.finished_at IS NULL AND "
        f"COALESCE(parent.state, 'failed') IN ('failed', 'cancelled') AND edge.{column} {{numbers}}",
        numbers,
    )
    for _, parent_id, number, id, state in sorted(rows, reverse=True):  # the oldest parent is named
        cause = {"failed": "failed", "cancelled": "was cancelled"}.get(state, "does not exist")
        error = errors[number] = DependencyFailed(f"task {id!r} did not run, because task {parent_id!r} {cause}")
        error.task_id = parent_id
    return errors


def _unblock(tx: TaskTransaction, candidates: Collection[int]) -> None:
    """Unblock those candidates that have no dependencies left. A candidate with a key stands for the task that has the
    key now, or else the oldest task with that key, unless a function is still running for the key.
    """
    same_key = "FROM palm_tasks WHERE namespace = task.namespace AND key = task.key"
    rows = tx.for_tasks(
        f"SELECT CASE WHEN key IS NULL THEN number WHEN NOT EXISTS (SELECT 1 {same_key} AND key_holder IS NOT NULL) "
        f"THEN (SELECT number {same_key} AND finished_at IS NULL ORDER BY is_blocked, number LIMIT 1) END "
        "FROM palm_tasks AS task WHERE number {numbers}",
        candidates,
    )
    tx.update_waiting(
        "is_blocked = 0, state = CASE WHEN not_before > ? THEN 'scheduled' ELSE 'ready' END, "
        "due_at = CASE WHEN not_before > ? THEN not_before ELSE ? END",
        {number for (number,) in rows if number is not None},
        *[tx.now] * 3,
        where="is_blocked = 1 AND finished_at IS NULL AND after_ids IS NULL "
        f"AND (SELECT MIN(parent_id) FROM {_DEPENDENCIES} WHERE task = palm_tasks.number) IS NULL",
    )


def replay(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Queue these failed tasks again, along with the tasks that failed because of them."""
    tx.for_tasks("UPDATE palm_tasks SET start_by = NULL, not_before = NULL WHERE number {numbers}", numbers)
    is_free = "key IS NULL AND is_blocked = 0"
    replayed: list[int] = []
    while numbers:
        replayed += tx.update_waiting(
            f"state = CASE WHEN {is_free} THEN 'ready' ELSE 'scheduled' END, "
            f"due_at = CASE WHEN {is_free} THEN CAST(? AS DOUBLE PRECISION) END, "
            f"is_blocked = CASE WHEN {is_free} THEN 0 ELSE 1 END, crashes = 0, error = NULL, finished_at = NULL, "
            "failed_tries = 0, resume_stage = 0, resume_payload = NULL",
            numbers,
            tx.now,
            where="state IN ('failed', 'cancelled')",
        )
        sql = (
            f"SELECT number FROM palm_tasks WHERE {_FAILED_WITH_PARENT} AND due_at > ? "
            f"AND number IN (SELECT task FROM {_DEPENDENCIES} WHERE parent {{numbers}})"
        )
        numbers = first_column(tx.for_tasks(sql, numbers, tx.now))
    sql = "SELECT number FROM palm_tasks WHERE is_blocked = 1 AND number {numbers}"
    advance(tx, first_column(tx.for_tasks(sql, replayed)))


def expire(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Fail those of the tasks that have not started in time."""
    sql = f"SELECT number, id FROM palm_tasks WHERE {CAN_EXPIRE} AND start_by <= ? AND number {{numbers}}"
    errors = {number: expired_error(id) for number, id in tx.for_tasks(f"{sql} {tx.skip_locked}", numbers, tx.now)}
    tx.fail(errors)
    advance(tx, errors)


def expired_error(id: str) -> DeadlineExpired:
    return DeadlineExpired(f"task {id!r} expired before it could start")
