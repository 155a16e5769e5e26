"""Says in words why a task, or a server's backlog, is not finished yet."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from typing import NamedTuple

from palm.errors import NoSuchTask
from palm.runtime.client.running_jobs import duration_text
from palm.tasks.async_limit import limit_message
from palm.tasks.commands import palm_command
from palm.tasks.counts import Backlog
from palm.tasks.limit_use import Limits, declared_limits, held_slots, limit_waits, rate_text, slots_text
from palm.tasks.pauses import holding_pauses
from palm.tasks.records import (
    SCHEDULE_KEY,
    Lane,
    TaskInfo,
    key_text,
    parse_queue,
)
from palm.tasks.states import is_deleted
from palm.tasks.stored_tasks import INFO_COLUMNS, info_of
from palm.tasks.table import TaskTable, server_of
from palm.tasks.transaction import TaskTransaction
from palm.tasks.workers import functions_at_limit, has_dispatcher, missing_functions

MAX_HOLDERS = 50
MAX_NAMED_HOLDERS = 3
"""How many holders of its key the explanation of a waiting task names."""

_OVERDUE_PARENT = (
    "SELECT id, holder FROM palm_tasks WHERE number = (SELECT parent FROM palm_task_parents WHERE task = ? AND "
    "(SELECT finished_at IS NOT NULL AND holder IS NOT NULL FROM palm_tasks WHERE number = parent) LIMIT 1)"
)

_FIRST_OCCUPANT = (
    "SELECT {columns} FROM palm_tasks WHERE namespace = ? AND key = ? AND finished_at IS NULL "
    "AND is_blocked BETWEEN 0 AND 0 AND {where} ORDER BY is_blocked, number LIMIT 1"
)
_IDLE_OCCUPANT = _FIRST_OCCUPANT.format(
    columns="id",
    where="is_unordered = 0 AND state || '' = 'scheduled' AND due_at > ? AND due_at <> COALESCE(paced_until, 0)",
)
_QUEUED_OCCUPANT = _FIRST_OCCUPANT.format(
    columns=f"queue, resume_stage, is_split, {INFO_COLUMNS}",
    where="(state || '' = 'ready' OR (state || '' = 'scheduled' AND due_at = paced_until))",
)


class Holder(NamedTuple):
    """A task whose function has not returned, and holds up other work. `id` is "" if the task was deleted.

    If `is_overdue`, the task has timed out or was cancelled. Otherwise it is running, and has a key that is in demand.
    """

    id: str
    server: str
    route: str
    key: str | None
    instance: str
    running_s: float
    attempts: int
    is_overdue: bool

    def __str__(self) -> str:
        task = f"task {self.id!r}" if self.id else "a deleted task"
        holds = "" if self.key is None else f", and holds {key_text(self.key)}"
        state = "has timed out or was cancelled, but its function is" if self.is_overdue else "is"
        attempt = f" (attempt {self.attempts:,})" if self.attempts > 1 else ""
        return (
            f"{task} for {self.route} {state} still running on {self.instance} "
            f"after {duration_text(max(0, round(self.running_s)))}{attempt}{holds}"
        )


def explain(table: TaskTable, info: TaskInfo, *, names_journal: bool = True) -> str:
    """Explain why an unfinished task has no result yet. `names_journal` allows the text to have the journal's URL."""
    [server], now = table.look_up(info.id, "server"), time.time()
    if not has_dispatcher(table, server):
        return no_dispatcher_message(table, server, names_journal=names_journal)
    if info.due_at is not None and (reason := _why_paced(table, info)):
        return reason
    if info.due_at is not None and info.due_at > now:
        wait = duration_text(round(info.due_at - now))
        if info.tries:
            return f"it will be retried in {wait}, because {info.tries[-1].error}"
        return f"it is delayed, and due in {wait}"
    if info.state == "waiting" and (reason := _why_held(table, info)):
        return reason
    if info.state == "running" and info.started_at is not None:
        return f"it has been running for {duration_text(max(0, round(now - info.started_at)))}"
    return _unclaimed_message(server)


