"""How long each server's oldest task has waited that is due and free to run. That tells a stuck queue from a busy one.

The queries read a few tasks from the front of existing indexes, so their cost does not grow with the backlog.
In the order of due times, the oldest task can hide behind paused ones. In the order of a queue, it can hide behind
retries. The queues are read only if the first order leaves doubt. If the task hides in both, the result is too low.
"""

from __future__ import annotations

from math import inf
from typing import Collection

from palm.tasks.names import is_django_route
from palm.tasks.pauses import holding_pauses, paused_targets
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane, parse_queue
from palm.tasks.table import TaskTable
from palm.tasks.transaction import TaskTransaction

MAX_READ_TASKS = 100
"""How many tasks are read in each order."""

_OF_SERVER = "namespace = ? AND server = ?"
_IS_READY = f"{_OF_SERVER} AND state = 'ready'"


def oldest_waits_s(table: TaskTable) -> dict[str, float]:
    """Return the seconds for each server that has such a task. Delayed, paused and blocked tasks do not count."""
    with table.journal.transaction(read_only=True) as raw:
        tx = TaskTransaction(raw, table.journal.dialect, table.namespace)
        tx.prefer_indexes()
        servers = table.servers(raw)
        paused = tx.run(paused_targets(table.namespace))
        times = tx.run(together(*(_waiting_since(tx, paused, server) for server in servers)))
    return {server: round(max(0.0, tx.now - at), 1) for server, at in zip(servers, times, strict=True) if at < inf}


def _waiting_since(tx: TaskTransaction, paused: Collection[str], server: str) -> Queries[float]:
    of_server = tx.namespace, server
    # A delayed task stays `scheduled` after its time if there is no dispatcher, or if it has snoozed.
    is_due = f"{_OF_SERVER} AND state = ? AND due_at <= ? ORDER BY due_at"
    by_time = [_earliest(paused, is_due, *of_server, state, tx.now) for state in ("ready", "scheduled")]
    next_due = f"SELECT due_at FROM palm_tasks WHERE {is_due} LIMIT 1 OFFSET {MAX_READ_TASKS}"
    unread, *times = yield from together(query(next_due, [*of_server, "ready", tx.now]), *by_time)
    if all(min(times) <= due_at for (due_at,) in unread):  # no task is free to run before it is due
        return float(min(times))
    queues = yield from tx.first_of_each(["queue"], ["number"], _IS_READY, *of_server)
    times += yield from together(*(_earliest_in_queue(tx, paused, server, queue) for queue, _ in queues))
    return float(min(times))


def _earliest_in_queue(tx: TaskTransaction, paused: Collection[str], server: str, queue: str) -> Queries[float]:
    of_queue = tx.namespace, server, queue
    # The last condition is a range because an equality can make PostgreSQL scan the primary key.
    in_queue = f"{_IS_READY} AND queue >= ? AND queue <= ? ORDER BY queue, number"
    parts = [_earliest(paused, in_queue, *of_queue, queue)]
    if is_django_route(parse_queue(queue).text):  # its names are paused one by one
        is_named = f"{_IS_READY} AND name <> '' AND queue = ?"
        names = yield from tx.first_of_each(["name"], ["number"], is_named, *of_queue)
        has_name = f"{is_named} AND name >= ? AND name <= ? ORDER BY name, number"
        parts += [_earliest(paused, has_name, *of_queue, name, name) for name, _ in names]
    times: list[float] = yield from together(*parts)
    return min(times)


def _earliest(paused: Collection[str], selection: str, *values: object) -> Queries[float]:
    """Return since when the first tasks of `selection` have been free to run, or infinity if none of them is."""
    group = "name, queue, resume_stage, is_split"
    front = f"SELECT {group}, holder, due_at, enqueued_at FROM palm_tasks WHERE {selection} LIMIT {MAX_READ_TASKS}"
    # The `at` of a task may lie before its enqueueing. A task with a holder waits for its earlier run to return.
    rows = yield from query(
        f"SELECT MIN(CASE WHEN due_at > enqueued_at THEN due_at ELSE enqueued_at END), {group} "
        f"FROM ({front}) AS front WHERE holder IS NULL GROUP BY {group}",
        values,
    )
    return min((float(at) for at, name, *lane in rows if not holding_pauses(paused, Lane(*lane), name)), default=inf)
