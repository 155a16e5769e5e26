"""The SQL with which clients add, read, cancel, replay and pause tasks. The dispatcher's SQL is in `claims`."""

from __future__ import annotations

import json
import os
import re
import time
from collections import Counter, defaultdict
from contextlib import AbstractContextManager, suppress
from typing import Any, Collection, Mapping, NamedTuple, Sequence

import msgspec

from palm.core.route import Route
from palm.errors import (
    BadRequest,
    HandlerFailed,
    JobCancelled,
    JournalError,
    NoSuchTask,
    PalmError,
    format_exception_line,
)
from palm.payloads.declared import StringForm
from palm.ports.journal import Journal, Row, Transaction, confirmed_reads, journal_timeout
from palm.runtime.client.running_jobs import duration_text
from palm.tasks import blocking, conditions
from palm.tasks.insertion import Insertion
from palm.tasks.names import IS_DJANGO
from palm.tasks.notices import CANCELLED, work_channel
from palm.tasks.records import (
    MISSING_FUNCTION_WAIT_S,
    NOWHERE,
    SCHEDULE_KEY,
    TaskInfo,
    TaskTry,
    decode_error,
    decode_tries,
    encode_try,
    function_pattern,
    key_text,
    parse_queue,
    route_pattern,
)
from palm.tasks.requests import FOREVER_S, NewTask, Request
from palm.tasks.roster import HEARTBEAT_TIMEOUT_S
from palm.tasks.startable import startable_tasks
from palm.tasks.states import IS_FINISHED, IS_PAST_KEEP, STATES, is_deleted, state_named
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, first_column, task_transaction
from palm.wire.metadata import decode_metadata, decode_progress

DISPATCHER_TIMEOUT_S = 10.0
"""A dispatcher whose last heartbeat is older than this is not reported as running."""

MAX_GROUPED_TASKS = 10_000
"""How many of the latest failed tasks are grouped by their errors."""

CATCH_UP_TIMEOUT_S = 3.0
"""How long a count may spend on the work of missing dispatchers. The next count continues it."""

MAX_HOLDERS = 50
MAX_NAMED_HOLDERS = 3
"""How many holders of its key the explanation of a waiting task names."""

MAX_SETTLE_ROUNDS = 100
"""How far a client follows a chain of dependents that fail one after another."""

_NOT_EXPIRED = f"NOT {IS_PAST_KEEP}"
_ON_ROUTE = "(REPLACE(queue, ?, '') <> queue OR name = ?)"
"""The SQL condition that a task's route includes the function of a `function_pattern`, or that it has this name."""


class _InfoRow(NamedTuple):
    """The columns from which a `TaskInfo` is made."""

    id: str
    state: str
    queue: str
    enqueued_at: float
    due_at: float | None
    keep_s: float
    started_at: float | None
    finished_at: float | None
    attempts: int
    error: str | None
    history: str
    dispatcher: str
    key: str | None
    start_by: float | None
    is_blocked: int
    name: str
    key_limit: int | None
    progress: bytes | None
    uncommitted_progress: bytes | None


_INFO = ", ".join(_InfoRow._fields)


class _CancelRow(NamedTuple):
    """The columns of a task that is about to be cancelled."""

    number: int
    id: str
    server: str
    state: str
    dispatcher: str
    started_at: float | None
    is_watched: int


class StoredTask(NamedTuple):
    """A task as read from the journal, with its row number. `results` is empty unless the task is done."""

    number: int
    info: TaskInfo
    results: list[bytes]
    form: StringForm
    dispatcher: str | None


class StoredRequest(NamedTuple):
    """The arguments with which a task was enqueued."""

    route: Route
    payload: bytes
    headers: Mapping[str, str]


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
    """The failed tasks of one route or Django name that have the same error. `latest` is the id of the newest."""

    route: str
    error: str
    tasks: int
    latest: str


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


