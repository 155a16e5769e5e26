"""Counts tasks by server, state and error, for `palm tasks`, the dashboard and the metrics."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any, NamedTuple, Sequence

from palm.errors import JournalError
from palm.ports.journal import Row, Transaction, journal_timeout
from palm.tasks import blocking
from palm.tasks.failed_stage import current_stage
from palm.tasks.names import IS_DJANGO
from palm.tasks.queries import together
from palm.tasks.records import (
    IS_NOT_APPLICATION_ERROR,
    decode_error,
    error_summary,
    parse_queue,
    unexpected_kind,
)
from palm.tasks.roster import DISPATCHER_TIMEOUT_S, HEARTBEAT_TIMEOUT_S
from palm.tasks.startable import startable_tasks
from palm.tasks.states import IS_PAST_KEEP, state_named
from palm.tasks.table import TaskTable
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction
from palm.tasks.workers import dispatcher_counts

MAX_GROUPED_TASKS = 10_000
"""How many of the latest failed tasks are grouped by their errors."""

CATCH_UP_TIMEOUT_S = 3.0
"""How long a count may spend on the work of missing dispatchers. The next count continues it."""


class Backlog(NamedTuple):
    """The number of a server's tasks in each state, and the number of its dispatchers.

    `waiting` counts the queued tasks that are due, and `delayed` those that are not due yet, wait for a retry or are
    blocked by other tasks. Cancelled tasks are not included in `failed`.
    """

    server: str
    dispatchers: int = 0
    waiting: int = 0
    delayed: int = 0
    running: int = 0
    done: int = 0
    failed: int = 0
    cancelled: int = 0

    @property
    def counts(self) -> dict[str, int]:
        """The number of tasks by state."""
        return {state: getattr(self, state) for state in self._fields[2:]}

    @property
    def is_stranded(self) -> bool:
        """Whether the server has unfinished tasks, but no dispatcher."""
        return not self.dispatchers and self.waiting + self.delayed + self.running > 0


class ErrorGroup(NamedTuple):
    """The failed tasks of one route or Django name with the same stage and error. `latest` is the id of the newest."""

    route: str
    error: str
    tasks: int
    latest: str
    stage: str = ""
    unexpected_kind: str = ""

    def as_dict(self) -> dict[str, Any]:
        return {name: value for name, value in self._asdict().items() if name != "unexpected_kind"}


def backlogs(table: TaskTable) -> list[Backlog]:
    """Count the tasks of each server that has tasks or a dispatcher. The query reads one database index entry for
    each task.
    """
    _catch_up(table)
    with table.journal.transaction(read_only=True) as tx:
        dispatchers, counts = dispatcher_counts(table, tx), _count(table, tx, "server", "TRUE")
    servers = sorted({*dispatchers, *(server for (server,) in counts)})
    return [Backlog(server, dispatchers[server], **counts[server,]) for server in servers]


def backlogs_by_name(table: TaskTable, *, has_caught_up: bool = False) -> list[tuple[str, Backlog]]:
    """Count Django's tasks for each dotted name and server. Pass `has_caught_up` right after `backlogs`."""
    if not has_caught_up:
        _catch_up(table)
    with table.journal.transaction(read_only=True) as tx:
        dispatchers, counts = dispatcher_counts(table, tx), _count(table, tx, "server, name", IS_DJANGO)
    return sorted(
        (name, Backlog(server, dispatchers[server], **found)) for (server, name), found in counts.items() if name
    )


def _catch_up(table: TaskTable) -> None:
    """Expire and unblock the tasks of servers that have no dispatcher to do that, if this process may write."""
    until, first = time.monotonic() + CATCH_UP_TIMEOUT_S, 0
    with suppress(JournalError), journal_timeout(CATCH_UP_TIMEOUT_S):
        while time.monotonic() < until:
            with table.journal.transaction(read_only=True) as raw:
                tx, dispatchers = (
                    TaskTransaction(raw, table.journal.dialect, table.namespace),
                    dispatcher_counts(table, raw),
                )
                servers = [server for server in table.servers(raw) if not dispatchers[server]]
                late_by_server = tx.run(together(*(blocking.past_deadline(tx, server) for server in servers)))
                late = [number for numbers in late_by_server for number in numbers]
                unchecked = list(tx.run(blocking.unchecked(tx, first))) if servers else []
            if late:
                with table.transaction() as tx:
                    unchecked += blocking.expire(tx, late)
            table.settle(unchecked)
            if max(len(late), len(unchecked)) < MAX_SWEEP_TASKS:
                return
            first = first if late else unchecked[-1] + 1


