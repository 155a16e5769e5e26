"""The SQL with which clients add, read, cancel, replay and pause tasks.

`counts`, `workers` and `explanations` report on a table, and the dispatcher's SQL is in `claims`.
"""

from __future__ import annotations

import os
import time
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import islice
from typing import Any, Collection, Iterator, NamedTuple, Sequence

import msgspec

from palm.core.route import Route
from palm.errors import (
    BadRequest,
    JobCancelled,
    NoSuchTask,
)
from palm.payloads.declared import StringForm
from palm.ports.journal import Journal, Row, Statement, Transaction, confirmed_reads
from palm.tasks import blocking, conditions
from palm.tasks.compensations import Compensation, compensations_of
from palm.tasks.failed_stage import STAGE_COLUMNS, FailedStage, MissingInput, failed_stage_of
from palm.tasks.incidents import Incident
from palm.tasks.insertion import Insertion
from palm.tasks.notices import CANCELLED, work_channel
from palm.tasks.records import (
    NOWHERE,
    TaskInfo,
    decode_error,
    encode_try,
    function_pattern,
    parse_queue,
    route_pattern,
)
from palm.tasks.replay_risks import FAILED_TASK_COLUMNS, FailedTask, unreplayable_error
from palm.tasks.requests import EnqueueOptions, NewTask
from palm.tasks.roster import DISPATCHER_TIMEOUT_S
from palm.tasks.states import IS_FINISHED, IS_NOT_NEEDED, IS_PAST_KEEP, STATES, state_named
from palm.tasks.stored_tasks import INFO_COLUMNS, StoredRequest, StoredTask, info_of
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, first_column, task_transaction
from palm.wire.metadata import decode_metadata

MAX_SETTLE_ROUNDS = 100
"""How far a client follows a chain of dependents that fail one after another."""

_STORED_COLUMNS = f"number, result_count, result_form, result, dispatcher, {INFO_COLUMNS}"
_NOT_EXPIRED = f"NOT {IS_PAST_KEEP}"
_ON_ROUTE = "(REPLACE(queue, ?, '') <> queue OR name = ?)"
"""The SQL condition that a task's route includes the function of a `function_pattern`, or that it has this name."""


class _CancelRow(NamedTuple):
    """The columns of a task that is about to be cancelled."""

    number: int
    id: str
    server: str
    state: str
    dispatcher: str
    started_at: float | None
    is_watched: int


class Deletion(NamedTuple):
    """How many failed tasks were deleted, and how many were kept for the unfinished tasks that follow them."""

    deleted: int
    kept: int


class TaskTable:
    """The tasks of one namespace. Every method blocks, and raises JournalError if the journal fails."""

    def __init__(self, journal: Journal, namespace: str) -> None:
        self.journal = journal
        self.namespace = namespace

    def add(self, request: EnqueueOptions, tasks: Sequence[NewTask]) -> list[str]:
        """Commit tasks, and return their ids. Raises NoSuchTask if a task in `after=` does not exist."""
        insertion = Insertion(self.journal.dialect, self.namespace, request, tasks)
        if request.after_ids is None:
            with self.journal.transaction() as raw:
                return insertion.run(raw)
        with self.transaction() as tx:
            # Record the dependencies now, so that the tasks in `after=` are kept until their outcomes have been seen.
            [(last,)] = tx.execute("SELECT COALESCE(MAX(number), 0) FROM palm_tasks")
            ids = insertion.run(tx.raw)
            sql = "SELECT number, id FROM palm_tasks WHERE number > ? AND namespace = ? AND needs_check = 1"
            wanted = set(ids)
            added = [number for number, id in tx.execute(sql, [last, self.namespace]) if id in wanted]
            if added and (missing := blocking.missing_parent(tx, min(added))) is not None:
                raise self.no_such_task(missing)
            if request.when != "done":
                conditions.record_parents(tx, added)
            blocking.advance(tx, added)
        self.settle(added)
        return ids

    def info(self, id: str) -> TaskInfo:
        return info_of(self._read(id, INFO_COLUMNS))

    def read(self, id: str) -> StoredTask:
        """Return a task with its results."""
        return _stored_task(self._read(id, _STORED_COLUMNS))

    def read_with_payload(self, id: str) -> tuple[StoredTask, bytes]:
        row = self._read(id, f"payload, {_STORED_COLUMNS}")
        return _stored_task(row[1:]), bytes(row[0])

    def route(self, id: str) -> Route:
        return parse_queue(self.look_up(id, "queue")[0]).route

    def request(self, id: str) -> StoredRequest:
        queue, payload, metadata = self.look_up(id, "queue, payload, metadata")
        return StoredRequest(parse_queue(queue).route, bytes(payload), decode_metadata(metadata).headers)

    def _read(self, id: str, columns: str) -> Row:
        """Return a task's columns. If its time to start has passed, fail it first, because there may be no dispatcher
        to do that.
        """
        deadline = f"CASE WHEN {blocking.CAN_EXPIRE} THEN start_by END"
        number, start_by, *values = self.look_up(id, f"number, {deadline}, {columns}")
        if start_by is None or start_by > time.time():
            return tuple(values)
        with self.transaction() as tx:
            expired = blocking.expire(tx, [number])
        self.settle(expired)
        return self.look_up(id, columns)

    def payload(self, id: str) -> bytes:
        return bytes(self.look_up(id, "payload")[0])

    def failed_stage(self, id: str) -> FailedStage | MissingInput | None:
        """Return the stage at which a task has failed, or None if the task has not."""
        row = self.look_up(id, f"error IS NOT NULL, {STAGE_COLUMNS}")
        return failed_stage_of(row[1:]) if row[0] else None

    def cancel(self, id: str) -> bool:
        """Cancel the task with this id. Returns False if the task had already finished."""
        return self._cancel(self.look_up(id, "number")) > 0

    def cancel_all(self, state: str | None = None, server: str | None = None, function: str = "") -> int:
        """Cancel the unfinished tasks that match, as in `latest`, and return how many were cancelled.

        The newest are cancelled first, in several transactions, so that no task is unblocked only to be cancelled.
        """
        if state not in (None, "waiting", "running"):
            raise BadRequest(f"state is {state!r:.80}; only a 'waiting' or 'running' task can be cancelled")
        states = [name for name in _stored_states(state) if not STATES[name].is_final]
        numbers = self._numbers(states, server, function)[::-1]
        return sum(self._cancel(batch, states) for batch in batches(numbers))

    def _cancel(self, numbers: Collection[int], states: Collection[str] = STATES) -> int:
        with self.transaction() as tx:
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
        self.settle([task.number for task in tasks if task.is_watched])
        return len(tasks)

    def replay(
        self, id: str, routes: Collection[Route] | None = None, *, resumes: bool = False, may_repeat: bool = False
    ) -> None:
        """Queue a failed task again, along with the tasks that failed because of it. If `routes` is given, those with
        another route stay failed. With `resumes`, it starts at the failed stage. If that stage's input is missing,
        `may_repeat` lets it start at the last stage whose input is stored.

        Raises BadRequest if the task has not failed, or cannot be replayed.
        """
        with self.transaction() as tx:
            number, state, replay_from = self.find(tx.raw, id, "number, state, replay_from")
            if (public := state_named(state).public) != "failed":
                raise BadRequest(f"task {id!r} is {public}; only a failed task can be replayed")
            if replay_from == NOWHERE:
                raise unreplayable_error(id)
            if resumes and not may_repeat:
                self._require_stage_input(tx, id)
            replayed = blocking.replay(tx, [number], routes, resumes=resumes)
        self.settle(replayed)

    def _require_stage_input(self, tx: TaskTransaction, id: str) -> None:
        sql, values = self._query_by_id(id, FAILED_TASK_COLUMNS)
        lock = "FOR NO KEY UPDATE" if tx.skip_locked else ""
        for row in tx.execute(f"{sql} AND error IS NOT NULL {lock}", values):
            if refusal := FailedTask._make(row).refusal_to_resume():
                raise refusal

    def failed_numbers(
        self, server: str | None = None, function: str = "", incident: Incident | None = None
    ) -> list[int]:
        """List the row numbers of the failed tasks that match, except cancelled ones, oldest first."""
        return self._numbers(["failed"], server, function, incident)

    def count_failed_dependents(self, server: str | None, function: str, incident: Incident) -> int:
        """Count the tasks that have failed because of a parent that matches, and do not match themselves."""
        numbers = self._numbers(["failed"], server, function, incident, blocking.CAN_BE_REPLAYED)
        dependents: set[int] = set()
        for batch in batches(numbers):
            with self.transaction() as tx:
                dependents.update(blocking.failed_dependents(tx, batch))
        return len(dependents.difference(numbers))

    def routes_of_replay(self, id: str) -> set[Route]:
        """Return the routes of the tasks that `replay` would queue."""
        with self.transaction() as tx:
            number, queue = self.find(tx.raw, id, "number, queue")
            routes, found = {number: parse_queue(queue).route}, {number}
            while found:
                dependents = blocking.failed_dependents(tx, found)
                found = dependents.keys() - routes.keys()
                routes |= dependents
        return set(routes.values())

    def compensations(self, ids: Collection[str]) -> list[Compensation]:
        """List the `when` tasks that have followed the failure of a task which `replay` would queue for these ids."""
        with self.transaction() as tx:
            rows = [self.find(tx.raw, id, f"number, {blocking.CAN_BE_REPLAYED}") for id in ids]
            return compensations_of(tx, [number for number, can_be_replayed in rows if can_be_replayed])

    def compensations_of_failed(
        self, server: str | None = None, function: str = "", incident: Incident | None = None
    ) -> list[Compensation]:
        """Like `compensations`, for the tasks that `replay_failed` would queue."""
        found: list[Compensation] = []
        for batch in batches(self._numbers(["failed"], server, function, incident, blocking.CAN_BE_REPLAYED)):
            with self.transaction() as tx:
                found += compensations_of(tx, batch, with_dependents=incident is None)
        return list(dict.fromkeys(found))  # a dependent can be reached from several batches

    def replay_failed(self, server: str | None = None, function: str = "", incident: Incident | None = None) -> int:
        """Queue the failed tasks that match again, except cancelled ones and those that `replay` refuses. Returns how
        many there were. With an `incident`, their dependents stay failed unless they match too.
        """
        numbers = self._numbers(["failed"], server, function, incident, blocking.CAN_BE_REPLAYED)
        for batch in batches(numbers):
            with self.transaction() as tx:
                replayed = blocking.replay(tx, batch, None if incident is None else ())
            self.settle(replayed)
        return len(numbers)

    def delete(self, id: str) -> None:
        """Delete a task, which also cancels it."""
        with self.transaction() as tx:
            number, server = self.find(tx.raw, id, "number, server")
            watched = _delete(tx, [number])
            tx.notify(server, CANCELLED)
        self.settle(watched)

    def delete_failed(
        self, server: str | None = None, function: str = "", incident: Incident | None = None
    ) -> Deletion:
        """Delete the failed tasks that match, except cancelled ones.

        A task that an unfinished one lists in `after` is kept. Its id would be free, so a saga would add it again.
        """
        # The update locks the rows, and leaves out those that have been replayed in the meantime.
        lock = "UPDATE palm_tasks SET needs_check = needs_check WHERE state || '' = 'failed' AND number {numbers}"
        unneeded = f"SELECT number FROM palm_tasks WHERE {IS_NOT_NEEDED} AND number {{numbers}}"
        numbers = self.failed_numbers(server, function, incident)
        with self.reading() as tx:  # as after enqueueing in the user's transaction
            unrecorded = {*blocking.unrecorded_parents(tx), *first_column(conditions.unrecorded_parents(tx))}
        deleted = kept = 0
        for batch in batches(numbers):
            with self.transaction() as tx:
                failed = first_column(tx.for_tasks(f"{lock} RETURNING number", batch))
                to_delete = first_column(tx.for_tasks(unneeded, set(failed) - unrecorded))
                watched = _delete(tx, to_delete) if to_delete else []
            self.settle(watched)
            deleted += len(to_delete)
            kept += len(failed) - len(to_delete)
        return Deletion(deleted, kept)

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
            sql = "SELECT DISTINCT server FROM palm_dispatchers WHERE namespace = ? AND seen_at > ? ORDER BY server"
            for (server,) in tx.execute(sql, [self.namespace, time.time() - DISPATCHER_TIMEOUT_S]):
                tx.notify(work_channel(self.namespace, server))
        return sorted(resumed for (resumed,) in rows)

    def paused(self) -> list[str]:
        """List the targets that are paused."""
        [rows] = self.journal.read([("SELECT target FROM palm_task_pauses WHERE namespace = ?", [self.namespace])])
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
                where, values = self.condition(tx, states, server, function)
            rows = tx.execute(
                f"SELECT {INFO_COLUMNS} FROM palm_tasks WHERE number IN (SELECT number FROM palm_tasks WHERE {where} "
                "ORDER BY number DESC LIMIT ?) ORDER BY number DESC",
                [*values, limit],
            )
        return list(map(info_of, rows))

    def latest_of_incident(
        self, state: str, server: str | None, limit: int, function: str, incident: Incident
    ) -> list[TaskInfo]:
        """Like `latest`, but without cancelled tasks, which `replay_failed` and `delete_failed` leave alone."""
        states = [stored for stored in _stored_states(state) if stored != "cancelled"]
        numbers = list(islice(self._newest_numbers(states, server, function, incident), limit))
        return [info_of(row[1:]) for row in self.rows(INFO_COLUMNS, numbers)]

    def _numbers(
        self,
        states: Sequence[str],
        server: str | None,
        function: str,
        incident: Incident | None = None,
        also: str = "TRUE",
    ) -> list[int]:
        return sorted(self._newest_numbers(states, server, function, incident or Incident(), also))

    def _newest_numbers(
        self, states: Sequence[str], server: str | None, function: str, incident: Incident, also: str = "TRUE"
    ) -> Iterator[int]:
        """Iterate over the tasks that match, newest first. Errors are read only as far as the caller iterates."""
        of_incident, times = incident.condition()
        with confirmed_reads(), self.journal.transaction(read_only=True) as tx:
            where, values = self.condition(tx, states, server, function)
            sql = f"SELECT number FROM palm_tasks WHERE {where} AND {of_incident} AND {also}"
            numbers = sorted(first_column(tx.execute(sql, [*values, *times])), reverse=True)
        if not incident.error_text:
            return iter(numbers)
        rows = self.rows("id, error", numbers)
        return (number for number, id, error in rows if error and incident.matches_error(id, decode_error(error)))

    def rows(self, columns: str, numbers: Sequence[int]) -> Iterator[Row]:
        """Yield the number and the columns of each of the tasks that still exists, in the given order."""
        sql = f"SELECT number, {columns} FROM palm_tasks WHERE number {{numbers}}"
        for batch in batches(numbers):
            with confirmed_reads(), self.journal.transaction(read_only=True) as raw:
                tx = TaskTransaction(raw, self.journal.dialect, self.namespace)
                rows = {row[0]: row for row in tx.for_tasks(sql, batch)}
            yield from (rows[number] for number in batch if number in rows)

    def condition(
        self, tx: Transaction, states: Sequence[str], server: str | None, function: str
    ) -> tuple[str, list[Any]]:
        """Return the SQL condition for the tasks that match, as in `latest`, and its parameters."""
        servers = [server, *later_servers(tx, self.namespace, server)] if server else self.servers(tx) or [""]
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

    def transaction(self) -> AbstractContextManager[TaskTransaction]:
        return task_transaction(self.journal, self.namespace)

    @contextmanager
    def reading(self) -> Iterator[TaskTransaction]:
        """Open a read-only transaction, which holds up no worker."""
        with confirmed_reads(), self.journal.transaction(read_only=True) as raw:
            tx = TaskTransaction(raw, self.journal.dialect, self.namespace)
            tx.prefer_indexes()
            tx.plan_afresh()
            yield tx

    def settle(self, numbers: Collection[int]) -> None:
        """Unblock or fail the tasks that wait for these, and so on. Dispatchers finish whatever is left."""
        with suppress(*self.journal.failures):  # the caller's own change has been committed
            for _ in range(MAX_SETTLE_ROUNDS):
                before, numbers = set(numbers), blocking.settle(self.transaction, numbers)
                if numbers == before:
                    break

    def look_up(self, id: str, columns: str) -> Row:
        """Like `find`, in a transaction of its own."""
        [rows] = self.journal.read([self._query_by_id(id, columns)])
        if rows:
            return rows[0]
        with self.journal.transaction(read_only=True) as tx:  # confirms the answer NoSuchTask
            return self.find(tx, id, columns)

    def servers(self, tx: Transaction) -> list[str]:
        """List the servers that have tasks. The query costs one database index lookup per server."""
        return _servers_where(tx, "namespace = ?", self.namespace)

    def find(self, tx: Transaction, id: str, columns: str) -> Row:
        """Return columns of a task. Raises NoSuchTask if it does not exist, or is past its `keep`."""
        rows = tx.execute(*self._query_by_id(id, columns))
        if not rows:
            raise self.no_such_task(id)
        return rows[0]

    def _query_by_id(self, id: str, columns: str) -> Statement:
        sql = f"SELECT {columns} FROM palm_tasks WHERE namespace = ? AND id = ? AND {_NOT_EXPIRED}"
        return sql, [self.namespace, id, time.time()]

    def no_such_task(self, id: str) -> NoSuchTask:
        return NoSuchTask(
            f"there is no task {id!r} in namespace {self.namespace!r} of the journal {self.journal.url}: "
            "it was never enqueued, was deleted, or has expired (see `keep`)"
        )


def later_servers(tx: Transaction, namespace: str, server: str) -> list[str]:
    """List the other servers that have tasks whose routes begin at `server`. This costs one index lookup for each."""
    return _servers_where(tx, "namespace = ? AND first_server = ?", namespace, server)


def _servers_where(tx: Transaction, where: str, *values: str) -> list[str]:
    next_server = f"SELECT server FROM palm_tasks WHERE {where} AND server > previous ORDER BY server LIMIT 1"
    first_server = f"SELECT server FROM palm_tasks WHERE {where} AND server > '' ORDER BY server LIMIT 1"
    rows = tx.execute(
        f"SELECT previous FROM (WITH RECURSIVE servers (previous) AS (SELECT ({first_server}) UNION ALL "
        f"SELECT ({next_server}) FROM servers WHERE previous IS NOT NULL) SELECT previous FROM servers) AS found",
        [*values, *values],
    )
    return [server for (server,) in rows if server is not None]


def batches(numbers: Sequence[int]) -> list[Sequence[int]]:
    return [numbers[start : start + MAX_SWEEP_TASKS] for start in range(0, len(numbers), MAX_SWEEP_TASKS)]


def _delete(tx: TaskTransaction, numbers: Collection[int]) -> list[int]:
    """Delete tasks, and return those to settle."""
    conditions.keep_if_running(tx, numbers)
    tx.for_tasks("DELETE FROM palm_tasks WHERE number {numbers}", numbers)
    tx.notify_finished(numbers)
    # The trigger `palm_guard_delete` keeps the row of a watched task.
    return first_column(tx.for_tasks("SELECT number FROM palm_tasks WHERE number {numbers}", numbers))


def _stored_task(row: Row) -> StoredTask:
    number, count, form, result, dispatcher, *rest = row
    results = [] if not count else [result] if count == 1 else msgspec.msgpack.decode(result)
    return StoredTask(number, info_of(rest), results, StringForm(form or StringForm.OTHER), dispatcher)


def _stored_states(state: str | None) -> list[str]:
    states = [name for name, stored in STATES.items() if state in (None, stored.public)]
    if not states:
        raise BadRequest(f"state is {state!r:.80}; it must be 'waiting', 'running', 'done' or 'failed'")
    return states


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
