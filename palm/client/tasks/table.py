"""The SQL with which clients add, read, cancel and replay tasks. The dispatcher's SQL is in `claims`."""

from __future__ import annotations

import os
import time
from collections import Counter
from typing import Any, NamedTuple, Sequence

import msgspec

from palm.client.tasks.records import (
    CANCELLED,
    FINISHED_CHANNEL,
    TaskInfo,
    decode_error,
    encode_error,
    parse_queue,
    work_channel,
)
from palm.client.tasks.requests import FOREVER_S, NewTask, Request
from palm.client.tasks.states import IS_FINISHED, STATES, state_named
from palm.core.route import Route
from palm.errors import BadRequest, JobCancelled, NoSuchTask
from palm.ports.journal import Journal, Row, Transaction
from palm.runtime.client.running_jobs import duration_text
from palm.wire.declared import StringForm

DISPATCHER_TIMEOUT_S = 10.0
"""A dispatcher whose last heartbeat is older than this is not reported as running."""

_INFO = "id, state, queue, enqueued_at, due_at, keep_s, started_at, finished_at, attempts, error"
_NOT_EXPIRED = f"NOT ({IS_FINISHED} AND due_at <= ?)"
_REPLAY = "UPDATE palm_tasks SET state = 'ready', due_at = ?, crashes = 0, error = NULL, finished_at = NULL"


class StoredTask(NamedTuple):
    """A task as read from the journal, with its row number. `results` is empty unless the task is done."""

    number: int
    info: TaskInfo
    results: list[bytes]
    form: StringForm