class TaskTable:
    """The tasks of one namespace. Every method blocks, and raises JournalError if the journal fails."""

    def __init__(self, journal: Journal, namespace: str) -> None:
        self.journal = journal
        self.namespace = namespace

    def add(self, request: Request, tasks: Sequence[NewTask]) -> list[str]:
        """Commit tasks, and return their ids. Raises NoSuchTask if a task in `after=` does not exist."""
        insertion = Insertion(self.journal.dialect, self.namespace, request, tasks)
        if request.after_ids is None:
            with self.journal.transaction() as raw:
                return insertion.run(raw)
        with self._transaction() as tx:
            # Record the dependencies now, so that the tasks in `after=` are kept until their outcomes have been seen.
            [(last,)] = tx.execute("SELECT COALESCE(MAX(number), 0) FROM palm_tasks")
            ids = insertion.run(tx.raw)
            sql = "SELECT number, id FROM palm_tasks WHERE number > ? AND namespace = ? AND needs_check = 1"
            wanted = set(ids)
            added = [number for number, id in tx.execute(sql, [last, self.namespace]) if id in wanted]
            if added and (missing := blocking.missing_parent(tx, min(added))) is not None:
                raise self._no_such_task(missing)
            if request.when != "done":
                conditions.record_parents(tx, added)
            blocking.advance(tx, added)
        self._settle(added)
        return ids

    def info(self, id: str) -> TaskInfo:
        return _info(self._read(id, _INFO))

    def read(self, id: str) -> StoredTask:
        """Return a task with its results."""
        columns = f"number, result_count, result_form, result, dispatcher, {_INFO}"
        number, count, form, result, dispatcher, *rest = self._read(id, columns)
        results = [] if not count else [result] if count == 1 else msgspec.msgpack.decode(result)
        return StoredTask(number, _info(rest), results, StringForm(form or StringForm.OTHER), dispatcher)

    def route(self, id: str) -> Route:
        return parse_queue(self._look_up(id, "queue")[0]).route

    def request(self, id: str) -> StoredRequest:
        queue, payload, metadata = self._look_up(id, "queue, payload, metadata")
        return StoredRequest(parse_queue(queue).route, bytes(payload), decode_metadata(metadata).headers)

    def _read(self, id: str, columns: str) -> Row:
        """Return a task's columns. If its time to start has passed, fail it first, because there may be no dispatcher
        to do that.
        """
        deadline = f"CASE WHEN {blocking.CAN_EXPIRE} THEN start_by END"
        number, start_by, *values = self._look_up(id, f"number, {deadline}, {columns}")
        if start_by is None or start_by > time.time():
            return tuple(values)
        with self._transaction() as tx:
            expired = blocking.expire(tx, [number])
        self._settle(expired)
        return self._look_up(id, columns)

    def payload(self, id: str) -> bytes:
        return bytes(self._look_up(id, "payload")[0])

    def cancel(self, id: str) -> bool:
        """Cancel the task with this id. Returns False if the task had already finished."""
        return self._cancel(self._look_up(id, "number")) > 0

    def cancel_all(self, state: str | None = None, server: str | None = None, function: str = "") -> int:
        """Cancel the unfinished tasks that match, as in `latest`, and return how many were cancelled.

        The newest are cancelled first, in several transactions, so that no task is unblocked only to be cancelled.
        """
        if state not in (None, "waiting", "running"):
            raise BadRequest(f"state is {state!r:.80}; only a 'waiting' or 'running' task can be cancelled")
        states = [name for name in _stored_states(state) if not STATES[name].is_final]
        numbers, count = self._numbers(states, server, function)[::-1], 0
        for start in range(0, len(numbers), MAX_SWEEP_TASKS):
            count += self._cancel(numbers[start : start + MAX_SWEEP_TASKS], states)
        return count

    def _cancel(self, numbers: Collection[int], states: Collection[str] = STATES) -> int:
        with self._transaction() as tx:
            # The update locks the rows, so that none of them finishes or starts in the meantime.
            rows = tx.for_tasks(
                f"UPDATE palm_tasks SET needs_check = needs_check WHERE NOT {IS_FINISHED} AND number {{numbers}} "
                f"RETURNING {', '.join(_CancelRow._fields)}",
                numbers,
            )
            # A state that only a later release knows counts as waiting.
            tasks = [task for task in map(_CancelRow._make, rows) if task.state in states or task.state not in STATES]
            errors = {task.number: JobCancelled(f"task {task.id!r} was cancelled") for task in tasks}
            tx.fail(errors)
            running = [task for task in tasks if task.state == "running"]
            for task in running:
                entry = encode_try(tx.now, task.dispatcher, errors[task.number], task.started_at)
                tx.raw.defer("UPDATE palm_tasks SET history = history || ? WHERE number = ?", [entry, task.number])
            for server in sorted({task.server for task in running}):
                tx.notify(server, CANCELLED)
        self._settle([task.number for task in tasks if task.is_watched])
        return len(tasks)

    def replay(self, id: str, routes: Collection[Route] | None = None) -> None:
        """Queue a failed task again, along with the tasks that failed because of it. If `routes` is given, those with
        another route stay failed. Raises BadRequest if the task has not failed, or cannot be replayed.
        """
        with self._transaction() as tx:
            number, state, replay_from = self._find(tx.raw, id, "number, state, replay_from")
            if (public := state_named(state).public) != "failed":
                raise BadRequest(f"task {id!r} is {public}; only a failed task can be replayed")
            if replay_from == NOWHERE:
                raise BadRequest(
                    f"task {id!r} cannot be replayed, because an at_most_once stage would run again, and its route "
                    "cannot be resumed after that stage: enqueue the remaining work as a new task"
                )
            replayed = blocking.replay(tx, [number], routes)
        self._settle(replayed)

    def routes_of_replay(self, id: str) -> set[Route]:
        """Return the routes of the tasks that `replay` would queue."""
        with self._transaction() as tx:
            number, queue = self._find(tx.raw, id, "number, queue")
            routes, found = {number: parse_queue(queue).route}, {number}
            while found:
                dependents = blocking.failed_dependents(tx, found)
                found = dependents.keys() - routes.keys()
                routes |= dependents
        return set(routes.values())

    def replay_failed(self, server: str | None = None, function: str = "") -> int:
        """Queue the failed tasks that match again, except cancelled ones and those that `replay` refuses. Returns how
        many there were.
        """
        numbers = self._numbers(["failed"], server, function, blocking.CAN_BE_REPLAYED)
        for start in range(0, len(numbers), MAX_SWEEP_TASKS):
            with self._transaction() as tx:
                replayed = blocking.replay(tx, numbers[start : start + MAX_SWEEP_TASKS])
            self._settle(replayed)
        return len(numbers)

    def delete(self, id: str) -> None:
        """Delete a task, which also cancels it."""
        with self._transaction() as tx:
            number, server = self._find(tx.raw, id, "number, server")
            tx.execute("DELETE FROM palm_tasks WHERE number = ?", [number])
            # The trigger `palm_guard_delete` keeps the row of a watched task.
            watched = first_column(tx.execute("SELECT number FROM palm_tasks WHERE number = ?", [number]))
            tx.notify_finished([number])
            tx.notify(server, CANCELLED)
        self._settle(watched)

    def pause(self, target: str = "") -> None:
        """Stop starting the tasks whose route includes `target`: a server, a `server.function`, or "" for all tasks."""
        with self.journal.transaction() as tx:
            tx.execute(
                "INSERT INTO palm_task_pauses (namespace, target, pattern) VALUES (?, ?, ?) ON CONFLICT DO NOTHING",
                [self.namespace, target, route_pattern(target)],
            )

    def resume(self, target: str = "") -> list[str]:
        """End the pause of `target`, and those of its functions, or all pauses for "". Returns the resumed targets."""
        with self.journal.transaction() as tx:
            rows = tx.execute(
                "DELETE FROM palm_task_pauses WHERE namespace = ? AND REPLACE(pattern, ?, '') <> pattern "
                "RETURNING target",
                [self.namespace, route_pattern(target)],
            )
            for server in self._dispatchers(tx):
                tx.notify(work_channel(self.namespace, server))
        return sorted(resumed for (resumed,) in rows)

    def paused(self) -> list[str]:
        """List the targets that are paused."""
        with self.journal.transaction(read_only=True) as tx:
            rows = tx.execute("SELECT target FROM palm_task_pauses WHERE namespace = ?", [self.namespace])
        return sorted(target for (target,) in rows)

    def latest(
        self,
        state: str | None = None,
        server: str | None = None,
        limit: int = 100,
        function: str = "",
        *,
        with_cancelled: bool = True,
    ) -> list[TaskInfo]:
        """Return the tasks that were enqueued last, newest first.

        Args:
            state: "waiting", "running", "done" or "failed".
            server: The server at which the route starts.
            function: A `server.function`, or only a function's name, anywhere on the route; or a Django task's name.
            with_cancelled: Whether the state "failed" includes cancelled tasks.
        """
        states = [stored for stored in _stored_states(state) if with_cancelled or stored != "cancelled"]
        with self.journal.transaction(read_only=True) as tx:
            if state is None and server is None:
                # The concatenation disables the index, so that the database scans the table backwards instead of
                # sorting.
                where = f"namespace || '' = ? AND {_ON_ROUTE} AND {_NOT_EXPIRED}"
                values = [self.namespace, function_pattern(function), function, time.time()]
            else:
                where, values = self._filter(tx, states, server, function)
            rows = tx.execute(
                f"SELECT {_INFO} FROM palm_tasks WHERE number IN (SELECT number FROM palm_tasks WHERE {where} "
                "ORDER BY number DESC LIMIT ?) ORDER BY number DESC",
                [*values, limit],
            )
        return list(map(_info, rows))

    def error_groups(self, server: str | None = None, function: str = "") -> list[ErrorGroup]:
        """Group the latest failed tasks, except cancelled ones, by route and error. The largest group comes first."""
        with self.journal.transaction(read_only=True) as tx:
            where, values = self._filter(tx, ["failed"], server, function)
            rows = tx.execute(
                "SELECT id, queue, name, error FROM palm_tasks WHERE number IN (SELECT number FROM palm_tasks "
                f"WHERE {where} ORDER BY number DESC LIMIT {MAX_GROUPED_TASKS}) ORDER BY number DESC",
                values,
            )
        groups: dict[tuple[str, str], ErrorGroup] = {}
        for id, queue, name, error in rows:
            key = name or parse_queue(queue).text, _error_summary(id, decode_error(error))
            group = groups.get(key) or ErrorGroup(*key, 0, id)
            groups[key] = group._replace(tasks=group.tasks + 1)
        return sorted(groups.values(), key=lambda group: -group.tasks)

    def _numbers(self, states: Sequence[str], server: str | None, function: str, also: str = "TRUE") -> list[int]:
        with confirmed_reads(), self.journal.transaction(read_only=True) as tx:
            where, values = self._filter(tx, states, server, function)
            return sorted(first_column(tx.execute(f"SELECT number FROM palm_tasks WHERE {where} AND {also}", values)))

    def _filter(
        self, tx: Transaction, states: Sequence[str], server: str | None, function: str
    ) -> tuple[str, list[Any]]:
        servers = [server, *later_servers(tx, self.namespace, server)] if server else self._servers(tx) or [""]
        where = f"namespace = ? AND server IN ({_placeholders(servers)}) AND state IN ({_placeholders(states)})"
        values: list[Any] = [self.namespace, *servers, *states]
        if server:
            where, values = f"{where} AND COALESCE(first_server, server) = ?", [*values, server]
        return f"{where} AND {_ON_ROUTE} AND {_NOT_EXPIRED}", [
            *values,
            function_pattern(function),
            function,
            time.time(),
        ]

    def backlogs(self) -> list[Backlog]:
        """Count the tasks of each server that has tasks or a dispatcher. The query reads one database index entry for
        each task.
        """
        self._catch_up()
        with self.journal.transaction(read_only=True) as tx:
            dispatchers, counts = self._dispatchers(tx), self._count(tx, "server", "TRUE")
        servers = sorted({*dispatchers, *(server for (server,) in counts)})
        return [Backlog(server, dispatchers[server], **counts[server,]) for server in servers]

    def backlogs_by_name(self) -> list[tuple[str, Backlog]]:
        """Count Django's tasks for each dotted name and server."""
        self._catch_up()
        with self.journal.transaction(read_only=True) as tx:
            dispatchers, counts = self._dispatchers(tx), self._count(tx, "server, name", IS_DJANGO)
        return sorted(
            (name, Backlog(server, dispatchers[server], **found)) for (server, name), found in counts.items() if name
        )

    def _catch_up(self) -> None:
        """Expire and unblock the tasks of servers that have no dispatcher to do that, if this process may write."""
        until, first = time.monotonic() + CATCH_UP_TIMEOUT_S, 0
        with suppress(JournalError), journal_timeout(CATCH_UP_TIMEOUT_S):
            while time.monotonic() < until:
                with self.journal.transaction(read_only=True) as raw:
                    tx, dispatchers = TaskTransaction(raw, self.journal.dialect, self.namespace), self._dispatchers(raw)
                    servers = [server for server in self._servers(raw) if not dispatchers[server]]
                    late = [number for server in servers for number in blocking.past_deadline(tx, server)]
                    unchecked = blocking.unchecked(tx, first) if servers else []
                if late:
                    with self._transaction() as tx:
                        unchecked += blocking.expire(tx, late)
                self._settle(unchecked)
                if max(len(late), len(unchecked)) < MAX_SWEEP_TASKS:
                    return
                first = first if late else unchecked[-1] + 1

    def _count(self, tx: Transaction, columns: str, where: str) -> dict[Row, Counter[str]]:
        """Return the counts of `Backlog` for each value of the columns."""
        groups = defaultdict[Row, Counter[str]](Counter)
        for *group, state, count, past_due in tx.execute(
            f"SELECT {columns}, state, COUNT(*), COUNT(*) FILTER (WHERE due_at <= ?) FROM palm_tasks "
            f"WHERE namespace = ? AND {where} GROUP BY {columns}, state",
            [time.time(), self.namespace],
        ):
            counts = groups[tuple(group)]
            if state == "scheduled":
                counts.update(waiting=past_due, delayed=count - past_due)
            elif state_named(state).is_final:
                counts[state] += count - past_due
            else:
                counts[state_named(state).public] += count
        delayed = {server for (server, *_), counts in groups.items() if counts["delayed"]}
        for server in sorted(delayed - self._dispatchers(tx).keys()) if delayed else ():
            for *group, count in tx.execute(
                f"SELECT {columns}, COUNT(*) {startable_tasks(self.journal.dialect)} AND {where} GROUP BY {columns}",
                [self.namespace, server, time.time(), time.time() - DISPATCHER_TIMEOUT_S],
            ):
                groups[tuple(group)].update(waiting=count, delayed=-count)
        running = {server for (server, *_), counts in groups.items() if counts["running"]}
        for server in sorted(running - self._dispatchers(tx).keys()) if running else ():
            for *group, count in tx.execute(  # the next dispatcher takes these over
                f"SELECT {columns}, COUNT(*) FROM palm_tasks WHERE namespace = ? AND server = ? AND state = 'running' "
                f"AND {where} AND dispatcher NOT IN (SELECT id FROM palm_dispatchers WHERE seen_at > ?) "
                f"GROUP BY {columns}",
                [self.namespace, server, time.time() - HEARTBEAT_TIMEOUT_S],
            ):
                groups[tuple(group)].update(waiting=count, running=-count)
        return groups

    def holders(self, key: str | None = None) -> list[Holder]:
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
        instance, rows = "COALESCE(holder, key_holder)", []
        with self.journal.transaction(read_only=True) as tx:
            for where, values in (is_overdue, []), (is_in_demand, [len(SCHEDULE_KEY), SCHEDULE_KEY]):
                rows += tx.execute(
                    f"SELECT id, server, queue, key, {instance}, started_at, attempts, state FROM palm_tasks "
                    f"WHERE namespace = ? AND {where} AND {of_key} AND started_at IS NOT NULL AND {instance} IN "
                    f"(SELECT id FROM palm_dispatchers WHERE exits_at IS NULL) ORDER BY started_at LIMIT {MAX_HOLDERS}",
                    [self.namespace, *values, *keys],
                )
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
            for id, server, queue, held_key, holder, since, attempts, state in rows
        ]

    def has_dispatcher(self, server: str) -> bool:
        with self.journal.transaction(read_only=True) as tx:
            return self._dispatchers(tx)[server] > 0

    def worker_names(self) -> dict[str, str]:
        """Return a name for each running dispatcher's id: its machine, if known, and the start of the id."""
        rows = self._heartbeats("id, machine")
        return {id: f"{machine} ({id[:8]})" if machine else id for _, id, machine in rows}

    def functions(self) -> dict[str, set[str]]:
        """Return the functions of each server that has a dispatcher. A server is left out while one of its dispatchers
        is of release 0.3.0, which does not list them.
        """
        rows = self._heartbeats("functions")
        functions: dict[str, set[str]] = {server: set() for server, _ in rows}
        for server, listed in rows:
            functions[server].update(json.loads(listed or "[]"))
        return {server: names for server, names in functions.items() if (server, None) not in rows}

    def missing_functions(self, server: str) -> dict[str, str]:
        """Return an explanation for each route whose tasks are waiting for a function that no instance has."""
        wait = duration_text(MISSING_FUNCTION_WAIT_S)
        return {
            route: f"tasks for {route} wait up to {wait} for an instance with their function, and then fail: {reason}"
            for name, missing in self._heartbeats("missing")
            if name == server
            for route, reason in json.loads(missing or "{}").items()
        }

    def explain(self, info: TaskInfo) -> str:
        """Explain why an unfinished task has no result yet."""
        [server], now = self._look_up(info.id, "server"), time.time()
        if not self.has_dispatcher(server):
            return self.no_dispatcher_message(server)
        if info.due_at is not None and info.due_at > now:
            wait = duration_text(round(info.due_at - now))
            if info.tries:
                return f"it will be retried in {wait}, because {info.tries[-1].error}"
            return f"it is delayed, and due in {wait}"
        if info.state == "waiting" and (reason := self._why_held(info)):
            return reason
        if info.state == "running" and info.started_at is not None:
            return f"it has been running for {duration_text(max(0, round(now - info.started_at)))}"
        return (
            f"no dispatcher has claimed it yet, because server {server!r} is busy or has just died, or another server "
            "on the route is missing (see `palm why`)"
        )

    def explain_backlog(self, backlog: Backlog) -> str:
        """Say what a server's unfinished tasks are waiting for."""
        if backlog.is_stranded:
            return self.no_dispatcher_message(backlog.server)
        paused = [target for target in self.paused() if target.partition(".")[0] in ("", backlog.server)]
        running = f"{backlog.dispatchers} dispatcher{'s are' if backlog.dispatchers > 1 else ' is'} running"
        return "; ".join([running, *map(paused_message, paused), *self.missing_functions(backlog.server).values()])

    def _why_held(self, info: TaskInfo) -> str:
        with self.journal.transaction(read_only=True) as tx:
            number, queue, key, holder, when = self._find(tx, info.id, "number, queue, key, holder, run_when")
            [(count, first)] = tx.execute(
                "SELECT COUNT(*), MIN(parent_id) FROM palm_task_dependencies WHERE task = ?", [number]
            )
        if when is not None:
            return "it is waiting for the tasks in its after= to end, and for a dispatcher that supports when="
        if info.is_blocked and (count or key is None):
            return f"it is waiting for {count:,} of the tasks in its after=, such as {first!r}"
        if holder is not None:
            return f"it is waiting for its earlier run on {holder} to return"
        if info.is_blocked:
            turn = f"it is waiting for an earlier task with {key_text(key)}"
            if info.limit is not None:
                turn += f", which has a limit of {info.limit:,}"
            return "; ".join([turn, *map(str, self.holders(key)[:MAX_NAMED_HOLDERS])])
        for target in self.paused():
            if route_pattern(target) in queue or target == info.name:
                return paused_message(target)
        return self.missing_functions(server_of(info)).get(info.route, "")

    def no_dispatcher_message(self, server: str) -> str:
        if re.match(r"django($|[-_])", server):
            return f"no dispatcher is running for server {server!r}: start one with `manage.py palm_worker`"
        namespace = "" if self.namespace == "palm" else f" --namespace {self.namespace}"
        return (
            f"no dispatcher is running for server {server!r}: check the name, or start the server with "
            f"`palm run FILE --journal {self.journal.url}{namespace}`"
        )

    def _transaction(self) -> AbstractContextManager[TaskTransaction]:
        return task_transaction(self.journal, self.namespace)

    def _settle(self, numbers: Collection[int]) -> None:
        """Unblock or fail the tasks that wait for these, and so on. Dispatchers finish whatever is left."""
        with suppress(*self.journal.failures):  # the caller's own change has been committed
            for _ in range(MAX_SETTLE_ROUNDS):
                before, numbers = set(numbers), blocking.settle(self._transaction, numbers)
                if numbers == before:
                    break

    def _look_up(self, id: str, columns: str) -> Row:
        with self.journal.transaction(read_only=True) as tx:
            return self._find(tx, id, columns)

    def _heartbeats(self, column: str) -> list[Row]:
        with self.journal.transaction(read_only=True) as tx:
            return self._live_dispatchers(tx, f"server, {column}")

    def _live_dispatchers(self, tx: Transaction, columns: str) -> list[Row]:
        sql = f"SELECT {columns} FROM palm_dispatchers WHERE namespace = ? AND seen_at > ? ORDER BY id"
        return tx.execute(sql, [self.namespace, time.time() - DISPATCHER_TIMEOUT_S])

    def _dispatchers(self, tx: Transaction) -> Counter[str]:
        return Counter(server for (server,) in self._live_dispatchers(tx, "server"))

    def _servers(self, tx: Transaction) -> list[str]:
        """List the servers that have tasks. The query costs one database index lookup per server."""
        servers = [""]
        while rows := tx.execute(
            "SELECT server FROM palm_tasks WHERE namespace = ? AND server > ? ORDER BY server LIMIT 1",
            [self.namespace, servers[-1]],
        ):
            servers.append(rows[0][0])
        return servers[1:]

    def _find(self, tx: Transaction, id: str, columns: str) -> Row:
        rows = tx.execute(
            f"SELECT {columns} FROM palm_tasks WHERE namespace = ? AND id = ? AND {_NOT_EXPIRED}",
            [self.namespace, id, time.time()],
        )
        if not rows:
            raise self._no_such_task(id)
        return rows[0]

    def _no_such_task(self, id: str) -> NoSuchTask:
        return NoSuchTask(
            f"there is no task {id!r} in namespace {self.namespace!r} of the journal {self.journal.url}: "
            "it was never enqueued, was deleted, or has expired (see `keep`)"
        )


