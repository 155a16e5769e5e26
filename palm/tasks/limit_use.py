"""Counts the tasks that hold the slots of a `limit`, and finds the limits for which tasks are waiting."""

from __future__ import annotations

import json
import time
from typing import Collection, Iterator, NamedTuple

from palm.core.route import Stage
from palm.tasks.queries import Queries, query, together
from palm.tasks.records import Lane, format_rate, key_text
from palm.tasks.roster import DISPATCHER_TIMEOUT_S
from palm.tasks.table import TaskTable
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction

MAX_NAMED_KEYS = 3
"""How many keys of a server are named for each kind of limit."""


class Limits(NamedTuple):
    """The options `limit` and `key_rate` of a function, the latter in starts a second. 0 means that it has none."""

    limit: int = 0
    key_rate: float = 0.0


class LimitWait(NamedTuple):
    """A limit for which some of a server's tasks are waiting. `full_function` is set if its `limit` is used up."""

    server: str
    text: str
    full_function: str = ""


def held_slots(namespace: str, target: Stage) -> Queries[int]:
    """Count the tasks whose function `target` may be running, including those that have timed out or were cancelled."""
    columns = "SELECT queue, resume_stage, state <> 'running' AND finished_at IS NULL AS is_queued FROM palm_tasks"
    rows = yield from query(
        f"SELECT queue, resume_stage, is_queued, COUNT(*) FROM ({columns} WHERE namespace = ? AND server = ? AND "
        f"state = 'running' UNION ALL {columns} WHERE namespace = ? AND holder IS NOT NULL AND state <> 'running') "
        "AS held GROUP BY 1, 2, 3",
        [namespace, target.server, namespace],
    )
    held = 0
    for queue, stage, is_queued, count in rows:
        lane = Lane(queue, stage)
        # A replay from the first stage erases the stage that is still running.
        if lane.target == target or (is_queued and not stage and target in lane.queue.route):
            held += count
    return held


def declared_limits(namespace: str) -> Queries[dict[Stage, Limits]]:
    """Return the limits of the running dispatchers' functions. During a deploy, those of any one dispatcher count."""
    rows = yield from query(
        "SELECT server, limits FROM palm_dispatchers WHERE namespace = ? AND seen_at > ? ORDER BY id",
        [namespace, time.time() - DISPATCHER_TIMEOUT_S],
    )
    return {
        Stage(server, function): Limits(*values[:2])
        for server, column in rows
        for function, values in json.loads(column or "{}").items()
    }


def limit_waits(table: TaskTable, servers: Collection[str]) -> list[LimitWait]:
    """List the limits for which these servers' tasks are waiting. The cost does not grow with the backlog."""
    with table.journal.transaction(read_only=True) as raw:
        tx = TaskTransaction(raw, table.journal.dialect, table.namespace)
        tx.prefer_indexes()
        declared = tx.run(declared_limits(tx.namespace))
        limits = {target: limit for target, (limit, _) in declared.items() if limit and target.server in servers}
        parts = [_function_waits(tx, target, limits[target]) for target in sorted(limits)]
        parts += [_rate_waits(tx, server, declared) for server in servers]
        found = tx.run(together(*parts, _key_waits(tx)))
    return [wait for waits in found for wait in waits if wait.server in servers]


def _function_waits(tx: TaskTransaction, target: Stage, limit: int) -> Queries[list[LimitWait]]:
    is_ready, of_server = "namespace = ? AND server = ? AND state = 'ready'", (tx.namespace, target.server)
    held, queues, later_stages = yield from together(
        held_slots(tx.namespace, target),
        tx.first_of_each(["queue"], ["number"], is_ready, *of_server),
        tx.first_of_each(["queue", "resume_stage"], [], f"{is_ready} AND resume_stage > 0", *of_server),
    )
    is_waiting = any(Lane(*lane).target == target for lane in later_stages)
    for queue, _ in queues:
        if not is_waiting and Lane(queue).target == target:
            sql = f"SELECT number FROM palm_tasks WHERE {is_ready} AND queue >= ? AND queue <= ? AND resume_stage = 0"
            is_waiting = bool((yield from query(f"{sql} ORDER BY queue, number LIMIT 1", [*of_server, queue, queue])))
    wait = LimitWait(target.server, slots_text(target, limit, held), str(target) if held >= limit else "")
    return [wait] if is_waiting else []


def _rate_waits(tx: TaskTransaction, server: str, declared: dict[Stage, Limits]) -> Queries[list[LimitWait]]:
    """Find the keys that wait for their rate, among the server's delayed tasks that are due next."""
    group = "queue, resume_stage, key, key_rate"
    rows = yield from query(
        f"SELECT {group} FROM (SELECT {group}, due_at, paced_until FROM palm_tasks WHERE namespace = ? AND server = ? "
        f"AND state = 'scheduled' AND due_at > 0 ORDER BY due_at LIMIT {MAX_SWEEP_TASKS}) AS delayed "
        f"WHERE paced_until = due_at GROUP BY {group} ORDER BY key",
        [tx.namespace, server],
    )
    texts = [rate_text(Lane(queue, stage).target, key, rate, declared) for queue, stage, key, rate in rows]
    return list(_first_waits(server, texts, "key_rate"))


def _key_waits(tx: TaskTransaction) -> Queries[list[LimitWait]]:
    """Find the keys whose `limit` is used up by running functions, and that have more tasks."""
    rows = yield from query(
        "SELECT server, key, slots FROM (SELECT MIN(server) AS server, key, MIN(key_limit) AS slots, COUNT(*) AS held "
        "FROM palm_tasks WHERE namespace = ? AND key_holder IS NOT NULL GROUP BY key) AS holders WHERE held >= slots "
        "AND (SELECT 1 FROM palm_tasks WHERE namespace = ? AND key = holders.key AND is_blocked = 1 "
        "AND finished_at IS NULL LIMIT 1) = 1 ORDER BY key",
        [tx.namespace, tx.namespace],
    )
    texts: dict[str, list[str]] = {}
    for server, key, slots in rows:
        texts.setdefault(server, []).append(f"{key_text(key)} is at its limit of {slots:,} at once")
    return [wait for server in texts for wait in _first_waits(server, texts[server], "limit")]


def _first_waits(server: str, texts: list[str], option: str) -> Iterator[LimitWait]:
    texts = list(dict.fromkeys(texts))
    if len(texts) > MAX_NAMED_KEYS + 1:
        texts[MAX_NAMED_KEYS:] = [f"{len(texts) - MAX_NAMED_KEYS:,} more keys are waiting for their {option}"]
    return (LimitWait(server, text) for text in texts)


def slots_text(target: Stage, limit: int, held: int) -> str:
    if held < limit:
        return f"{target} has a limit of {limit:,} at once, and is running {held:,}"
    return f"{target} is at its limit of {limit:,} at once"


def rate_text(target: Stage, key: str, own_rate: float | None, declared: dict[Stage, Limits]) -> str:
    rate = own_rate or declared.get(target, Limits()).key_rate
    value = f" of {format_rate(rate)}" if rate else ""
    return f"{key_text(key)} is waiting for its key_rate{value} at {target}"