class Backlog(NamedTuple):
    """The number of a server's tasks in each state, and the number of its dispatchers.

    `waiting` counts the queued tasks that are due, and `delayed` counts those that are not due yet. Cancelled tasks are
    not included in `failed`.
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
    def is_stranded(self) -> bool:
        """Whether the server has unfinished tasks, but no dispatcher."""
        return not self.dispatchers and self.waiting + self.delayed + self.running > 0


class TaskTable:
    """The tasks of one namespace. Every method blocks, and raises JournalError if the journal fails."""

    def __init__(self, journal: Journal, namespace: str) -> None:
        self.journal = journal
        self.namespace = namespace

    def add(self, request: Request, tasks: Sequence[NewTask]) -> list[str]:
        """Commit tasks, and return their ids."""
        with self.journal.transaction() as tx:
            return insert(tx, self.namespace, request, tasks)

    def info(self, id: str) -> TaskInfo:
        with self.journal.transaction(read_only=True) as tx:
            return _info(self._find(tx, id, _INFO))

    def read(self, id: str) -> StoredTask:
        """Return a task with its results."""
        with self.journal.transaction(read_only=True) as tx:
            number, count, form, result, *rest = self._find(
                tx, id, f"number, result_count, result_form, result, {_INFO}"
            )
        results = [] if not count else [result] if count == 1 else msgspec.msgpack.decode(result)
        return StoredTask(number, _info(rest), results, StringForm(form or StringForm.OTHER))

    def route(self, id: str) -> Route:
        with self.journal.transaction(read_only=True) as tx:
            return parse_queue(self._find(tx, id, "queue")[0]).route

    def payload(self, id: str) -> bytes:
        with self.journal.transaction(read_only=True) as tx:
            return bytes(self._find(tx, id, "payload")[0])

    def cancel(self, id: str) -> bool:
        """Cancel the task with this id. Returns False if the task had already finished."""
        now, error = time.time(), encode_error(JobCancelled(f"task {id!r} was cancelled"))
        with self.journal.transaction() as tx:
            number, server = self._find(tx, id, "number, server")
            rows = tx.execute(
                "UPDATE palm_tasks SET state = 'cancelled', error = ?, finished_at = ?, due_at = ? + keep_s "
                f"WHERE number = ? AND NOT {IS_FINISHED} RETURNING attempts",
                [error, now, now, number],
            )
            if rows:
                tx.notify(FINISHED_CHANNEL, f"{number} {number}")
                tx.notify(work_channel(self.namespace, server), CANCELLED)
        return bool(rows)

    def replay(self, id: str) -> None:
        """Queue a failed task again. Raises BadRequest if the task has not failed."""
        with self.journal.transaction() as tx:
            number, server, state = self._find(tx, id, "number, server, state")
            if (public := state_named(state).public) != "failed":
                raise BadRequest(f"task {id!r} is {public}; only a failed task can be replayed")
            tx.execute(f"{_REPLAY} WHERE number = ? AND state = ?", [time.time(), number, state])
            tx.notify(work_channel(self.namespace, server))

    def replay_failed(self, server: str | None = None) -> int:
        """Queue all failed tasks again, except cancelled ones, and return how many were queued."""
        count, now = 0, time.time()
        with self.journal.transaction() as tx:
            for name in [server] if server else self._servers(tx):
                where = "namespace = ? AND server = ? AND state = 'failed' AND due_at > ?"
                count += len(tx.execute(f"{_REPLAY} WHERE {where} RETURNING 1", [now, self.namespace, name, now]))
                tx.notify(work_channel(self.namespace, name))
        return count

    def delete(self, id: str) -> None:
        """Delete a task, which also cancels it."""
        with self.journal.transaction() as tx:
            number, server = self._find(tx, id, "number, server")
            tx.execute("DELETE FROM palm_tasks WHERE number = ?", [number])
            tx.notify(FINISHED_CHANNEL, f"{number} {number}")
            tx.notify(work_channel(self.namespace, server), CANCELLED)

    def latest(self, state: str | None = None, server: str | None = None, limit: int = 100) -> list[TaskInfo]:
        """Return the tasks that were enqueued last, newest first. If `state` is given, it must be "waiting", "running",
        "done" or "failed".
        """
        states = [name for name, stored in STATES.items() if state in (None, stored.public)]
        if not states:
            raise BadRequest(f"state is {state!r:.80}; it must be 'waiting', 'running', 'done' or 'failed'")
        with self.journal.transaction(read_only=True) as tx:
            if state is None and server is None:
                # The concatenation disables the index, so that the database scans the table backwards instead of
                # sorting.
                where, values = "namespace || '' = ?", []
            else:
                values = [server] if server else self._servers(tx) or [""]
                where = f"namespace = ? AND server IN ({_placeholders(values)}) AND state IN ({_placeholders(states)})"
                values += states
            rows = tx.execute(
                f"SELECT {_INFO} FROM palm_tasks WHERE number IN (SELECT number FROM palm_tasks WHERE {where} "
                f"AND {_NOT_EXPIRED} ORDER BY number DESC LIMIT ?) ORDER BY number DESC",
                [self.namespace, *values, time.time(), limit],
            )
        return list(map(_info, rows))

    def backlogs(self) -> list[Backlog]:
        """Count the tasks of each server that has tasks or a dispatcher. The query reads one database index entry for
        each task.
        """
        now, counts = time.time(), Counter[tuple[str, str]]()
        with self.journal.transaction(read_only=True) as tx:
            dispatchers = self._dispatchers(tx)
            for server, state, count, past_due in tx.execute(
                "SELECT server, state, COUNT(*), COUNT(*) FILTER (WHERE due_at <= ?) FROM palm_tasks "
                "WHERE namespace = ? GROUP BY server, state",
                [now, self.namespace],
            ):
                if state == "scheduled":
                    counts[server, "waiting"] += past_due
                    counts[server, "delayed"] += count - past_due
                elif state_named(state).is_final:
                    counts[server, state] += count - past_due
                else:
                    counts[server, state_named(state).public] += count
        servers = sorted({*dispatchers, *(server for server, _ in counts)})
        return [
            Backlog(name, dispatchers[name], *(counts[name, field] for field in Backlog._fields[2:]))
            for name in servers
        ]

    def has_dispatcher(self, server: str) -> bool:
        with self.journal.transaction(read_only=True) as tx:
            return self._dispatchers(tx)[server] > 0

    def explain(self, info: TaskInfo) -> str:
        """Explain why an unfinished task has no result yet."""
        server, now = server_of(info), time.time()
        if not self.has_dispatcher(server):
            return self.no_dispatcher_message(server)
        if info.due_at is not None and info.due_at > now:
            return f"it is delayed, and due in {duration_text(round(info.due_at - now))}"
        if info.state == "running" and info.started_at is not None:
            return f"it has been running for {duration_text(max(0, round(now - info.started_at)))}"
        return (
            f"no dispatcher has claimed it yet, because server {server!r} is busy or has just died, or another server "
            "on the route is missing (see `palm why`)"
        )

    def no_dispatcher_message(self, server: str) -> str:
        namespace = "" if self.namespace == "palm" else f" --namespace {self.namespace}"
        return (
            f"no dispatcher is running for server {server!r}: check the name, or start the server with "
            f"`palm run FILE --journal {self.journal.url}{namespace}`"
        )

    def _dispatchers(self, tx: Transaction) -> Counter[str]:
        rows = tx.execute(
            "SELECT server FROM palm_dispatchers WHERE namespace = ? AND seen_at > ?",
            [self.namespace, time.time() - DISPATCHER_TIMEOUT_S],
        )
        return Counter(server for (server,) in rows)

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
            raise NoSuchTask(
                f"there is no task {id!r} in namespace {self.namespace!r} of the journal {self.journal.url}: "
                "it was never enqueued, or has expired or been deleted"
            )
        return rows[0]


def insert(tx: Transaction, namespace: str, request: Request, tasks: Sequence[NewTask]) -> list[str]:
    """Add tasks in an open transaction, and return their ids."""
    ids, statements = request.statements(namespace, tasks)
    for sql, rows in statements:
        tx.executemany(sql, rows)
    tx.notify(work_channel(namespace, request.queue.server))
    return ids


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


def _info(row: Sequence[Any]) -> TaskInfo:
    id, state, key, enqueued_at, due_at, keep_s, started_at, finished_at, attempts, error = row
    queue = parse_queue(key)
    return TaskInfo(
        id=id,
        state=state_named(state).public,
        route=queue.text,
        priority=queue.priority,
        enqueued_at=enqueued_at,
        due_at=due_at if state == "scheduled" else None,
        started_at=started_at,
        finished_at=finished_at,
        expires_at=due_at if finished_at is not None and keep_s < FOREVER_S else None,
        attempts=attempts,
        error=None if error is None else decode_error(error),
    )