def later_servers(tx: Transaction, namespace: str, server: str) -> list[str]:
    """List the other servers that have tasks whose routes begin at `server`. This costs one index lookup for each."""
    servers = [""]
    while rows := tx.execute(
        "SELECT server FROM palm_tasks WHERE namespace = ? AND first_server = ? AND server > ? ORDER BY server LIMIT 1",
        [namespace, server, servers[-1]],
    ):
        servers.append(rows[0][0])
    return servers[1:]


def paused_message(target: str) -> str:
    return f"the tasks of {target or 'all servers'} are paused: run `{f'palm tasks resume {target}'.strip()}`"


def _stored_states(state: str | None) -> list[str]:
    states = [name for name, stored in STATES.items() if state in (None, stored.public)]
    if not states:
        raise BadRequest(f"state is {state!r:.80}; it must be 'waiting', 'running', 'done' or 'failed'")
    return states


def _error_summary(id: str, error: PalmError) -> str:
    """Describe a task's error without the parts that differ for each task."""
    if isinstance(error, HandlerFailed):
        return format_exception_line(error.kind, error.text)
    return format_exception_line(type(error).__name__, str(error).replace(f"task {id!r}", "the task", 1))


def is_missing(journal: Journal) -> bool:
    """Return whether the journal is a SQLite file that does not exist yet. Callers check this first because opening a
    missing SQLite file to read it would create the file.
    """
    return journal.url.startswith("sqlite:///") and not os.path.exists(journal.url.removeprefix("sqlite:///"))