def _count(table: TaskTable, tx: Transaction, columns: str, where: str) -> dict[Row, Counter[str]]:
    """Return the counts of `Backlog` for each value of the columns."""
    groups = defaultdict[Row, Counter[str]](Counter)
    for *group, state, count, past_due in tx.execute(
        f"SELECT {columns}, state, COUNT(*), COUNT(*) FILTER (WHERE due_at <= ?) FROM palm_tasks "
        f"WHERE namespace = ? AND {where} GROUP BY {columns}, state",
        [time.time(), table.namespace],
    ):
        counts = groups[tuple(group)]
        if state == "scheduled":
            counts.update(waiting=past_due, delayed=count - past_due)
        elif state_named(state).is_final:
            counts[state] += count - past_due
        else:
            counts[state_named(state).public] += count
    _count_unserved_as_waiting(table, tx, columns, where, groups)
    return groups


def _count_unserved_as_waiting(
    table: TaskTable, tx: Transaction, columns: str, where: str, groups: dict[Row, Counter[str]]
) -> None:
    """Count as waiting the tasks that a new dispatcher would unblock or take over, on the servers that have none."""
    now = time.time()
    abandoned = (
        "FROM palm_tasks WHERE namespace = ? AND server = ? AND state = 'running' "
        "AND dispatcher NOT IN (SELECT id FROM palm_dispatchers WHERE seen_at > ?)"
    )
    selections = {
        "delayed": (startable_tasks(table.journal.dialect), [now, now - DISPATCHER_TIMEOUT_S]),
        "running": (abandoned, [now - HEARTBEAT_TIMEOUT_S]),
    }
    for state, (tasks, times) in selections.items():
        servers = {server for (server, *_), counts in groups.items() if counts[state]}
        if not servers:
            continue
        unserved = sorted(servers - dispatcher_counts(table, tx).keys())
        sql = f"SELECT {columns}, COUNT(*) {tasks} AND {where} GROUP BY {columns}"
        for rows in tx.execute_batch([(sql, [table.namespace, server, *times]) for server in unserved]):
            for *group, count in rows:
                groups[tuple(group)].update({"waiting": count, state: -count})


def faults(table: TaskTable) -> list[Row]:
    """Return each server, its number of failed tasks and the time of the latest, without application errors."""
    sql = (
        f"SELECT server, COUNT(*) - COUNT(*) FILTER (WHERE {IS_PAST_KEEP}), max(finished_at) FROM palm_tasks "
        f"WHERE namespace = ? AND state = 'failed' AND {IS_NOT_APPLICATION_ERROR} GROUP BY 1"
    )
    with table.journal.transaction(read_only=True) as tx:
        return tx.execute(sql, [time.time(), table.namespace])


def servers_with_only_dependents(table: TaskTable, servers: Sequence[str]) -> list[str]:
    """List those of the servers whose `faults` would all fail again at once, because their parents are still failed."""
    if not servers:
        return []
    sql = (
        "SELECT number FROM palm_tasks WHERE namespace = ? AND server = ? AND state = 'failed' "
        f"AND {IS_NOT_APPLICATION_ERROR} AND NOT {IS_PAST_KEEP} AND NOT {blocking.HAS_FAILED_PARENT} LIMIT 1"
    )
    with table.journal.transaction(read_only=True) as raw:
        tx = TaskTransaction(raw, table.journal.dialect, table.namespace)
        tx.prefer_indexes()
        found = raw.execute_batch([(sql, [table.namespace, server, tx.now]) for server in servers])
    return [server for server, others in zip(servers, found, strict=True) if not others]


def error_groups(
    table: TaskTable, server: str | None = None, function: str = "", *, key: str | None = None
) -> list[ErrorGroup]:
    """Group the latest failed tasks, except cancelled ones, by route, stage and error, the largest group first."""
    columns = "id, queue, name, resume_stage, error"
    rows = table.latest_rows(columns, ["failed"], server, function, key, MAX_GROUPED_TASKS)
    groups: dict[tuple[str, str, str], ErrorGroup] = {}
    for id, queue_key, name, position, stored_error in rows:
        queue, error = parse_queue(queue_key), decode_error(stored_error)
        route, summary = name or queue.text, error_summary(id, error)
        stage = name or str(current_stage(queue.route, position, error))
        kind = route, stage, summary
        group = groups.get(kind) or ErrorGroup(route, summary, 0, id, stage, unexpected_kind(error))
        groups[kind] = group._replace(tasks=group.tasks + 1)
    return sorted(groups.values(), key=lambda group: -group.tasks)
