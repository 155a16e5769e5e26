"""The SQL behind `after=`, `key=` and `expires=`: it unblocks tasks in turn, and fails those that cannot run.

A task with `after=` or `key=` is inserted with `is_blocked = 1`, as a delayed task without a due time. A task that
others wait for has `is_watched = 1` until `advance` has seen its outcome, and a task that `advance` has to look at
again has `needs_check = 1`. These flags are stored, so it does not matter which process ends a task, or
whether that process crashes next.

A task occupies one of its key's slots from when it is unblocked until it has finished and its function has returned.
The key has as many slots as the lowest `limit` among the occupants and the task whose turn it is. To keep their order,
tasks are unblocked only once every occupant has been claimed, and several at once only if they share a lane. Neither
rule protects a task with `ordered=False`, which later ones may overtake.

A task with `ordered=False` is *parked* during a backoff, a snooze or a delay. It then has `is_blocked = -1` and a due
time, and is neither an occupant nor next in turn. When it would become ready, the trigger `palm_requeue_parked` blocks
it instead, so that it queues for a slot again by its row number.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import Callable, Collection, NamedTuple, Sequence

from palm.core.route import Route
from palm.errors import DeadlineExpired, DependencyFailed
from palm.ports.journal import Row
from palm.tasks.conditions import IS_UNDECIDED, PARENT_NUMBER, decide
from palm.tasks.notices import CHECK
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import parse_queue
from palm.tasks.states import IS_PAST_KEEP, any_child
from palm.tasks.transaction import (
    FAIL,
    GO_HOME,
    LISTED_NUMBER,
    MAX_SWEEP_TASKS,
    WAITING,
    TaskTransaction,
    first_column,
    listed_ids,
    unindexed,
)

CAN_EXPIRE = "start_by IS NOT NULL AND crashes = 0 AND state IN ('scheduled', 'ready')"
"""The condition of the index `palm_tasks_by_deadline`. A task whose process crashed counts as started."""

PARK_IF_UNORDERED = (
    "is_blocked = CASE WHEN is_unordered = 1 THEN -1 ELSE is_blocked END, "
    "needs_check = CASE WHEN is_unordered = 1 THEN 1 ELSE needs_check END"
)
"""The SQL assignments for a task that gets a due time. Settling it then passes on its slot."""

_MAY_NEED_PARKING = "is_unordered = 1 AND is_blocked >= 0 AND not_before IS NOT NULL AND finished_at IS NULL"
"""A delayed task is inserted as parked, unless it must wait for its parents first."""

_EDGES = "palm_task_dependencies"
_HAS_FAILED = (
    "COALESCE((SELECT state FROM palm_tasks AS parent WHERE parent.number = edge.parent), 'failed') "
    "IN ('failed', 'cancelled')"
)
HAS_FAILED_PARENT = (
    f"((SELECT 1 FROM {_EDGES} AS edge WHERE edge.task = palm_tasks.number AND {_HAS_FAILED} LIMIT 1) IS NOT NULL)"
)
"""The SQL condition that a task would fail at once if it were replayed. A missing parent counts as failed."""

_LOCKED = "SELECT number FROM palm_tasks WHERE needs_check = 2 AND number {numbers}"
"""The tasks that `advance` has locked. No other transaction ever sees the value 2."""

SAME_KEY = "FROM palm_tasks WHERE namespace = task.namespace AND key = task.key"
_AFFECTED = (
    "SELECT number FROM palm_tasks WHERE number {numbers} "
    "UNION ALL SELECT task FROM (SELECT task FROM palm_task_parents WHERE parent {numbers} ORDER BY parent) AS children"
)
"""Some tasks, and those that have them in their `after=`."""

MAX_NEWEST_TASKS = 200

MAX_PASSED_KEYS = 100
"""Keeps `pass_keys` and the commit within one write of 8 kB, so that a process cannot freeze between them."""

MAX_UNBLOCKED_TASKS = 32
"""How many of a key's unblocked tasks may have yet to start. This bounds those that other keys' tasks queue behind."""


def _affected_without_key(tx: TaskTransaction) -> str:
    return f"SELECT number FROM palm_tasks WHERE key IS NULL AND number {tx.is_among(_AFFECTED)}"


def _affected_keys(tx: TaskTransaction) -> str:
    # The concatenation keeps PostgreSQL from walking an index by namespace to save a sort.
    keys = f"SELECT namespace || '' AS namespace, key FROM palm_tasks WHERE number {tx.is_among(_AFFECTED)}"
    return f"SELECT DISTINCT namespace, key FROM ({keys}) AS keyed"


def _has_no_parents(table: str) -> str:
    """Return the SQL condition that a task waits for none of the tasks in its `after=`."""
    has_no_edges = f"(SELECT MIN(parent_id) FROM {_EDGES} WHERE task = {table}.number) IS NULL"
    return f"{table}.after_ids IS NULL AND {table}.run_when IS NULL AND {has_no_edges}"


def next_blocked(number: str, where: str = "TRUE") -> str:
    """Return the query for the oldest blocked task with the key of `task` whose row number is above `number`."""
    # With `is_blocked = 1`, PostgreSQL may walk the primary key, past the tasks of all other keys.
    is_later = f"(is_blocked, number) > (1, {number}) AND {where}"
    return f"SELECT number {SAME_KEY} AND finished_at IS NULL AND {is_later} ORDER BY is_blocked, number LIMIT 1"


_ROOM_IN_QUEUE = f"{MAX_UNBLOCKED_TASKS} - SUM(is_new)"

SPARE_SLOTS = (
    f"SELECT CASE WHEN MIN(slots) - COUNT(*) < {_ROOM_IN_QUEUE} THEN MIN(slots) - COUNT(*) ELSE {_ROOM_IN_QUEUE} END "
    "FROM (SELECT CASE WHEN task.key_holder IS NULL THEN COALESCE(task.key_limit, 1) ELSE 0 END AS slots, 1 AS is_new "
    "UNION ALL SELECT CASE WHEN started_at IS NULL AND is_unordered = 0 THEN 0 ELSE COALESCE(key_limit, 1) END, "
    "CASE WHEN started_at IS NULL THEN 1 ELSE 0 END "
    f"{SAME_KEY} AND finished_at IS NULL AND is_blocked = 0 "
    f"UNION ALL SELECT COALESCE(key_limit, 1), 0 {SAME_KEY} AND key_holder IS NOT NULL "
    "AND (finished_at IS NOT NULL OR is_blocked = 1)) AS occupants"
)
"""How many more of its key's tasks may be unblocked with `task`, or a negative number if it must wait. The parts are
that task, whose own earlier run must have returned, the unblocked tasks, and the functions of tasks that have ended.
"""

_FOLLOWER = (
    f"SELECT (SELECT next.number FROM palm_tasks AS next WHERE next.number = ({next_blocked('task.number')}) "
    "AND next.key_limit >= task.key_limit AND next.key_holder IS NULL "
    "AND ((task.is_unordered = 1 AND turn.follows_ordered = 0) OR ("
    "next.queue = task.queue AND next.name = task.name AND task.unique_key IS NULL "
    "AND COALESCE(next.not_before, 0) >= COALESCE(task.not_before, 0)))) "
    "FROM palm_tasks AS task WHERE task.number = turn.number AND task.key_limit IS NOT NULL "
    f"AND {_has_no_parents('task')}"
)
"""The next task with the key of `turn`, if it can overtake no ordered task that is unblocked together with it.
A claim can skip a Django task because of its name, and a unique task because a transaction holds it.
"""

_HAS_ONLY_KEY = (
    f"key || '' IS NOT NULL AND {_has_no_parents('task')} "
    f"AND {any_child('task.number', table=_EDGES)} IS NULL AND {any_child('task.number')} IS NULL"
)
"""`task` has a key, but neither parents nor dependents. The concatenation rules out the indexes by key."""

_CHECKED = (
    "is_blocked = CASE WHEN finished_at IS NOT NULL AND key IS NOT NULL THEN 1 ELSE is_blocked END, "
    "is_watched = CASE WHEN key_holder IS NOT NULL THEN 1 WHEN finished_at IS NOT NULL THEN 0 "
    "WHEN key IS NOT NULL THEN 1 ELSE is_watched END"
)
"""A finished task gives up its key, and is blocked again so that a replay has to wait for its turn."""


class PassedKeys(NamedTuple):
    """The result of `pass_keys`: the tasks that need no more settling, and the `WAITING` of those it has unblocked."""

    settled: set[int]
    unblocked: list[Row]


def unchecked(tx: TaskTransaction, first: int, *, newest: bool = False) -> Queries[dict[int, bool]]:
    """List the oldest tasks from row number `first` on that `advance` has yet to see, or else a few of the newest.
    The values say whether each has a key.
    """
    order = f"DESC LIMIT {MAX_NEWEST_TASKS}" if newest else f"LIMIT {MAX_SWEEP_TASKS}"
    sql = (
        "SELECT number, key IS NOT NULL AS has_key FROM palm_tasks WHERE namespace = ? AND number >= ? "
        f"AND (needs_check = 1 OR (is_watched = 1 AND finished_at IS NOT NULL)) ORDER BY number {order}"
    )
    return {number: bool(has_key) for number, has_key in (yield from query(sql, [tx.namespace, first]))}


def pass_keys(tx: TaskTransaction, numbers: Collection[int]) -> Queries[PassedKeys]:
    """Do the work of `settle` for up to `MAX_PASSED_KEYS` tasks, but skip those that have parents or dependents.

    PostgreSQL takes several times as long to plan the statements of `advance` as to run them, whereas these two can
    `reuse_plans`. They take the namespace's lock, so run them with `commits`. The caller announces the unblocked tasks.
    """
    to_check = f"SELECT number FROM palm_tasks AS task WHERE {_HAS_ONLY_KEY} AND number {{numbers}} {tx.skip_changing}"
    check = f"UPDATE palm_tasks SET needs_check = 0, {_CHECKED} WHERE number {tx.is_among(to_check)}"
    # A task that was replayed while it ran releases its key only after these statements.
    is_settled = f"(finished_at IS NULL OR is_watched = 0) AND key_holder IS NULL AND NOT ({_MAY_NEED_PARKING})"
    unblock = _unblock_sql(tx, _oldest_blocked("SELECT namespace, key FROM palm_tasks WHERE number {numbers}"))
    *_, checked, unblocked = yield [
        *tx.locking_namespace(),
        tx.with_numbers(f"{check} RETURNING number, {is_settled}", numbers),
        tx.with_numbers(f"{unblock} RETURNING {WAITING}", numbers, *[tx.now] * 3),
    ]
    return PassedKeys({number for number, is_settled in checked if is_settled}, unblocked)


def yield_turns(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Pass on the slots of up to `MAX_PASSED_KEYS` tasks that were just parked for a snooze. This commits.

    A snooze has no limit, so by row number the oldest tasks of a key could take turns forever. Each slot therefore goes
    to the oldest task that has never started, or else to the next after the one that has snoozed.
    """
    columns = "namespace || '' AS namespace, key, MAX(number) AS number"
    snoozed = f"SELECT {columns} FROM palm_tasks WHERE number {{numbers}} GROUP BY 1, 2"
    fresh, following = next_blocked("0", "started_at IS NULL"), next_blocked("task.number")
    unblock = _unblock_sql(tx, f"SELECT COALESCE(({fresh}), ({following})) FROM ({snoozed}) AS task")

    def run() -> Queries[list[Row]]:
        statement = tx.with_numbers(f"{unblock} RETURNING {WAITING}", numbers, *[tx.now] * 3)
        return (yield [*tx.locking_namespace(), statement])[-1]

    tx.reuse_plans()
    tx.notify_waiting(tx.run(run(), commits=True))