def server_of(info: TaskInfo) -> str:
    """Return the server whose dispatchers send the task."""
    return info.route.partition(".")[0]


def _placeholders(values: Sequence[object]) -> str:
    return ", ".join("?" * len(values))


def _info(values: Sequence[Any]) -> TaskInfo:
    row = _InfoRow._make(values)
    queue, tries = parse_queue(row.queue), decode_tries(row.history)
    # The history has only the tries that failed. A task with `when` can be done without any.
    if row.state == "done" and row.started_at is not None:
        tries += (TaskTry(row.finished_at or 0, row.dispatcher, None, row.started_at),)
    will_be_deleted = row.finished_at is not None and row.keep_s < FOREVER_S
    has_users_key = row.key is not None and not row.key.startswith(SCHEDULE_KEY)
    return TaskInfo(
        id=row.id,
        state=state_named(row.state).public,
        route=queue.text,
        priority=queue.priority,
        enqueued_at=row.enqueued_at,
        due_at=row.due_at if row.state == "scheduled" else None,
        started_at=row.started_at,
        finished_at=row.finished_at,
        expires_at=row.due_at if will_be_deleted else None,
        attempts=row.attempts,
        error=None if row.error is None else decode_error(row.error),
        tries=tries,
        key=row.key if has_users_key else None,
        start_by=row.start_by,
        is_blocked=bool(row.is_blocked) and row.finished_at is None,
        name=row.name,
        limit=row.key_limit,
        progress=decode_progress(row.uncommitted_progress or row.progress),
    )
