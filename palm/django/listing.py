"""The queries of the admin page. Each reads a bounded range of an index, however many tasks the journal has."""

from __future__ import annotations

import time
from typing import NamedTuple, Sequence

from palm.errors import PalmError
from palm.ports.journal import Transaction
from palm.tasks.names import IS_DJANGO, is_django_route
from palm.tasks.records import decode_error, parse_queue
from palm.tasks.states import IS_FINISHED, STATES
from palm.tasks.table import TaskTable
from palm.tasks.transaction import TaskTransaction

PAGE_TASKS = 50
NO_NUMBER = 2**63 - 1

STATE_OF = {stored: "cancelled" if stored == "cancelled" else state.public for stored, state in STATES.items()}
"""The state that the page shows for each stored one."""


class ListedTask(NamedTuple):
    number: int
    id: str
    name: str
    state: str
    enqueued_at: float
    started_at: float | None
    finished_at: float | None
    error: PalmError | None


class Page(NamedTuple):
    """The newest tasks that match, the names of all tasks, and the `before` of the next page, if there is one."""

    tasks: list[ListedTask]
    names: list[str]
    next_before: int | None


def read_page(table: TaskTable, name: str = "", state: str = "", before: int = NO_NUMBER) -> Page:
    """List the Django tasks whose row numbers are below `before`. An empty `name` or `state` matches every task."""
    with table.journal.transaction(read_only=True) as tx:
        TaskTransaction(tx, table.journal.dialect, table.namespace).prefer_indexes()
        servers = _distinct(tx, "server", "namespace = ?", [table.namespace])
        names = {one: _distinct(tx, "name", "namespace = ? AND server = ?", [table.namespace, one]) for one in servers}
        numbers = [
            number
            for server in servers
            for stored, shown in STATE_OF.items()
            if state in ("", shown) and name in ("", *names[server])
            for number in _newest(table, tx, server, name, stored, before)
        ]
        numbers = sorted(numbers, reverse=True)[: PAGE_TASKS + 1]
        rows = tx.execute(
            "SELECT queue, number, id, name, state, enqueued_at, started_at, finished_at, error FROM palm_tasks "
            f"WHERE number IN ({', '.join(map(str, numbers[:PAGE_TASKS] or [0]))}) ORDER BY number DESC"
        )
    tasks = [
        ListedTask(number, id, name or route, STATE_OF[stored], enqueued, started, ended, error and decode_error(error))
        for queue, number, id, name, stored, enqueued, started, ended, error in rows
        if is_django_route(route := parse_queue(queue).text)
    ]
    next_before = numbers[PAGE_TASKS - 1] if len(numbers) > PAGE_TASKS else None
    return Page(tasks, sorted({name for found in names.values() for name in found}), next_before)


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
    # With `state = ?`, PostgreSQL may walk the primary key backwards, past every task that does not match.
    is_sqlite = table.journal.dialect == "sqlite"
    bounds = "state = ? AND state = ? AND number < ?" if is_sqlite else "state >= ? AND (state, number) < (?, ?)"
    rows = tx.execute(
        f"SELECT number FROM palm_tasks WHERE {IS_DJANGO} AND namespace = ? AND server = ? "
        f"AND {'name = ?' if name else 'number > 0'} AND {bounds} AND NOT ({IS_FINISHED} AND due_at <= ?) "
        f"ORDER BY state DESC, number DESC LIMIT {PAGE_TASKS + 1}",
        [table.namespace, server, *[name] * bool(name), state, state, before, time.time()],
    )
    return [number for (number,) in rows]
