"""Validates the arguments of `enqueue`, and turns them into the SQL statements that add tasks to the journal."""

from __future__ import annotations

import hashlib
import json
import os
import time
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import islice
from typing import Any, Iterable, Iterator, Literal, Mapping, NamedTuple, Protocol, Sequence, TypedDict, get_args
from uuid import UUID

import msgspec

from palm.core.route import RouteText
from palm.errors import BadRequest
from palm.messaging.options import check_priority, check_trace
from palm.messaging.payloads import encoded_payload
from palm.payloads.codecs import form_of_value
from palm.payloads.declared import StringForm
from palm.ports.journal import Dialect, channel_id
from palm.runtime.user_code.declarations.options import MAX_LIMIT, per_second
from palm.tasks.enqueuers import Enqueuers, current_enqueuers
from palm.tasks.names import is_django_route, task_name
from palm.tasks.notices import CHECK, DUE, READY, lane_tag, work_channel
from palm.tasks.records import Queue, queue_for
from palm.tasks.states import IS_PAST_KEEP
from palm.tasks.transaction import is_among, listed_ids, number_of, unindexed
from palm.wire.metadata import encode_metadata, headers_without_tracing

KEEP_S = 7 * 86_400.0

FOREVER_S = 1e10
"""The longest duration that any task option may have. This duration is also stored as the retention time of a task that
is enqueued with `keep=None`. The value is about 300 years.
"""

MAX_ID_LENGTH = 500
"""The maximum length of a task id. An id must fit in a PostgreSQL index entry even at four bytes per character."""

CHUNK_TASKS = 2_000
CHUNK_BYTES = 8 << 20
"""The maximum payload bytes to insert in one transaction. With SQLite, a transaction blocks all other writers."""

TaskId = str | int | UUID
Duration = float | timedelta
Statement = tuple[str, Sequence[Sequence[Any]]]
"""An SQL statement and the rows of parameters to pass to `executemany`."""

MAX_AFTER = 100_000

_IS_EXPIRED = unindexed(f"SUBSTR(id, 1, 1) <> '\t' AND {IS_PAST_KEEP}")
"""It looks at the id again, because a concurrent deletion may rename the row. See `is_deleted`."""


class HasId(Protocol):
    """A `Task`, an `AsyncTask` or a `TaskInfo`."""

    @property
    def id(self) -> str: ...


After = TaskId | HasId | Iterable[TaskId | HasId]
When = Literal["done", "failed", "ended"]


class TaskOptions(TypedDict, total=False):
    """The options that `enqueue` and `enqueue_many` share."""

    delay: Duration | None
    at: datetime | None
    expires: Duration | datetime | None
    key: TaskId | None
    limit: int | None
    key_rate: str | None
    ordered: bool
    unique: TaskId | None
    after: After | None
    when: When
    priority: int
    keep: Duration | None
    headers: Mapping[str, str] | None
    trace: bytes
    connection: Any


class NewTask(NamedTuple):
    """A task to insert, with its payload encoded. If `id` is empty, an id is generated on insertion."""

    id: str
    form: str
    payload: bytes
    identity: bytes | None = None
    """The bytes that `unique=` compares instead of the payload, if the payload differs for each call."""


