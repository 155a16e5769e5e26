"""The queries of the admin page. Each reads a bounded range of an index, however many tasks the journal has."""

from __future__ import annotations

import time
from itertools import product
from typing import Any, NamedTuple, Sequence

from palm.errors import BadRequest, PalmError
from palm.ports.journal import Transaction
from palm.tasks.key_search import NO_NUMBER, has_key, newest_with
from palm.tasks.names import IS_DJANGO, is_django_route
from palm.tasks.records import decode_error, parse_queue
from palm.tasks.requests import check_id
from palm.tasks.roster import DISPATCHER_TIMEOUT_S
from palm.tasks.states import IS_FINISHED, STATES
from palm.tasks.table import TaskTable
from palm.tasks.transaction import PREFER_INDEXES, TaskTransaction, first_column

PAGE_TASKS = 50
PREVIEW_BYTES = 2_000
"""How much of each payload the list reads."""

STATE_OF = {stored: "cancelled" if stored == "cancelled" else state.public for stored, state in STATES.items()}
"""The state that the page shows for each stored one."""


class ListedTask(NamedTuple):
    """A row of the list. The fields have the names of their columns, and `payload` is cut."""

    number: int
    id: str
    name: str
    state: str
    queue: str
    enqueued_at: float
    due_at: float | None
    not_before: float | None
    started_at: float | None
    finished_at: float | None
    error: PalmError | None
    key: str | None
    is_blocked: int
    dispatcher: str | None
    progress: bytes | None
    payload: bytes


_SHOWN_AS = {"progress": "COALESCE(uncommitted_progress, progress)", "payload": f"SUBSTR(payload, 1, {PREVIEW_BYTES})"}
_COLUMNS = ", ".join(_SHOWN_AS.get(name, name) for name in ListedTask._fields)


class Worker(NamedTuple):
    """The dispatcher of one queue in a `palm_worker`, and the number of tasks that it is running."""

    id: str
    server: str
    seen_at: float
    running: int


class Page(NamedTuple):
    """The newest tasks that match, the names of all tasks, and the `before` of the next page, if there is one."""

    tasks: list[ListedTask]
    names: list[str]
    next_before: int | None


def read_page(table: TaskTable, name: str = "", state: str = "", before: int = NO_NUMBER, search: str = "") -> Page:
    """List the Django tasks whose row numbers are below `before`. `search` is a task's id or key. An empty `name`,
    `state` or `search` matches every task.
    """
    states = [stored for stored, shown in STATE_OF.items() if state in ("", shown)]
    with table.journal.transaction(read_only=True) as tx:
        _prefer_indexes(tx, table)
        servers = _distinct(tx, "server", "namespace = ?", [table.namespace])
        names = {
            server: _distinct(tx, "name", "namespace = ? AND server = ?", [table.namespace, server])
            for server in servers
        }
        servers = [server for server in servers if name in ("", *names[server])]
        numbers = set[int]()
        if not search:
            for server, stored in product(servers, states):
                numbers.update(_newest(table, tx, server, name, stored, before))
        elif servers and states and _can_be_stored(search):
            numbers.update(_found(table, tx, search, name, states, before))
        newest = sorted(numbers, reverse=True)[: PAGE_TASKS + 1]
        listed = ", ".join(map(str, newest[:PAGE_TASKS] or [0]))
        rows = tx.execute(f"SELECT {_COLUMNS} FROM palm_tasks WHERE number IN ({listed}) ORDER BY number DESC")
    tasks = []
    for row in rows:
        task: Any = ListedTask._make(row)
        if is_django_route(route := parse_queue(task.queue).text):
            error = task.error and decode_error(task.error)
            tasks.append(task._replace(name=task.name or route, state=STATE_OF[task.state], error=error))
    next_before = newest[PAGE_TASKS - 1] if len(newest) > PAGE_TASKS else None
    return Page(tasks, sorted({name for found in names.values() for name in found}), next_before)


def read_workers(table: TaskTable) -> list[Worker]:
    """List the dispatchers of Django's queues that have sent a heartbeat lately."""
    with table.journal.transaction(read_only=True) as tx:
        _prefer_indexes(tx, table)
        rows = tx.execute(
            "SELECT id, server, seen_at, (SELECT COUNT(*) FROM palm_tasks WHERE namespace = worker.namespace "
            "AND server = worker.server AND state = 'running' AND dispatcher = worker.id) "
            f"FROM palm_dispatchers AS worker WHERE namespace = ? AND {IS_DJANGO} AND seen_at > ? ORDER BY server, id",
            [table.namespace, time.time() - DISPATCHER_TIMEOUT_S],
        )
    return list(map(Worker._make, rows))


def _can_be_stored(id_or_key: str) -> bool:
    try:
        return bool(check_id(id_or_key))
    except BadRequest:
        return False


def _found(table: TaskTable, tx: Transaction, text: str, name: str, states: Sequence[str], before: int) -> list[int]:
    """Return the newest tasks that have this id or key."""
    # The concatenations keep the database from choosing the index of a filter.
    where = f"SUBSTR(server || '', 1, 6) = 'django' AND ? IN ('', name) AND NOT ({IS_FINISHED} AND due_at <= ?)"
    values = [name, time.time()]
    by_id = f"namespace = ? AND id = ? AND number < ? AND state || '' IN ({', '.join('?' * len(states))}) AND {where}"
    tasks = TaskTransaction(tx, table.journal.dialect, table.namespace)
    searches = [
        (by_id, [table.namespace, text, before, *states, *values]),
        has_key(tasks, text, states, where, values, PAGE_TASKS + 1, before),
    ]
    return [
        number
        for sql, bound in searches
        for (number,) in tx.execute(f"SELECT number FROM palm_tasks WHERE {sql}", bound)
    ]


def _distinct(tx: Transaction, column: str, where: str, values: Sequence[str]) -> list[str]:
    """Return the values of a column other than "", with one index lookup for each."""
    rows = tx.execute(
        f"WITH RECURSIVE found (value) AS (SELECT CAST('' AS TEXT) UNION ALL SELECT (SELECT {column} FROM palm_tasks "
        f"WHERE {IS_DJANGO} AND {where} AND {column} > value ORDER BY {column} LIMIT 1) FROM found "
        "WHERE value IS NOT NULL) SELECT value FROM found WHERE value <> ''",
        values,
    )
    return [value for (value,) in rows]


def _newest(table: TaskTable, tx: Transaction, server: str, name: str, state: str, before: int) -> list[int]:
    rows = tx.execute(
        f"SELECT number FROM palm_tasks WHERE {IS_DJANGO} AND namespace = ? AND server = ? "
        f"AND {'name = ?' if name else 'number > 0'} AND NOT ({IS_FINISHED} AND due_at <= ?) "
        f"AND {newest_with(table.journal.dialect, 'state')} LIMIT {PAGE_TASKS + 1}",
        [table.namespace, server, *[name] * bool(name), time.time(), state, state, before],
    )
    return first_column(rows)


def _prefer_indexes(tx: Transaction, table: TaskTable) -> None:
    """Apply the hint although the journal has joined a transaction, which is that of the admin's own request."""
    if table.journal.dialect == "postgresql":
        tx.defer(str(PREFER_INDEXES))