def wake(tx: TaskTransaction, server: str, due: Sequence[Row]) -> Queries[None]:
    """Make locked tasks ready, or blocked if they are parked. Each row begins with `number, is_blocked`."""
    if parked := [number for number, is_blocked, *_ in due if is_blocked < 0]:
        tx.notify(server, f"{CHECK} {min(parked)}")
    yield from tx.change_waiting("state = 'ready'", first_column(due))


def _oldest_blocked(keys: str) -> str:
    return f"SELECT ({next_blocked('0')}) FROM ({keys}) AS task"


def _unblock_sql(tx: TaskTransaction, heads: str, others: str = "") -> str:
    """Return the statement that unblocks as many tasks of each key as it has slots for, and any `others`.

    Both arguments are queries for row numbers, and `heads` has the task of each key whose turn it is. The first three
    parameters are the current time. The cost does not depend on how many tasks wait for a key.
    """
    is_unordered = "(SELECT is_unordered FROM palm_tasks WHERE number = turn.number) = 1"
    in_turn = (
        "WITH RECURSIVE turn (number, spare_slots, follows_ordered) AS ("
        f"SELECT task.number, ({SPARE_SLOTS}), 0 FROM palm_tasks AS task WHERE task.number {tx.is_among(heads)} "
        f"UNION ALL SELECT ({_FOLLOWER}), spare_slots - 1, CASE WHEN {is_unordered} THEN follows_ordered ELSE 1 END "
        "FROM turn WHERE number IS NOT NULL AND spare_slots > 0) "
        "SELECT number FROM turn WHERE spare_slots >= 0"
    )
    if others:
        in_turn += f" UNION ALL {others}"
    return (
        "UPDATE palm_tasks SET is_blocked = 0, state = CASE WHEN not_before > ? THEN 'scheduled' ELSE 'ready' END, "
        "due_at = CASE WHEN not_before > ? THEN not_before ELSE ? END WHERE is_blocked = 1 AND finished_at IS NULL "
        f"AND {_has_no_parents('palm_tasks')} AND number {tx.is_among(in_turn)}"
    )