class EnqueueOptions(NamedTuple):
    """The validated options that the tasks of one `enqueue` or `enqueue_many` share."""

    queue: Queue
    keep_s: float
    delay_s: float = 0.0
    at: float = 0.0
    metadata: bytes = b""
    expires_s: float | None = None
    expires_at: float | None = None
    key: str | None = None
    after_ids: str | None = None
    limit: int | None = None
    unique: str | None = None
    when: When = "done"
    enqueuers: Enqueuers | None = None
    """The tasks that are making the request. None means that PALM has chosen the ids, so they need no check."""
    key_rate: float | None = None
    """Starts per second."""
    is_ordered: bool = True

    @property
    def can_absorb(self) -> bool:
        """Whether a later `enqueue` with the same `unique` may rely on these tasks to start."""
        may_never_start = (self.expires_s, self.expires_at, self.after_ids) != (None, None, None)
        return self.unique is not None and not may_never_start

    def unique_key(self, task: NewTask, headers: Sequence[tuple[str, str]]) -> str:
        """Return a digest of the `unique` value, the route, the headers and the payload."""
        # The string "7" has the same bytes as the number 7, but a function that takes both can tell them apart.
        resembles_json = task.form == StringForm.TEXT and _may_be_json(task.payload)
        # A function that takes `str` gets a UUID without its quotes, but the same bytes from the gateway with them.
        form = task.form if resembles_json or task.form == StringForm.QUOTED else StringForm.OTHER
        digest = hashlib.sha256(json.dumps([self.unique, self.queue.text, form, *headers]).encode())
        digest.update(task.payload if task.identity is None else task.identity)
        return digest.hexdigest()

    @property
    def is_from_task(self) -> bool:
        return self.enqueuers is not None and bool(self.enqueuers.ids)

    @property
    def is_blocked(self) -> bool:
        return self.key is not None or self.after_ids is not None

    def statements(
        self, dialect: Dialect, namespace: str, tasks: Sequence[NewTask], now: float | None = None
    ) -> tuple[list[str], list[Statement]]:
        """Return the ids of the tasks, and the statements that insert the tasks that do not exist yet. For PostgreSQL,
        the statements also notify the dispatchers.

        This method reads the clock and generates random numbers. In a simulation, it must therefore be called inside
        the client's simulated process.
        """
        now = now or time.time()
        due_at, queue, is_blocked = self.at or now + self.delay_s, self.queue, self.is_blocked
        start_by = self.expires_at if self.expires_s is None else now + self.expires_s
        # A task without a delay is ready, so that it starts at once even if the dispatcher's clock is behind.
        is_delayed, has_given_ids = due_at > now, any(task.id for task in tasks)
        metadata = self.metadata
        if has_given_ids and self.enqueuers is not None:
            metadata += self.enqueuers.signature
        columns: dict[str, object] = {
            "namespace": namespace,
            "server": queue.server,
            "queue": queue.key,
            "state": "scheduled" if is_delayed or is_blocked else "ready",
            "keep_s": self.keep_s,
            "enqueued_at": now,
            "metadata": metadata,
        }
        if start_by is not None:
            columns["start_by"] = start_by
        # A dispatcher checks a whole key through any of its tasks, and flagging 100,000 would hold up other keys.
        # A task with a given id may exist already, and so cannot stand for the others.
        is_parked = self._is_parked(now)
        flags_first = self.key is not None and self.after_ids is None and not has_given_ids and not is_parked
        if is_blocked:
            columns |= {"key": self.key, "not_before": due_at if is_delayed else None}
            if self.when == "done":
                columns["after_ids"] = self.after_ids
            else:
                columns |= {"when_ids": self.after_ids, "run_when": self.when}
            columns |= {"is_blocked": 1, "is_watched": int(self.key is not None), "key_limit": self.limit}
            columns |= {"key_rate": self.key_rate, "is_unordered": None if self.is_ordered else 1}
            columns["needs_check"] = None if flags_first else 1
            if is_parked:
                columns |= {"is_blocked": -1, "due_at": due_at, "not_before": None, "needs_check": None}
            columns = {name: value for name, value in columns.items() if value is not None}
        else:
            columns["due_at"] = due_at
        # Ids that increase with time keep the inserts at the end of the index.
        prefix = f"{int(now * 1000):012x}{os.urandom(8).hex()}"
        ids, reused, values = [], [], [*columns.values()]
        has_names = queue.server.startswith("django") and is_django_route(queue.text)
        can_absorb = self.can_absorb
        headers = headers_without_tracing(self.metadata) if can_absorb else []
        for index, (id, form, payload, _) in enumerate(tasks):
            if id:
                reused.append(id)
            ids.append(id or f"{prefix}{index:04x}")
            values += ids[-1], form, payload
            if has_names:
                values.append(task_name(queue.text, payload))
            if can_absorb:
                values.append(self.unique_key(tasks[index], headers))
            if flags_first:
                values.append(int(index == 0))
        if dialect == "postgresql":
            values += channel_id(work_channel(namespace, queue.server)), self.notice(now)
        own = "id", "payload_form", "payload", *["name"] * has_names, *["unique_key"] * can_absorb
        own += ("needs_check",) * flags_first
        insert = _insert_sql(dialect, tuple(columns), own, len(tasks), len(reused) > 1), [values]
        probe = index_probe(dialect, namespace, queue) if is_delayed or is_blocked else []
        return ids, [*probe, _delete_expired(dialect, namespace, reused, now), insert] if reused else [*probe, insert]

    def _is_parked(self, now: float) -> bool:
        """Whether tasks that are added at this time wait for their delay without queueing for their key."""
        return not self.is_ordered and self.after_ids is None and (self.at or now + self.delay_s) > now

    def notice(self, now: float) -> str:
        """Return the notice for tasks that are added at this time, with `#` in the place of the first row number."""
        if self.is_blocked and not self._is_parked(now):
            return f"{CHECK} #"
        due_at = self.at or now + self.delay_s
        return f"{DUE} {due_at}" if due_at > now else f"{READY} # {lane_tag(self.queue.key)}"


