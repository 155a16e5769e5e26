"""Finds the tasks that await a retry after an error. They come from the journal, so a restart does not hide them.

No index lists them, because every task would pay for it. The queries instead read a bounded number of tasks: both ends
of each server's waiting tasks in the order of their due times, and the journal's newest tasks. A retry that lies in the
middle of a larger backlog is missed until it nears the front.

If a server has over 20,000 waiting and delayed tasks, only the 10,000 due first, due last and enqueued last are read.
"""

from __future__ import annotations

from collections import defaultdict
from heapq import nlargest
from math import inf
from typing import Any, NamedTuple, Sequence

from palm.ports.journal import Statement
from palm.tasks.counts import Backlog
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import TaskTry, decode_tries, error_summary, parse_queue, unexpected_kind
from palm.tasks.states import HAS_FAILED_TRY
from palm.tasks.table import TaskTable
from palm.tasks.transaction import TaskTransaction

MAX_READ_TASKS = 10_000
"""How many tasks are read from one end of an index."""

MANY_TASKS = 10
"""How many retries of one function are a problem, even if its other tasks succeed."""

REPEATED_TRIES = 2
"""How many failed tries of one task are a problem, unless a task of its function has succeeded since."""

_IN_STATE = "WHERE namespace = ? AND server = ? AND state = ? AND due_at IS NOT NULL ORDER BY due_at"
_NEWEST: Statement = "ORDER BY number DESC", []


class AwaitedRetries(NamedTuple):
    """The tasks of one function, or one Django name, that await a retry.

    `error` is their latest error, and `latest` the id of its task. Unless `is_exact`, `tasks` is a lower bound.
    """

    server: str
    function: str
    tasks: int
    is_exact: bool
    error: str
    latest: str
    is_problem: bool
    unexpected_kind: str = ""

    def as_dict(self) -> dict[str, Any]:
        return {name: value for name, value in self._asdict().items() if name != "unexpected_kind"}

    @property
    def summary(self) -> str:
        count = f"{self.tasks:,}" if self.is_exact else f"{self.tasks:,} or more"
        if count == "1":
            return f"1 task of {self.function} awaits a retry"
        return f"{count} tasks of {self.function} await a retry"

    def __str__(self) -> str:
        return f"{self.summary}, most recently after {self.error}"


class _Task(NamedTuple):
    """The columns of a task that awaits a retry. Tasks sort by the start of their last try."""

    started_at: float
    number: int
    failed_tries: int
    server: str
    queue: str
    resume_stage: int
    name: str


def awaited_retries(table: TaskTable, backlogs: Sequence[Backlog]) -> list[AwaitedRetries]:
    """List the functions that have such tasks, those with the most first. Snoozed tasks do not count."""
    selections = [selection for backlog in backlogs for selection in _ends_of(table.namespace, backlog)]
    if not selections:
        return []
    partly_read = {backlog.server for backlog in backlogs if not _is_read_whole(backlog)}
    if partly_read:
        selections.append(_NEWEST)
    with table.journal.transaction(read_only=True) as raw:
        tx = TaskTransaction(raw, table.journal.dialect, table.namespace)
        tx.prefer_indexes()
        groups = _tasks_by_function(tx, selections)
        last_tries = tx.run(together(*(_last_tries(tx, tasks) for tasks in groups.values())))
        few = [task for tasks in groups.values() if len(tasks) < MANY_TASKS for task in tasks]
        succeeded_at = _last_successes(tx, [task for task in few if task.failed_tries >= REPEATED_TRIES])
    found = []
    for ((server, function), tasks), tries in zip(groups.items(), last_tries, strict=True):
        if not tries:  # the tasks have just been deleted
            continue
        id, _, latest = max(tries, key=lambda entry: entry[2].at)
        repeated_at = max((last.at for _, count, last in tries if count >= REPEATED_TRIES), default=-inf)
        is_problem = len(tasks) >= MANY_TASKS or repeated_at > succeeded_at.get(function, -inf)
        assert latest.error is not None, "the history has only the tries that failed"
        error, is_exact, kind = (
            error_summary(id, latest.error),
            server not in partly_read,
            unexpected_kind(latest.error),
        )
        found.append(AwaitedRetries(server, function, len(tasks), is_exact, error, id, is_problem, kind))
    return sorted(found, key=lambda retries: (-retries.tasks, retries.function))