def settle(
    transaction: Callable[[], AbstractContextManager[TaskTransaction]],
    numbers: Collection[int],
    with_keys: Collection[int] = (),
) -> set[int]:
    """Act on the state of these tasks, which have been added, replayed or finished. Returns those to settle next.

    `with_keys` lists any of them that are known to have a key, which only saves time.
    """
    if 0 < len(with_keys) <= MAX_PASSED_KEYS:
        with transaction() as tx:
            tx.reuse_plans()
            passed = tx.run(pass_keys(tx, with_keys), commits=True)
            tx.notify_waiting(passed.unblocked)
        numbers = set(numbers) - passed.settled
    if not numbers:
        return set()
    with transaction() as tx:
        advance(tx, numbers)
    with transaction() as tx:
        return _follow_up(tx, numbers)


def advance(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Record the dependencies of these tasks, and unblock the tasks that need not wait any longer.

    The statements are deferred, so this must be the last thing that the transaction does. They skip the tasks that
    others have locked, whose flags stay set.
    """
    run = partial(tx.defer_for_tasks, numbers=numbers)
    parent = "FROM palm_tasks AS parent WHERE parent.number = edge.parent"
    listed = listed_ids(tx.dialect, "task.after_ids")
    for lock in tx.locking_namespace():
        tx.raw.defer(*lock)
    to_lock = f"SELECT number FROM palm_tasks WHERE number {{numbers}} {tx.skip_changing}"
    run(f"UPDATE palm_tasks SET needs_check = 2 WHERE number {tx.is_among(to_lock)}")
    is_locked = tx.is_among(_LOCKED)
    # A missing parent gets the row number 0.
    run(
        f"INSERT INTO {_EDGES} (task, parent_id, parent) SELECT task.number, listed.value, "
        f"COALESCE({PARENT_NUMBER}, 0) FROM palm_tasks AS task, {listed} WHERE task.number {is_locked}"
    )
    parents = f"SELECT parent FROM {_EDGES} WHERE task {is_locked}"
    unwatched = (
        f"SELECT number FROM palm_tasks WHERE is_watched = 0 AND finished_at IS NULL AND number {tx.is_among(parents)}"
    )
    run(f"UPDATE palm_tasks SET is_watched = 1 WHERE number {tx.is_among(f'{unwatched} {tx.skip_changing}')}")
    # `palm_task_dependencies` has only the unmet dependencies, so another table keeps all parents.
    run(
        f"INSERT INTO palm_task_parents (task, parent) SELECT task, parent FROM {_EDGES} WHERE task {is_locked} "
        f"UNION SELECT task, parent FROM {_EDGES} WHERE parent {is_locked} ON CONFLICT DO NOTHING"
    )
    done = f"{_LOCKED} AND state || '' = 'done'"
    run(f"DELETE FROM {_EDGES} WHERE parent {tx.is_among(done)}")
    run(f"DELETE FROM {_EDGES} AS edge WHERE task {is_locked} AND (SELECT state {parent}) = 'done'")
    waiting = f"SELECT task FROM {_EDGES} WHERE parent {tx.is_among(f'{_LOCKED} AND finished_at IS NOT NULL')}"
    run(
        "UPDATE palm_tasks SET needs_check = 1 WHERE needs_check = 0 AND finished_at IS NULL "
        f"AND number {tx.is_among(waiting)}"
    )
    run(
        "UPDATE palm_tasks SET after_ids = NULL, needs_check = CASE WHEN finished_at IS NULL AND (SELECT 1 "
        f"FROM {_EDGES} AS edge WHERE task = palm_tasks.number AND NOT COALESCE((SELECT is_watched = 1 "
        f"AND finished_at IS NULL {parent}), FALSE) LIMIT 1) = 1 THEN 1 ELSE 0 END, {_CHECKED} "
        "WHERE needs_check = 2 AND number {numbers}"
    )
    unblock = _unblock_sql(tx, _oldest_blocked(_affected_keys(tx)), _affected_without_key(tx))
    tx.defer_for_tasks(unblock, numbers, *[tx.now] * 3)


def _follow_up(tx: TaskTransaction, numbers: Collection[int]) -> set[int]:
    """Announce the tasks that `advance` has unblocked, and fail those that have a failed or missing parent. Returns the
    affected tasks that still need a check.
    """
    tx.plan_afresh()
    find_unblocked = tx.query_tasks(_unblocked_query(tx), numbers, tx.namespace)
    find_affected = tx.query_tasks(
        f"SELECT number, server, needs_check, {IS_UNDECIDED}, {_MAY_NEED_PARKING} FROM palm_tasks "
        f"WHERE (needs_check = 1 OR run_when IS NOT NULL OR is_unordered = 1) AND number {tx.is_among(_AFFECTED)}",
        numbers,
    )
    unblocked, affected = tx.run(together(find_unblocked, find_affected))
    tx.notify_waiting(unblocked)
    changed = set(decide(tx, [number for number, _, _, is_undecided, _ in affected if is_undecided]))
    changed.update(_park_delayed(tx, [number for number, *_, may_need_parking in affected if may_need_parking]))
    left = {number: server for number, server, needs_check, *_ in affected if needs_check or number in changed}
    for server in sorted(set(left.values())):
        tx.notify(server, f"{CHECK} {min(left)}")
    rows = tx.for_tasks(
        "SELECT task, parent, parent_id, (SELECT id FROM palm_tasks WHERE number = edge.task), "
        "(SELECT CASE WHEN id = parent_id THEN state END FROM palm_tasks WHERE number = edge.parent) "
        f"FROM {_EDGES} AS edge WHERE (SELECT finished_at IS NULL FROM palm_tasks WHERE number = edge.task) "
        f"AND {_HAS_FAILED} AND task {{numbers}}",
        left,
    )
    oldest_parents = {number: rest for number, *rest in sorted(rows, reverse=True)}
    updates = []
    for number, (parent, parent_id, id, state) in sorted(oldest_parents.items()):
        cause = {"failed": "failed", "cancelled": "was cancelled"}.get(state, "does not exist")
        error = DependencyFailed(f"task {id!r} did not run, because task {parent_id!r} {cause}")
        error.task_id = parent_id
        # Locking the parent makes a concurrent replay wait, so that it finds this task failed and revives it.
        sql = (
            f"UPDATE palm_tasks SET {FAIL} WHERE number = ? AND finished_at IS NULL AND (? = 1 OR EXISTS (SELECT 1 "
            f"FROM palm_tasks WHERE number = ? AND state || '' IN ('failed', 'cancelled') {tx.skip_changing}))"
        )
        updates.append((sql, [*tx.failure_values(error), number, int(state is None), parent]))
    tx.run(tx.end_with_errors(updates))
    if rows:
        tx.notify_finished(oldest_parents)
    return set(left)


def _park_delayed(tx: TaskTransaction, numbers: Collection[int]) -> list[int]:
    """Park those of the tasks whose parents are done but whose delay has not passed, and return them."""
    is_delayed = f"state = 'scheduled' AND not_before > ? AND {_has_no_parents('palm_tasks')}"
    changes = f"due_at = not_before, {PARK_IF_UNORDERED}"
    return tx.update_waiting(changes, numbers, tx.now, where=f"{_MAY_NEED_PARKING} AND {is_delayed}")


def _unblocked_query(tx: TaskTransaction) -> str:
    """Return the query for the affected tasks without a key, and for the unblocked tasks of the affected keys."""
    is_unblocked = "key IS NOT NULL AND finished_at IS NULL AND is_blocked = 0"
    keys = f"SELECT CAST(? AS TEXT) AS own_namespace, key AS own_key FROM ({_affected_keys(tx)}) AS affected"
    of_key = f"namespace = own_namespace AND {is_unblocked} AND key = own_key"
    # In a plain join, either database may read the tasks of all keys. These forms start from the affected ones.
    if tx.dialect == "sqlite":
        of_keys = f"FROM ({keys}) CROSS JOIN palm_tasks WHERE {of_key}"
    else:
        of_keys = f"FROM ({keys}) AS own, LATERAL (SELECT * FROM palm_tasks WHERE {of_key} OFFSET 0) AS unblocked"
    without_key = f"FROM palm_tasks WHERE number {tx.is_among(_affected_without_key(tx))}"
    return f"SELECT {WAITING} {of_keys} UNION ALL SELECT {WAITING} {without_key}"


def missing_parent(tx: TaskTransaction, number: int) -> str | None:
    """Return an id in the `after=` of a new task that no earlier task has."""
    listed = listed_ids(tx.dialect, "COALESCE(task.after_ids, task.when_ids)")
    rows = tx.execute(
        f"SELECT listed.value FROM palm_tasks AS task, {listed} WHERE task.number = ? "
        f"AND COALESCE({LISTED_NUMBER}, task.number) >= task.number LIMIT 1",
        [number],
    )
    return rows[0][0] if rows else None


def drop_start_times(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Remove the `delay` and `expires` of tasks that are about to be replayed."""
    tx.for_tasks("UPDATE palm_tasks SET start_by = NULL, not_before = NULL WHERE number {numbers}", numbers)


def replay(tx: TaskTransaction, numbers: Collection[int], *, resumes: bool) -> list[int]:
    """Queue failed tasks again that the transaction has locked, and return those to settle.

    They start at the stage of their last claim, with `resumes` or once an at-most-once stage has finished.
    """
    is_free = "key IS NULL AND is_blocked = 0"
    keeps_stage = "resume_payload IS NOT NULL" if resumes else "replay_from IS NOT NULL"
    replayed = tx.update_waiting(
        f"state = CASE WHEN {is_free} THEN 'ready' ELSE 'scheduled' END, "
        f"due_at = CASE WHEN {is_free} THEN CAST(? AS DOUBLE PRECISION) END, "
        f"is_blocked = CASE WHEN {is_free} THEN 0 ELSE 1 END, needs_check = CASE WHEN {is_free} THEN 0 ELSE 1 END, "
        f"crashes = 0, error = NULL, finished_at = NULL, failed_tries = 0, {GO_HOME}, "
        f"resume_stage = CASE WHEN {keeps_stage} THEN resume_stage ELSE 0 END, "
        f"resume_payload = CASE WHEN {keeps_stage} THEN resume_payload END",
        numbers,
        tx.now,
    )
    finish_with_late_results(tx, replayed)
    return first_column(
        tx.for_tasks(
            f"SELECT number FROM palm_tasks WHERE {unindexed('needs_check = 1')} AND number {{numbers}}", replayed
        )
    )


def finish_with_late_results(tx: TaskTransaction, numbers: Collection[int]) -> None:
    """Mark those replayed tasks as done whose last stage is at-most-once, and finished after they were cancelled."""
    sql = (
        "UPDATE palm_tasks SET state = 'done', finished_at = ?, due_at = ? + keep_s, needs_check = 1 "
        "WHERE result_count IS NOT NULL AND finished_at IS NULL AND number {numbers} RETURNING number"
    )
    if done := first_column(tx.for_tasks(sql, numbers, tx.now, tx.now)):
        tx.notify_finished(done)


def failed_dependents(tx: TaskTransaction, numbers: Collection[int]) -> dict[int, Route]:
    """Return the route of each task that has failed because of a parent, and has one of these tasks as a parent."""
    has_failed = unindexed(f"state = 'failed' AND error LIKE ? AND NOT {IS_PAST_KEEP}")
    children = f"SELECT task FROM {_EDGES} WHERE parent {{numbers}}"
    sql = f"SELECT number, queue FROM palm_tasks WHERE {has_failed} AND number {tx.is_among(children)}"
    rows = tx.for_tasks(sql, numbers, f'{{"error": "{DependencyFailed.__name__}"%', tx.now)
    return {number: parse_queue(queue).route for number, queue in rows}


def with_failed_dependents(tx: TaskTransaction, numbers: Collection[int]) -> set[int]:
    """Return these tasks, and all that have failed because of them, directly or not."""
    tasks, found = set(numbers), set(numbers)
    while found:
        found = failed_dependents(tx, found).keys() - tasks
        tasks |= found
    return tasks


def failed_parents(tx: TaskTransaction, numbers: Collection[int]) -> list[tuple[int, int, str]]:
    """List each of the tasks with the row number and id of each parent for which it has `HAS_FAILED_PARENT`."""
    sql = f"SELECT task, parent, parent_id FROM {_EDGES} AS edge WHERE {_HAS_FAILED} AND task {{numbers}}"
    return [(task, parent, parent_id) for task, parent, parent_id in tx.for_tasks(sql, numbers)]


def dependents(tx: TaskTransaction, numbers: Collection[int]) -> list[tuple[int, int]]:
    """Pair each task that needs one of these to be done first, whatever its own state, with that parent."""
    rows = tx.for_tasks(f"SELECT task, parent FROM {_EDGES} WHERE parent {{numbers}}", numbers)
    return [(task, parent) for task, parent in rows]


def unrecorded_parents(tx: TaskTransaction) -> list[int]:
    """List the parents of the unfinished tasks that `advance` has yet to see."""
    listed = listed_ids(tx.dialect, "task.after_ids")
    sql = (
        f"SELECT {LISTED_NUMBER} FROM palm_tasks AS task, {listed} WHERE namespace = ? AND needs_check = 1 "
        "AND finished_at IS NULL AND after_ids IS NOT NULL ORDER BY number"
    )
    return first_column(tx.execute(sql, [tx.namespace]))


def unrecorded_edges(tx: TaskTransaction, numbers: Collection[int]) -> list[tuple[int, int]]:
    """Pair each of the tasks that `advance` has yet to see with each of its parents."""
    sql = (
        f"SELECT task.number, {LISTED_NUMBER} "
        f"FROM palm_tasks AS task, {listed_ids(tx.dialect, 'task.after_ids')} WHERE task.number {{numbers}}"
    )
    return [(task, parent) for task, parent in tx.for_tasks(sql, numbers) if parent is not None]


def past_deadline(tx: TaskTransaction, server: str) -> Queries[list[int]]:
    """List waiting tasks whose time to start has passed."""
    sql = (
        f"SELECT number FROM palm_tasks WHERE namespace = ? AND server = ? AND {CAN_EXPIRE} AND start_by <= ? "
        f"ORDER BY start_by LIMIT {MAX_SWEEP_TASKS}"
    )
    return first_column((yield from query(sql, [tx.namespace, server, tx.now])))


def servers_past_deadline(tx: TaskTransaction) -> Queries[list[str]]:
    """List the servers for which `past_deadline` has tasks. This costs one index lookup for each that has deadlines."""
    rows = yield from tx.first_of_each(["server"], ["start_by"], f"namespace = ? AND {CAN_EXPIRE}", tx.namespace)
    return [server for server, start_by in rows if start_by <= tx.now]


def expire(tx: TaskTransaction, numbers: Collection[int]) -> list[int]:
    """Fail those of the tasks that have not started in time. Returns the tasks to settle."""
    is_late = unindexed(f"{CAN_EXPIRE} AND start_by <= ?")
    sql = f"SELECT number, id, is_watched FROM palm_tasks WHERE {is_late} AND number {{numbers}}"
    rows = tx.for_tasks(f"{sql} {tx.skip_locked}", numbers, tx.now)
    tx.fail({number: expired_error(id) for number, id, _ in rows})
    return [number for number, _, is_watched in rows if is_watched]


def expired_error(id: str) -> DeadlineExpired:
    return DeadlineExpired(f"task {id!r} expired before it could start")