def _delete_expired(dialect: Dialect, namespace: str, ids: list[str], now: float) -> Statement:
    """Return the statement that frees those of the ids whose tasks are past their `keep`."""
    delete = f"DELETE FROM palm_tasks WHERE {_IS_EXPIRED} AND number"
    if len(ids) == 1:
        return f"{delete} = {number_of('?')}", [(now, namespace, *ids, *ids)]
    numbers = f"SELECT {number_of('listed.value')} FROM {listed_ids(dialect, '?')}"
    return f"{delete} {is_among(dialect, numbers)}", [(now, namespace, json.dumps(ids, ensure_ascii=False))]


def _may_be_json(payload: bytes) -> bool:
    try:
        msgspec.json.decode(payload, type=msgspec.Raw)
    except msgspec.DecodeError:
        return False
    except RecursionError:
        pass
    return True


def index_probe(dialect: Dialect, namespace: str, queue: Queue) -> list[Statement]:
    """Return statements that fail if a route is too long for PostgreSQL's index of ready tasks, and change nothing.

    A task that fails only when it becomes ready would stop its dispatchers. An index entry has 2,704 bytes after
    compression, so only PostgreSQL can tell whether a route of over 2,000 characters fits.
    """
    if dialect != "postgresql" or len(queue.key) <= 2_000:
        return []
    [id], statements = EnqueueOptions(queue, 0).statements(dialect, namespace, [NewTask("", "", b"")])
    return [*statements, (f"DELETE FROM palm_tasks WHERE number = {number_of('?')}", [(namespace, id, id)])]


@lru_cache(maxsize=64)
def _insert_sql(
    dialect: Dialect, shared: tuple[str, ...], own: tuple[str, ...], count: int, has_given_ids: bool
) -> str:
    """Return the statement that inserts `count` tasks.

    Its parameters are the `shared` columns, and then the `own` columns of each task, the first of which is the id. For
    PostgreSQL, a channel and a notice follow, with `#` in the place of the first row number.
    """
    names = ", ".join([*shared, *own])
    listed = ", ".join([f"({', '.join('?' * len(own))})"] * count)
    select = f"SELECT {'?, ' * len(shared)}* FROM"
    sql = f"({names}) {select} (VALUES {listed}) AS listed WHERE TRUE"
    if dialect == "postgresql" and has_given_ids:
        # Lock the ids in sorted order, so that two calls cannot deadlock, but number the tasks in the given order.
        numbered = f"SELECT *, nextval('palm_tasks_number_seq') FROM (VALUES {listed}) AS listed"
        sql = f"({names}, number) {select} ({numbered}) AS numbered ORDER BY column1, nextval"
    sql = f"INSERT INTO palm_tasks {sql} ON CONFLICT (namespace, id) DO NOTHING"
    if dialect == "sqlite":
        return sql
    return (
        f"WITH added AS ({sql} RETURNING number) SELECT pg_notify(?, "
        "REPLACE(?, '#', CAST(MIN(number) AS TEXT))) FROM added HAVING COUNT(*) > 0"
    )


