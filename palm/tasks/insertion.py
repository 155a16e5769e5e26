"""`Insertion`, which adds tasks, except those that a waiting task absorbs because of `unique=`.

A task absorbs an `enqueue` only if it is certain to start afterwards, so that its function sees whatever change the
caller has made. A task with `expires=` or `after=` may never start, and is stored without a `unique_key`. Whether a
task has been claimed is read from `started_at` and `attempts`.

A caller's own transaction commits later, and the task must not start until then. PostgreSQL's `palm_hold_task` takes a
lock that makes claims skip the row, but that no update waits for. On SQLite, the write lock has the same effect.
Whenever a task cannot be held, another one is added.

Earlier releases leave the headers out of `unique_key`, so the stored headers of a task are compared as well.
"""

from __future__ import annotations

import json
import time
from functools import cache
from typing import Any, Sequence
from zlib import crc32

from palm.errors import BadRequest
from palm.ports.journal import Dialect, Row, Transaction, channel_id
from palm.tasks.notices import work_channel
from palm.tasks.records import parse_queue
from palm.tasks.requests import EnqueueOptions, NewTask, Statement
from palm.tasks.states import IS_PAST_KEEP
from palm.tasks.transaction import TaskTransaction, is_among, listed_ids, number_of, unindexed
from palm.wire.metadata import headers_without_tracing

MAX_HELD_S = 10.0
"""For how long past its due time a task is held again. Overlapping transactions could otherwise hold it forever."""

_NEWEST_UNCLAIMED = (
    "FROM palm_tasks WHERE namespace = ? AND unique_key BETWEEN listed.value AND listed.value AND started_at IS NULL "
    "AND finished_at IS NULL AND attempts = 0 ORDER BY unique_key DESC, enqueued_at DESC LIMIT 1"
)
_IS_STARVING = (
    "task.due_at < ? AND was_locked AND task.number = (SELECT number FROM palm_tasks WHERE namespace = task.namespace "
    "AND server = task.server AND queue >= task.queue AND state = 'ready' ORDER BY queue, number LIMIT 1)"
)
"""The task is overdue and first in its queue, so it may be waiting only because it is held again and again."""

_ID_IF_HELD = (
    f"SELECT CASE WHEN {_IS_STARVING} THEN NULL WHEN palm_hold_task(number) THEN id END FROM "
    f"(SELECT number, id, namespace, server, queue, due_at, NOT xmax = 0 AS was_locked {_NEWEST_UNCLAIMED}) AS task"
)

_ID_IF_STORED = f"SELECT id FROM palm_tasks WHERE number = {number_of('listed.value')} AND NOT {IS_PAST_KEEP}"


class TaskIdInUse(BadRequest):
    """The id of a new task belongs to a task with another route."""