def explain_backlog(table: TaskTable, backlog: Backlog) -> str:
    """Say what a server's unfinished tasks are waiting for."""
    if backlog.is_stranded:
        return no_dispatcher_message(table, backlog.server)
    paused = [target for target in table.paused() if target.partition(".")[0] in ("", backlog.server)]
    running = f"{backlog.dispatchers} dispatcher{'s are' if backlog.dispatchers > 1 else ' is'} running"
    pauses = [paused_message(table, target) for target in paused]
    limits = [wait.text for wait in limit_waits(table, [backlog.server])]
    limits += map(limit_message, functions_at_limit(table, backlog.server))
    return "; ".join([running, *pauses, *limits, *missing_functions(table, backlog.server).values()])


def _why_paced(table: TaskTable, info: TaskInfo) -> str:
    with table.journal.transaction(read_only=True) as raw:
        is_paced, key, rate, *lane = table.find(
            raw, info.id, "paced_until = due_at, key, key_rate, queue, resume_stage"
        )
        if not is_paced:
            return ""
        tx = TaskTransaction(raw, table.journal.dialect, table.namespace)
        return rate_text(Lane(*lane).target, key, rate, tx.run(declared_limits(tx.namespace)))


def _why_held(table: TaskTable, info: TaskInfo) -> str:
    with table.journal.transaction(read_only=True) as tx:
        columns = "number, key, holder, run_when, queue, resume_stage, is_split"
        number, key, holder, when, *lane = table.find(tx, info.id, columns)
        [(count, first)] = tx.execute(
            "SELECT COUNT(*), MIN(parent_id) FROM palm_task_dependencies WHERE task = ?", [number]
        )
        overdue = tx.execute(_OVERDUE_PARENT, [number]) if when else []
    if overdue:
        [(parent, instance)] = overdue
        task = "a deleted task" if is_deleted(parent) else f"task {parent!r}"
        return f"it is waiting for the function of {task} in its after= to return on {instance}"
    if when is not None:
        return "it is waiting for the tasks in its after= to end"
    if info.is_blocked and (count or key is None):
        return f"it is waiting for {count:,} of the tasks in its after=, such as {first!r}"
    if holder is not None:
        return f"it is waiting for its earlier run on {holder} to return"
    if info.is_blocked:
        return _why_without_slot(table, info, key)
    return _why_unclaimed(table, info, Lane(*lane))


def _why_without_slot(table: TaskTable, info: TaskInfo, key: str) -> str:
    with table.reading() as tx:
        [is_unordered] = table.find(tx.raw, info.id, "is_unordered")
        idle = tx.execute(_IDLE_OCCUPANT, [table.namespace, key, tx.now])
        queued = tx.execute(_QUEUED_OCCUPANT, [table.namespace, key])
    awaited = "a free slot of" if is_unordered and not queued else "an earlier task with"
    turn = f"it is waiting for {awaited} {key_text(key)}"
    if info.limit is not None:
        turn += f", which has a limit of {info.limit:,}"
    hint = "task {!r} keeps its slot during a retry, snooze or delay, which ordered=False would prevent"
    causes = [_why_ahead(table, info_of(row[3:]), Lane(*row[:3])) for row in queued]
    causes += map(str, holders(table, key)[:MAX_NAMED_HOLDERS])
    return "; ".join([turn, *causes, *(hint.format(id) for (id,) in idle)])


def _why_ahead(table: TaskTable, earlier: TaskInfo, lane: Lane) -> str:
    """Explain why a task that has a slot of its key is not running."""
    reason = _why_unclaimed(table, earlier, lane)
    if earlier.due_at is not None:
        with suppress(NoSuchTask):  # it may have been deleted meanwhile
            reason = _why_paced(table, earlier)
    return f"task {earlier.id!r} is ahead of it: {reason or _unclaimed_message(lane.target.server)}"