def retry_fields(backlog: Backlog, all_retries: Sequence[AwaitedRetries]) -> dict[str, Any]:
    """Return the JSON fields that describe the retries of one server."""
    own = [retries for retries in all_retries if retries.server == backlog.server]
    return {
        "retrying": sum(retries.tasks for retries in own),
        "is_retrying_exact": _is_read_whole(backlog),
        "retries": [retries.as_dict() for retries in own],
    }


def _is_read_whole(backlog: Backlog) -> bool:
    return backlog.waiting + backlog.delayed <= 2 * MAX_READ_TASKS


def _ends_of(namespace: str, backlog: Backlog) -> list[Statement]:
    size = backlog.waiting + backlog.delayed
    if not size:
        return []
    directions = ["ASC", "DESC"] if size > MAX_READ_TASKS else ["ASC"]
    return [
        (f"{_IN_STATE} {direction}", [namespace, backlog.server, state])
        for state in ("scheduled", "ready")
        for direction in directions
    ]


def _started_tasks(tx: TaskTransaction, selection: str) -> str:
    """Return the FROM and WHERE clauses for those of the first tasks of `selection` that have ever started.

    Only their other columns are read, some of which SQLite stores behind the payload. The last parameter is the
    namespace, whose concatenation keeps the database from choosing an index of all its tasks.
    """
    front = f"SELECT number, started_at FROM palm_tasks {selection} LIMIT {MAX_READ_TASKS}"
    started = f"SELECT number FROM ({front}) AS front WHERE started_at IS NOT NULL"
    return f"FROM palm_tasks WHERE number {tx.is_among(started)} AND namespace || '' = ?"


def _tasks_by_function(tx: TaskTransaction, selections: Sequence[Statement]) -> dict[tuple[str, str], list[_Task]]:
    columns = ", ".join(_Task._fields)
    awaits_retry = f"state || '' IN ('scheduled', 'ready') AND {HAS_FAILED_TRY}"
    statements = [
        (f"SELECT {columns} {_started_tasks(tx, selection)} AND {awaits_retry}", [*values, tx.namespace])
        for selection, values in selections
    ]
    tasks = {task.number: task for rows in tx.raw.execute_batch(statements) for task in map(_Task._make, rows)}
    groups = defaultdict(list)
    for task in tasks.values():
        groups[task.server, task.name or str(parse_queue(task.queue).route[task.resume_stage])].append(task)
    return groups


def _last_tries(tx: TaskTransaction, tasks: Sequence[_Task]) -> Queries[list[tuple[str, int, TaskTry]]]:
    """Return the id, the number of failed tries and the last try of the tasks that have run most recently."""
    numbers = [task.number for task in nlargest(MANY_TASKS, tasks)]
    sql = "SELECT id, failed_tries, history FROM palm_tasks WHERE history <> '' AND number {numbers}"
    rows = yield from tx.query_tasks(sql, numbers)
    return [(id, count, decode_tries(history.splitlines()[-1])[0]) for id, count, history in rows]


def _last_successes(tx: TaskTransaction, tasks: Sequence[_Task]) -> dict[str, float]:
    """Return when each function on the servers of these tasks is last known to have succeeded."""
    if not tasks:
        return {}
    # A task that is done belongs to its route's first server. Its due time is its end plus its `keep`, so it can hide
    # behind older tasks that are kept longer, but is then usually among the newest.
    servers = sorted({server for task in tasks for server in (task.server, parse_queue(task.queue).server)})
    selections = [_NEWEST, *((f"{_IN_STATE} DESC", [tx.namespace, server, "done"]) for server in servers)]
    queries = [
        query(
            f"SELECT queue, resume_stage, name, MAX(enqueued_at), MAX(finished_at) {_started_tasks(tx, selection)} "
            "AND state || '' = 'done' GROUP BY queue, resume_stage, name",
            [*values, tx.namespace],
        )
        for selection, values in selections
    ]
    successes = []
    for rows in tx.run(together(*queries)):
        for queue, stage, name, enqueued_at, finished_at in rows:
            route = parse_queue(queue).route
            successes.append((finished_at, name or str(route[stage])))
            successes += [(enqueued_at, str(earlier)) for earlier in route[:stage]]  # their own times are not stored
    return {function: at for at, function in sorted(successes)}