class Insertion:
    """The addition of some tasks in one transaction.

    Call `run` with a transaction of the journal. On any other connection, run `lookup` if `can_be_absorbed`, and pass
    its rows to `statements`. If there are `given_ids`, then run `id_lookup`, and pass its rows to `check_ids`.

    Args:
        is_callers: Whether the transaction is the application's, and so may stay open for long.
    """

    def __init__(
        self,
        dialect: Dialect,
        namespace: str,
        request: EnqueueOptions,
        tasks: Sequence[NewTask],
        *,
        is_callers: bool = False,
    ) -> None:
        self._dialect = dialect
        self._namespace = namespace
        self._request = request
        self._tasks = tasks
        self._must_hold = is_callers and dialect == "postgresql"
        self._channel = work_channel(namespace, request.queue.server)
        # A waiting task could start before the tasks in `after=` are done.
        self.can_be_absorbed = request.unique is not None and request.after_ids is None
        self._headers = headers_without_tracing(request.metadata) if self.can_be_absorbed else []
        self.given_ids = [] if request.enqueuers is None else [task.id for task in tasks if task.id]
        """The ids that the user has chosen."""

    @property
    def may_add_nothing(self) -> bool:
        return self.can_be_absorbed or all(task.id for task in self._tasks)

    def run(self, tx: Transaction, *, defers: bool = False) -> list[str]:
        """Add the tasks, and return the id that stands for each. With `defers`, use `Transaction.defer`.

        Raises TaskIdInUse, after which the transaction must be rolled back. One task with a given id and without
        `after=` may be committed at once.
        """
        found: list[Row] = []
        if self.given_ids or self.can_be_absorbed:
            TaskTransaction(tx, self._dialect, self._namespace).prefer_indexes()
        if self.can_be_absorbed:
            self._lock(tx)
            found = tx.execute(*self.lookup())
        now = time.time()
        ids, statements = self.statements(found, now)
        if self._dialect == "sqlite":
            # The row numbers are unknown. Any negative number is below them, and this one tells notices apart.
            first = -crc32(repr(ids[:1]).encode())
            tx.notify(self._channel, self._request.notice(now).replace("#", str(first)))
        if self.given_ids:
            self._run_with_check(tx, statements)
            return ids
        for sql, rows in statements:
            if defers:
                for row in rows:
                    tx.defer(sql, row)
            else:
                tx.executemany(sql, rows)
        return ids

    def _run_with_check(self, tx: Transaction, statements: Sequence[Statement]) -> None:
        """Look up the ids in the insert's round trip. Coming after it, the query also sees concurrent insertions."""
        batch = [(sql, row) for sql, rows in statements for row in rows]
        # A single task whose id is in use leaves nothing to roll back.
        run = tx.commit_batch if len(self._tasks) == 1 and self._request.after_ids is None else tx.execute_batch
        self.check_ids(run([*batch, self.id_lookup()])[-1])

    def id_lookup(self) -> tuple[str, list[Any]]:
        """Return the query for the tasks that have one of the `given_ids`, but another route or priority."""
        assert self._request.enqueuers is not None, "the user has chosen the ids"
        enqueuers = json.dumps(self._request.enqueuers.ids, ensure_ascii=False)
        is_single = len(self.given_ids) == 1
        ids = self.given_ids * 2 if is_single else [json.dumps(self.given_ids, ensure_ascii=False)]
        values = [self._namespace, enqueuers, self._request.queue.key, time.time(), self._namespace, *ids]
        return _id_lookup_sql(self._dialect, is_single), values

    def check_ids(self, found: Sequence[Row]) -> None:
        """Raise TaskIdInUse if a row of `id_lookup` has another route, unless a task is repeating its own call."""
        enqueuers, queue = self._request.enqueuers, self._request.queue
        assert enqueuers is not None, "the user has chosen the ids"
        for id, key, metadata, is_newer in found:
            route = parse_queue(key).text
            if route != queue.text and not enqueuers.is_repeat(id, queue.text, bytes(metadata), bool(is_newer)):
                raise TaskIdInUse(
                    f"the id {id!r} belongs to a task for another route, {route}: "
                    f"give the task for {queue.text} an id of its own"
                )
        if self._request.is_from_task:
            enqueuers.on_enqueued(self.given_ids, queue.text)

    def absorbed_by(self, tx: Transaction) -> list[str]:
        """Return the ids that `run` would return now, without adding anything. "" stands for a task to add."""
        _, targets = self._absorb(tx.execute(*self.lookup()) if self.can_be_absorbed else [])
        return [target if isinstance(target, str) else "" for target in targets]

    def _lock(self, tx: Transaction) -> None:
        """Wait for other insertions with the same `unique`, unless the caller's transaction would keep them waiting."""
        if self._dialect == "sqlite":  # Django's transactions take the write lock only at their first write
            tx.execute("UPDATE palm_tasks SET crashes = 0 WHERE number = 0")
        elif not self._must_hold:
            name = f"{self._namespace} {self._request.unique}"
            tx.defer("SELECT pg_advisory_xact_lock(?)", [crc32(name.encode()) + (2 << 40)])

    def lookup(self) -> tuple[str, list[Any]]:
        """Return the query for the tasks that can absorb these, and for those that have their ids."""
        keys = json.dumps(sorted({key for task in self._tasks for key in self._unique_keys(task)}))
        ids = json.dumps([task.id for task in self._tasks if task.id], ensure_ascii=False)
        now, absorbing, values = time.time(), f"SELECT id {_NEWEST_UNCLAIMED}", list[Any]()
        listed = listed_ids(self._dialect, "?")
        if self._must_hold:
            absorbing, values = _ID_IF_HELD, [now - MAX_HELD_S]
            # At this level, merely reading the rows could fail the caller's commit.
            listed += " WHERE current_setting('transaction_isolation') <> 'serializable'"
        sql = (
            f"SELECT unique_key, id, (SELECT metadata FROM palm_tasks WHERE number = {number_of('found.id')}) AS meta "
            f"FROM (SELECT listed.value AS unique_key, ({absorbing}) AS id FROM {listed}) AS found "
            f"UNION ALL SELECT NULL, ({_ID_IF_STORED}), NULL FROM {listed}"
        )
        return sql, [self._namespace, *values, self._namespace, keys, self._namespace, now, ids]

    def _unique_keys(self, task: NewTask) -> list[str]:
        """Return the task's `unique_key`, and any other under which an earlier release would have stored it."""
        keys = [self._request.unique_key(task, self._headers)]
        if self._headers and not self._must_hold:  # which would hold up a task with other headers
            keys.append(self._request.unique_key(task, []))
        return keys

    def statements(self, found: Sequence[Row] = (), now: float | None = None) -> tuple[list[str], list[Statement]]:
        """Return the id that stands for each task, and the statements that add the tasks that were not absorbed."""
        if self.can_be_absorbed:
            ids, statements = self._statements_if_unique(found, now)
        else:
            ids, statements = self._request.statements(self._dialect, self._namespace, self._tasks, now)
        if self._request.enqueuers is not None:
            steps = self._request.enqueuers.record_steps(self._dialect, self._namespace, self.given_ids)
            statements += [(sql, [values]) for sql, values in steps]
        return ids, statements

    def _statements_if_unique(self, found: Sequence[Row], now: float | None) -> tuple[list[str], list[Statement]]:
        added, targets = self._absorb(found)
        ids, statements = self._request.statements(self._dialect, self._namespace, added, now) if added else ([], [])
        if self._must_hold and len(added) < len(targets):
            # The dispatchers may have skipped the held task, and will hear of this at the commit.
            statements.append(("SELECT pg_notify(?, '')", [(channel_id(self._channel),)]))
        return [ids[target] if isinstance(target, int) else target for target in targets], statements

    def _absorb(self, found: Sequence[Row]) -> tuple[list[NewTask], list[str | int]]:
        """Return the tasks to add. Also returns, for each task, either a stored id or an index into those."""
        stored_ids = {id for unique_key, id, _ in found if unique_key is None}
        absorbing: dict[str, str | int] = {
            unique_key: id
            for unique_key, id, metadata in found
            if unique_key and id and headers_without_tracing(bytes(metadata)) == self._headers
        }
        added, targets = list[NewTask](), list[str | int]()
        for task in self._tasks:
            keys = self._unique_keys(task)
            unique_key = next(filter(absorbing.__contains__, keys), keys[0])
            if task.id in stored_ids:
                targets.append(task.id)
            elif unique_key in absorbing:
                targets.append(absorbing[unique_key])
            else:
                if self._request.can_absorb:
                    absorbing[unique_key] = len(added)
                stored_ids.add(task.id or None)
                targets.append(len(added))
                added.append(task)
        return added, targets


@cache
def _id_lookup_sql(dialect: Dialect, is_single: bool) -> str:
    """Return the query of `Insertion.id_lookup`. It ends with one id twice, or else with a JSON list of ids."""
    numbers = f"SELECT {number_of('listed.value')} AS found FROM {listed_ids(dialect, '?')}"
    select = (
        f"SELECT id, queue, metadata, number > (SELECT MIN(found) FROM ({numbers}) AS enqueuers) AS is_newer "
        "FROM palm_tasks "
        f"WHERE {unindexed(f'queue <> ? AND NOT {IS_PAST_KEEP}')} AND number"
    )
    if is_single:
        return f"{select} = {number_of('?')}"
    return f"{select} {is_among(dialect, numbers)}"