def _why_unclaimed(table: TaskTable, info: TaskInfo, lane: Lane) -> str:
    paused = table.paused()
    if targets := holding_pauses(paused, lane, info.name):
        return paused_message(table, targets[0])
    if str(lane.target) in functions_at_limit(table, lane.target.server):
        return limit_message(str(lane.target))
    if targets := holding_pauses(paused, lane, info.name, is_whole=True):
        return f"it is held if its stages are sent as messages, because {paused_message(table, targets[0])}"
    return missing_functions(table, server_of(info)).get(info.route) or _why_limited(table, lane)


def _why_limited(table: TaskTable, lane: Lane) -> str:
    with table.journal.transaction(read_only=True) as raw:
        tx = TaskTransaction(raw, table.journal.dialect, table.namespace)
        limit = tx.run(declared_limits(tx.namespace)).get(lane.target, Limits()).limit
        if not limit:
            return ""
        held = tx.run(held_slots(tx.namespace, lane.target))
    text = slots_text(lane.target, limit, held)
    return text if held >= limit else f"{_unclaimed_message(lane.target.server)}; {text}"


def _unclaimed_message(server: str) -> str:
    return (
        "no dispatcher has claimed it yet. Either the workers cannot reach the registry (etcd), or "
        f"server {server!r} is busy or has just died, or another server on the route is missing (see `palm why`)"
    )


def no_dispatcher_message(table: TaskTable, server: str, *, names_journal: bool = True) -> str:
    if re.match(r"django($|[-_])", server):
        return f"no dispatcher is running for server {server!r}: start one with `manage.py palm_worker`"
    command = palm_command("run FILE", table.namespace, journal=table.journal.url if names_journal else "URL")
    return f"no dispatcher is running for server {server!r}: check the name, or start the server with `{command}`"


def paused_message(table: TaskTable, target: str) -> str:
    targets = [target] if target else []
    command = palm_command("tasks resume", table.namespace, *targets)
    return f"the tasks of {target or 'all servers'} are paused: run `{command}`"


def holders(table: TaskTable, key: str | None = None) -> list[Holder]:
    """List the functions that are still running after a timeout or a cancellation, and then those whose key other
    tasks or a schedule are waiting for. Each group is sorted oldest first. A `key` selects only its holder.
    """
    is_overdue = "holder IS NOT NULL AND state <> 'running'"
    # A schedule skips its firings instead of queueing them, so no task waits for its key.
    is_in_demand = (
        "key_holder IS NOT NULL AND state || '' = 'running' AND (SUBSTR(key, 1, ?) = ? OR EXISTS (SELECT 1 "
        "FROM palm_tasks AS later WHERE later.namespace = palm_tasks.namespace AND later.key = palm_tasks.key "
        "AND later.is_blocked = 1 AND later.finished_at IS NULL))"
    )
    of_key, keys = ("TRUE", []) if key is None else ("key = ?", [key])
    queries = []
    for where, values in (is_overdue, []), (is_in_demand, [len(SCHEDULE_KEY), SCHEDULE_KEY]):
        sql = (
            f"SELECT id, server, queue, key, holder, started_at, attempts, state FROM palm_tasks "
            f"WHERE namespace = ? AND {where} AND {of_key} AND started_at IS NOT NULL AND holder IN "
            f"(SELECT id FROM palm_dispatchers WHERE exits_at IS NULL) ORDER BY started_at LIMIT {MAX_HOLDERS}"
        )
        queries.append((sql, [table.namespace, *values, *keys]))
    overdue, in_demand = table.read_by_index(queries)
    return [
        Holder(
            "" if is_deleted(id) else id,
            server,
            parse_queue(queue).text,
            held_key,
            holder,
            time.time() - since,
            attempts,
            state != "running",
        )
        for id, server, queue, held_key, holder, since, attempts, state in overdue + in_demand
    ]