def request_for(
    route: RouteText,
    *,
    delay: Duration | None = None,
    at: datetime | None = None,
    expires: Duration | datetime | None = None,
    key: TaskId | None = None,
    limit: int | None = None,
    key_rate: str | None = None,
    ordered: bool = True,
    unique: TaskId | None = None,
    after: After | None = None,
    when: When = "done",
    priority: int = 0,
    keep: Duration | None = KEEP_S,
    headers: Mapping[str, str] | None = None,
    trace: bytes = b"",
) -> EnqueueOptions:
    """Validate the options of `enqueue`. Raises BadRequest if one is invalid."""
    if at is not None and delay is not None:
        raise BadRequest("a task takes either delay or at, not both")
    expires_s = None if expires is None or isinstance(expires, datetime) else _seconds("expires", expires)
    if expires_s is not None and expires_s < 0:
        raise BadRequest(f"expires is {expires!r:.80}; it must not be negative")
    if limit is not None and key is None:
        raise BadRequest("limit needs a key, because it is the number of tasks with that key that may run at once")
    if key_rate is not None and key is None:
        raise BadRequest("key_rate needs a key, because it is the rate at which tasks with that key may start")
    if not isinstance(ordered, bool):
        raise BadRequest(f"ordered is {ordered!r:.80}; it must be True or False")
    if not ordered and key is None:
        raise BadRequest("ordered=False needs a key, because only tasks with the same key wait for each other")
    after_ids = None if after is None else _after_ids(after)
    if check_when(when) != "done" and after_ids is None:
        raise BadRequest(f"when={when!r} needs after=, with at least one task whose outcome it refers to")
    keep_s = FOREVER_S if keep is None else _seconds("keep", keep)
    if keep_s < 0:
        raise BadRequest(f"keep is {keep!r:.80}; it must not be negative (use None to keep the task forever)")
    return EnqueueOptions(
        queue_for(route, check_priority(priority)),
        keep_s,
        0.0 if delay is None else max(0.0, _seconds("delay", delay)),
        0.0 if at is None else _timestamp("at", at),
        encode_metadata(headers, trace=check_trace(trace)),
        expires_s,
        _timestamp("expires", expires) if isinstance(expires, datetime) else None,
        None if key is None else check_id(key, "key"),
        after_ids,
        None if limit is None else check_limit(limit),
        None if unique is None else check_id(unique, "unique value"),
        when,
        current_enqueuers(),
        None if key_rate is None else per_second("key_rate", key_rate),
        ordered,
    )


def check_when(when: When) -> When:
    if when not in get_args(When):
        raise BadRequest(f"when is {when!r:.80}; it must be 'done', 'failed' or 'ended'")
    return when


def check_limit(limit: int) -> int:
    if isinstance(limit, bool) or not isinstance(limit, int) or not 1 <= limit <= MAX_LIMIT:
        raise BadRequest(f"limit is {limit!r:.80}; it must be a whole number from 1 to {MAX_LIMIT:,}")
    return int(limit)


def _timestamp(name: str, value: datetime) -> float:
    if not isinstance(value, datetime) or value.utcoffset() is None:
        raise BadRequest(f"{name} is {value!r:.80}; it must be a datetime with a time zone, such as datetime.now(UTC)")
    return value.timestamp()


def _after_ids(after: After) -> str | None:
    """Return the ids of the tasks as a JSON list, or None if there are none."""
    tasks: Iterable[Any] = after if isinstance(after, Iterable) and not isinstance(after, str | bytes) else [after]
    ids = [check_id(getattr(task, "id", task), "task in after=") for task in islice(tasks, MAX_AFTER + 1)]
    if len(ids) > MAX_AFTER:
        raise BadRequest(f"after= has more than {MAX_AFTER:,} tasks: wait for them in groups")
    return json.dumps(list(dict.fromkeys(ids)), ensure_ascii=False) if ids else None


def _seconds(name: str, value: Duration) -> float:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not abs(seconds) <= FOREVER_S:
        hint = " (for a point in time, use at=)" if isinstance(value, datetime) and name == "delay" else ""
        raise BadRequest(f"{name} is {value!r:.80}; it must be a timedelta or up to {FOREVER_S:.0f} seconds{hint}")
    return float(seconds)


def check_id(id: TaskId, description: str = "task id") -> str:
    """Return an id as text. Raises BadRequest if the journal cannot store it."""
    text = str(id) if isinstance(id, int | UUID) and not isinstance(id, bool) else id
    if not isinstance(text, str) or not 0 < len(text) <= MAX_ID_LENGTH or not text.isprintable():
        raise BadRequest(
            f"the {description} {id!r:.80} is not a number, a UUID "
            f"or a string of 1 to {MAX_ID_LENGTH} printable characters"
        )
    return text


def new_task(id: TaskId | None, payload: object, queue: Queue, max_bytes: int) -> NewTask:
    """Validate a task's id and encode its payload. Raises BadRequest, TypeError or PayloadTooLarge for invalid
    input.
    """
    encoded = encoded_payload(payload, max_bytes, f"the payload of a task for {queue.route[0]}")
    return NewTask("" if id is None else check_id(id), form_of_value(payload, encoded).value, encoded)


def in_chunks(tasks: Iterable[NewTask]) -> Iterator[list[NewTask]]:
    """Split tasks into groups that are small enough for one transaction."""
    chunk: list[NewTask] = []
    size = 0
    for task in tasks:
        chunk.append(task)
        size += len(task.payload)
        if len(chunk) >= CHUNK_TASKS or size >= CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk
