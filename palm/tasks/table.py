"""The SQL with which clients add, read, cancel, replay and pause tasks.

`counts`, `workers` and `explanations` report on a table, and the dispatcher's SQL is in `claims`.
"""

from __future__ import annotations

import os
import time
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import islice
from typing import Any, Collection, Iterable, Iterator, NamedTuple, Sequence

import msgspec

from palm.core.route import Route
from palm.errors import (
    BadRequest,
    JobCancelled,
    NoSuchTask,
)
from palm.messaging.replay_refused import ReplayRefused
from palm.payloads.declared import StringForm
from palm.ports.journal import Journal, Row, Statement, Transaction, confirmed_reads
from palm.tasks import blocking, conditions
from palm.tasks.commands import palm_command
from palm.tasks.compensations import conditional_tasks
from palm.tasks.failed_stage import (
    FUNCTION_COLUMNS,
    STAGE_COLUMNS,
    FailedStage,
    MissingInput,
    failed_stage_of,
    is_at_function,
)
from palm.tasks.incidents import Incident
from palm.tasks.insertion import Insertion
from palm.tasks.key_search import NO_NUMBER, has_key
from palm.tasks.notices import CANCELLED, work_channel
from palm.tasks.records import (
    TaskInfo,
    decode_error,
    encode_try,
    function_pattern,
    parse_queue,
    route_pattern,
)
from palm.tasks.requests import EnqueueOptions, NewTask
from palm.tasks.resuming import Replay, ReplayOutcome
from palm.tasks.roster import DISPATCHER_TIMEOUT_S
from palm.tasks.states import IS_FINISHED, IS_NOT_NEEDED, IS_PAST_KEEP, STATES, state_named
from palm.tasks.stored_tasks import INFO_COLUMNS, StoredRequest, StoredTask, info_of, route_of
from palm.tasks.transaction import (
    MAX_SWEEP_TASKS,
    PREFER_INDEXES,
    TaskTransaction,
    first_column,
    number_of,
    task_transaction,
    unindexed,
)
from palm.wire.metadata import decode_metadata

MAX_SETTLE_ROUNDS = 100
"""How far a client follows a chain of dependents that fail one after another."""

_STORED_COLUMNS = f"number, result_count, result_form, result, dispatcher, {INFO_COLUMNS}"
MAX_SHARED_RESULT_BYTES = 32 << 10
"""The largest result that `read_many` returns, because one task's transfer would hold up all the others."""
_SHARED_COLUMNS = _STORED_COLUMNS.replace(
    " result,", f" CASE WHEN length(result) <= {MAX_SHARED_RESULT_BYTES} THEN result END,"
)
_START_BY = f"CASE WHEN {blocking.CAN_EXPIRE} THEN start_by END"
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


class Cancellation(NamedTuple):
    """How many tasks were cancelled, and how many were left because they have `when`, or depend on such a task."""

    cancelled: int
    left: int


class Deletion(NamedTuple):
    """How many failed tasks were deleted, and how many were kept because other tasks need them."""

    deleted: int
    kept: int


class TaskTable:
    """The tasks of one namespace. Every method blocks, and raises JournalError if the journal fails.

    `names_journal` adds `--journal` to suggested commands, for a journal that a shell would not find by itself.
    """

    def __init__(self, journal: Journal, namespace: str, *, names_journal: bool = False) -> None:
        self.journal = journal
        self.namespace = namespace
        self._names_journal = names_journal

    def command(self, words: str, *arguments: str) -> str:
        """Return a shell command for these tasks, as `palm_command` does."""
        options = {"journal": self.journal.url} if self._names_journal else {}
        return palm_command(words, self.namespace, *arguments, **options)

    def add(self, request: EnqueueOptions, tasks: Sequence[NewTask]) -> list[str]:
        """Commit tasks, and return their ids. Raises NoSuchTask if a task in `after=` does not exist."""
        insertion = Insertion(self.journal.dialect, self.namespace, request, tasks)
        if request.after_ids is None:
            with self.journal.transaction() as raw:
                return insertion.run(raw)
        with self.transaction() as tx:
            # Record the dependencies now, so that the tasks in `after=` are kept until their outcomes have been seen.
            [(last,)] = tx.execute("SELECT COALESCE((SELECT number FROM palm_tasks ORDER BY number DESC LIMIT 1), 0)")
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

    def read_many(self, ids: Sequence[str]) -> list[StoredTask | None]:
        """Like `read` for each id, usually in one round trip. A missing task is None, which is not confirmed.
        Large results are left out.
        """
        queries = [self._query_by_id(id, f"number, {_START_BY}, {_SHARED_COLUMNS}") for id in ids]
        found = self.read_by_index(queries)
        if self._expire_overdue([rows[0] for rows in found if rows]):
            found = self.read_by_index(queries)
        return [_stored_task(rows[0][2:]) if rows else None for rows in found]

    def unfinished(self, numbers: Collection[int]) -> dict[int, str]:
        """Return the id of each of these tasks that has not finished, and whose time to start has not passed."""
        sql = f"SELECT number, id, finished_at, {_START_BY} FROM palm_tasks WHERE number {{numbers}}"
        with self.journal.transaction(read_only=True) as raw:
            tx = TaskTransaction(raw, self.journal.dialect, self.namespace)
            tx.prefer_indexes()
            rows = tx.for_tasks(sql, numbers)
        return {number: id for number, id, ended_at, by in rows if ended_at is None and (by is None or by > tx.now)}

    def read_with_payload(self, id: str) -> tuple[StoredTask, bytes]:
        row = self._read(id, f"payload, {_STORED_COLUMNS}")
        return _stored_task(row[1:]), bytes(row[0])

    def route(self, id: str) -> Route:
        return parse_queue(self.look_up(id, "queue")[0]).route

    def request(self, id: str) -> StoredRequest:
        queue, payload, metadata = self.look_up(id, "queue, payload, metadata")
        return StoredRequest(parse_queue(queue).route, bytes(payload), decode_metadata(metadata).headers)

    def _read(self, id: str, columns: str) -> Row:
        row = self.look_up(id, f"number, {_START_BY}, {columns}")
        return self.look_up(id, columns) if self._expire_overdue([row]) else row[2:]

    def _expire_overdue(self, rows: Iterable[Row]) -> bool:
        """Fail the tasks whose time to start has passed, because there may be no dispatcher to do that.

        Each row begins with a task's number and `_START_BY`. Returns whether any was overdue.
        """
        overdue = [number for number, start_by, *_ in rows if start_by is not None and start_by <= time.time()]
        if overdue:
            with self.transaction() as tx:
                expired = blocking.expire(tx, overdue)
            self.settle(expired)
        return bool(overdue)

    def payload(self, id: str) -> bytes:
        return bytes(self.look_up(id, "payload")[0])

    def failed_stage(self, id: str) -> FailedStage | MissingInput | None:
        """Return the stage at which a task has failed, or None if the task has not."""
        row = self.look_up(id, f"error IS NOT NULL, {STAGE_COLUMNS}")
        return failed_stage_of(row[1:]) if row[0] else None

    def cancel(self, id: str) -> bool:
        """Cancel the task with this id. Returns False if the task had already finished."""
        return self._cancel(self.look_up(id, "number")) > 0

    def cancel_all(
        self, state: str | None = None, server: str | None = None, function: str = "", *, key: str | None = None
    ) -> Cancellation:
        """Cancel the unfinished tasks that match, as in `latest`. Unless `function` names them, it leaves the tasks
        with `when` and their dependents, because a cancelled step may need its compensation.

        The newest are cancelled first, in several transactions, so that no task is unblocked only to be cancelled.
        """
        if state not in (None, "waiting", "running"):
            raise BadRequest(f"state is {state!r:.80}; only a 'waiting' or 'running' task can be cancelled")
        states = [name for name in _stored_states(state) if not STATES[name].is_final]
        numbers = self._numbers(states, server, function, key)[::-1]
        with self.reading() as tx:
            left = set() if function else conditional_tasks(tx, numbers)
        numbers = [number for number in numbers if number not in left]
        return Cancellation(sum(self._cancel(batch, states, function) for batch in batches(numbers)), len(left))

    def _cancel(self, numbers: Collection[int], states: Collection[str] = STATES, function: str = "") -> int:
        with self.transaction() as tx:
            # The update locks the rows, so that none of them finishes or starts in the meantime.
            rows = tx.for_tasks(
                f"UPDATE palm_tasks SET needs_check = needs_check WHERE NOT {IS_FINISHED} AND number {{numbers}} "
                f"RETURNING {', '.join(_CancelRow._fields)}",
                numbers,
            )
            # A state that only a later release knows counts as waiting.
            tasks = [task for task in map(_CancelRow._make, rows) if task.state in states or task.state not in STATES]
            if function:  # a pipeline may have moved on since it was listed
                sql = f"SELECT number, {FUNCTION_COLUMNS} FROM palm_tasks WHERE number {{numbers}}"
                matching = set(_at_function(tx.for_tasks(sql, numbers), function))
                tasks = [task for task in tasks if task.number in matching]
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
        self, id: str, routes: Collection[Route] | None = None, *, resume: bool = True, safe: bool = True
    ) -> ReplayOutcome:
        """Like `replay_ids` for one task. Raises ReplayRefused, or BadRequest if the task has not failed."""
        outcome = self.replay_ids([id], routes, resume=resume, safe=safe)
        if error := outcome.refused.get(id) or outcome.not_failed.get(id):
            raise error
        return outcome

    def refusal_to_replay(self, id: str) -> ReplayRefused | None:
        """Return the refusal that `replay` would raise, without replaying the task."""
        with self.reading() as tx:
            [number] = self.find(tx.raw, id, "number")
            replay = Replay([number], is_by_id=True, routes=(), resume=True, safe=True, command=self.command)
            replay.plan(tx)
            return replay.refusal_of(tx, number)

    def replay_ids(
        self, ids: Collection[str], routes: Collection[Route] | None = None, *, resume: bool = True, safe: bool = True
    ) -> ReplayOutcome:
        """Queue failed tasks again, along with the tasks that failed because of them. If `routes` is given, dependents
        with another route stay failed. Raises NoSuchTask, and changes nothing, if an id is unknown.
        """
        with self.reading() as tx:
            found = {id: self.find(tx.raw, id, "number, state") for id in ids}
            failed = {number for number, state in found.values() if state_named(state).public == "failed"}
            replay = Replay(failed, is_by_id=True, routes=routes, resume=resume, safe=safe, command=self.command)
            replay.plan(tx)
        outcome = self._finish(replay)
        for id, (number, state) in found.items():
            if number not in failed or number in replay.unseen:
                public = "no longer failed" if number in failed else state_named(state).public
                outcome.not_failed[id] = BadRequest(f"task {id!r} is {public}; only a failed task can be replayed")
        return outcome

    def replay_failed(
        self,
        server: str | None = None,
        function: str = "",
        incident: Incident | None = None,
        *,
        key: str | None = None,
        resume: bool = True,
        safe: bool = True,
    ) -> ReplayOutcome:
        """Queue the failed tasks that match again, except cancelled ones. With an `incident`, their dependents stay
        failed unless they match too.
        """
        numbers = self.failed_numbers(server, function, incident, key=key)
        return self.replay_numbers(numbers, None if incident is None else (), resume=resume, safe=safe)

    def replay_numbers(
        self, numbers: Collection[int], routes: Collection[Route] | None, *, resume: bool, safe: bool
    ) -> ReplayOutcome:
        """Like `replay_ids`, for a result of `failed_numbers`."""
        replay = Replay(numbers, is_by_id=False, routes=routes, resume=resume, safe=safe, command=self.command)
        with self.reading() as tx:
            replay.plan(tx)
        return self._finish(replay)

    def _finish(self, replay: Replay) -> ReplayOutcome:
        while not replay.is_finished:
            with self.transaction() as tx:
                queued = replay.queue_batch(tx, MAX_SWEEP_TASKS)
            self.settle(queued)
        return replay.outcome

    def failed_numbers(
        self, server: str | None = None, function: str = "", incident: Incident | None = None, *, key: str | None = None
    ) -> list[int]:
        """List the row numbers of the failed tasks that match, except cancelled ones, oldest first."""
        return self._numbers(["failed"], server, function, key, incident)

    def count_failed_dependents(
        self, server: str | None, function: str, incident: Incident, *, key: str | None = None
    ) -> int:
        """Count the tasks that have failed because of a parent that matches, and do not match themselves."""
        numbers = self.failed_numbers(server, function, incident, key=key)
        dependents: set[int] = set()
        for batch in batches(numbers):
            with self.transaction() as tx:
                dependents.update(blocking.failed_dependents(tx, batch))
        return len(dependents.difference(numbers))

    def routes_of_replay(self, numbers: Sequence[int]) -> set[Route]:
        """Return the routes of the tasks that a replay of these would queue."""
        routes = {number: parse_queue(queue).route for number, queue in self.rows("queue", numbers)}
        with self.reading() as tx:
            found = set(routes)
            while found:
                dependents = blocking.failed_dependents(tx, found)
                found = dependents.keys() - routes.keys()
                routes |= dependents
        return set(routes.values())

    def delete(self, id: str) -> None:
        """Delete a task, which also cancels it."""
        with self.transaction() as tx:
            number, server = self.find(tx.raw, id, "number, server")
            watched = _delete(tx, [number])
            tx.notify(server, CANCELLED)
        self.settle(watched)

    def delete_failed(
        self, server: str | None = None, function: str = "", incident: Incident | None = None, *, key: str | None = None
    ) -> Deletion:
        """Delete the failed tasks that match, except cancelled ones.

        A task is kept if an unfinished one lists it in `after`, or if it is a step of a task that may run again. Its id
        would be free, so a saga would add it again.
        """
        # The update locks the rows, and leaves out those that have been replayed in the meantime.
        lock = "UPDATE palm_tasks SET needs_check = needs_check WHERE state || '' = 'failed' AND number {numbers}"
        unneeded = f"SELECT number FROM palm_tasks WHERE {IS_NOT_NEEDED} AND number {{numbers}}"
        numbers = self.failed_numbers(server, function, incident, key=key)
        with self.reading() as tx:  # as after enqueueing in the user's transaction
            unrecorded = {*blocking.unrecorded_parents(tx), *first_column(conditions.unrecorded_parents(tx))}
        deleted = kept = 0
        for batch in batches(numbers):
            with self.transaction() as tx:
                failed = first_column(tx.for_tasks(f"{lock} RETURNING number", batch))
                left, watched = set(failed), []
                # Deleting an enqueuer frees its steps, which are newer, and so are not in an earlier batch.
                while to_delete := first_column(tx.for_tasks(unneeded, left - unrecorded)):
                    watched += _delete(tx, to_delete)
                    left.difference_update(to_delete)
            self.settle(watched)
            deleted += len(failed) - len(left)
            kept += len(left)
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
        key: str | None = None,
        with_cancelled: bool = True,
    ) -> list[TaskInfo]:
        """Return the tasks that were enqueued last, newest first.

        Args:
            state: "waiting", "running", "done" or "failed".
            server: The server at which the route starts.
            function: A `server.function`, or only a function's name, at which the task waits, runs or has
                failed; or a Django task's name. A task that is done matches any of its stages.
            key: The task's key.
            with_cancelled: Whether the state "failed" includes cancelled tasks.
        """
        states = [stored for stored in _stored_states(state) if with_cancelled or stored != "cancelled"]
        return list(map(info_of, self.latest_rows(INFO_COLUMNS, states, server, function, key, limit)))

    def latest_rows(
        self, columns: str, states: Sequence[str], server: str | None, function: str, key: str | None, limit: int
    ) -> list[Row]:
        """Return the columns of the newest tasks in these stored states that match, as in `latest`."""
        with self.journal.transaction(read_only=True) as tx:
            if len(states) == len(STATES) and server is None and key is None:
                # The concatenation disables the index, so that the database scans the table backwards instead of
                # sorting.
                where = f"namespace || '' = ? AND {_ON_ROUTE} AND {_NOT_EXPIRED}"
                values = [self.namespace, function_pattern(function), function, time.time()]
            else:
                where, values = self.condition(tx, states, server, function, key, limit)
            newest = f"SELECT number FROM palm_tasks WHERE {where} ORDER BY number DESC LIMIT ?"
            is_newest = TaskTransaction(tx, self.journal.dialect, self.namespace).is_among(newest)
            rows = tx.execute(
                f"SELECT {'number' if function else columns} FROM palm_tasks WHERE number {is_newest} "
                "ORDER BY number DESC",
                [*values, limit],
            )
        if not function:
            return rows
        numbers = list(self.at_function(first_column(rows), function))
        if len(numbers) < len(rows) == limit:  # pipelines at other stages have taken up room
            numbers = list(islice(self._newest_numbers(states, server, function, key, Incident()), limit))
        return [row[1:] for row in self.rows(columns, numbers)]

    def latest_of_incident(
        self, state: str, server: str | None, limit: int, function: str, incident: Incident, *, key: str | None = None
    ) -> list[TaskInfo]:
        """Like `latest`, but without cancelled tasks, which `replay_failed` and `delete_failed` leave alone."""
        states = [stored for stored in _stored_states(state) if stored != "cancelled"]
        numbers = list(islice(self._newest_numbers(states, server, function, key, incident), limit))
        return [info_of(row[1:]) for row in self.rows(INFO_COLUMNS, numbers)]

    def _numbers(
        self,
        states: Sequence[str],
        server: str | None,
        function: str,
        key: str | None,
        incident: Incident | None = None,
    ) -> list[int]:
        return sorted(self._newest_numbers(states, server, function, key, incident or Incident()))

    def _newest_numbers(
        self, states: Sequence[str], server: str | None, function: str, key: str | None, incident: Incident
    ) -> Iterator[int]:
        """Iterate over the tasks that match, newest first. Errors are read only as far as the caller iterates."""
        of_incident, times = incident.condition()
        with confirmed_reads(), self.journal.transaction(read_only=True) as tx:
            where, values = self.condition(tx, states, server, function, key)
            sql = f"SELECT number FROM palm_tasks WHERE {where} AND {of_incident}"
            numbers = sorted(first_column(tx.execute(sql, [*values, *times])), reverse=True)
        if not incident.error_text:
            return self.at_function(numbers, function)
        rows = self.rows(f"{FUNCTION_COLUMNS}, id", numbers)
        return (
            number
            for number, *row, error, id in rows
            if error and incident.matches_error(id, decode_error(error)) and is_at_function(function, (*row, error))
        )

    def at_function(self, numbers: Sequence[int], function: str) -> Iterator[int]:
        """Narrow the tasks that `condition` has selected to those that are done, or at that function's stage."""
        return _at_function(self.rows(FUNCTION_COLUMNS, numbers), function) if function else iter(numbers)

    def rows(self, columns: str, numbers: Sequence[int]) -> Iterator[Row]:
        """Yield the number and the columns of each of the tasks that still exists, in the given order."""
        sql = f"SELECT number, {columns} FROM palm_tasks WHERE number {{numbers}}"
        for batch in batches(numbers):
            with confirmed_reads(), self.journal.transaction(read_only=True) as raw:
                tx = TaskTransaction(raw, self.journal.dialect, self.namespace)
                rows = {row[0]: row for row in tx.for_tasks(sql, batch)}
            yield from (rows[number] for number in batch if number in rows)

    def condition(
        self,
        tx: Transaction,
        states: Sequence[str],
        server: str | None,
        function: str,
        key: str | None,
        limit: int = NO_NUMBER,
    ) -> tuple[str, list[Any]]:
        """Return the SQL condition for the tasks that may match, and its parameters. `at_function` must follow.

        The condition may leave out all but the newest `limit` tasks.
        """
        where, values = f"{_ON_ROUTE} AND {_NOT_EXPIRED}", [function_pattern(function), function, time.time()]
        if server:
            where, values = f"COALESCE(first_server, server) = ? AND {where}", [server, *values]
        if key is not None:
            return has_key(TaskTransaction(tx, self.journal.dialect, self.namespace), key, states, where, values, limit)
        servers = [server, *later_servers(tx, self.namespace, server)] if server else self.servers(tx) or [""]
        indexed = f"namespace = ? AND server IN ({_placeholders(servers)}) AND state IN ({_placeholders(states)})"
        return f"{indexed} AND {where}", [self.namespace, *servers, *states, *values]

    def transaction(self) -> AbstractContextManager[TaskTransaction]:
        return task_transaction(self.journal, self.namespace)

    @contextmanager
    def reading(self) -> Iterator[TaskTransaction]:
        """Open a read-only transaction, which holds up no worker."""
        with confirmed_reads(), self.journal.transaction(read_only=True) as raw:
            tx = TaskTransaction(raw, self.journal.dialect, self.namespace)
            tx.prefer_indexes()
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
        [rows] = self.read_by_index([self._query_by_id(id, columns)])
        if rows:
            return rows[0]
        with self.journal.transaction(read_only=True) as tx:  # confirms the answer NoSuchTask
            return self.find(tx, id, columns)

    def read_by_index(self, queries: Sequence[Statement]) -> list[list[Row]]:
        """Like `Journal.read`, for queries that must not read the whole table. See `prefer_indexes`."""
        settings: list[Statement] = [(PREFER_INDEXES, ())] if self.journal.dialect == "postgresql" else []
        return self.journal.read([*settings, *queries])[len(settings) :]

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
        sql = f"SELECT {columns} FROM palm_tasks WHERE number = {number_of('?')} AND {unindexed(_NOT_EXPIRED)}"
        return sql, [self.namespace, id, id, time.time()]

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


def _at_function(rows: Iterable[Row], function: str) -> Iterator[int]:
    return (row[0] for row in rows if is_at_function(function, row[1:]))


def _delete(tx: TaskTransaction, numbers: Collection[int]) -> list[int]:
    """Delete tasks, and return those to settle."""
    conditions.keep_if_running(tx, numbers)
    tx.for_tasks("DELETE FROM palm_tasks WHERE number {numbers}", numbers)
    tx.notify_finished(numbers)
    # The trigger `palm_guard_delete` keeps the row of a watched task.
    return first_column(tx.for_tasks("SELECT number FROM palm_tasks WHERE number {numbers}", numbers))


def _stored_task(row: Row) -> StoredTask:
    number, count, form, result, dispatcher, *rest = row
    lacks_results = bool(count) and result is None
    results = [] if not count or lacks_results else [result] if count == 1 else msgspec.msgpack.decode(result)
    string_form = StringForm(form or StringForm.OTHER)
    return StoredTask(number, info_of(rest), results, string_form, dispatcher, route_of(rest), lacks_results)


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
