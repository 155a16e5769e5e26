"""Validates the arguments of `enqueue`, and turns them into the SQL statements that add tasks to the journal."""

from __future__ import annotations

import os
import time
from datetime import datetime, timedelta
from typing import Any, Iterable, Iterator, Mapping, NamedTuple, Sequence, TypedDict
from uuid import UUID

from palm.client.options import check_priority, check_trace
from palm.client.payloads import encoded_payload
from palm.client.tasks.records import Queue, queue_for
from palm.client.tasks.states import IS_FINISHED
from palm.core.route import RouteText
from palm.errors import BadRequest
from palm.wire.metadata import encode_metadata
from palm.wire.payloads import form_of_value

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

_EXPIRED = f"{IS_FINISHED} AND due_at <= ?"
_INSERT = (
    "INSERT INTO palm_tasks (namespace, server, queue, state, due_at, keep_s, enqueued_at, metadata, id, payload_form, "
    "payload) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (namespace, id) DO NOTHING"
)


class TaskOptions(TypedDict, total=False):
    """The options that `enqueue` and `enqueue_many` share."""

    delay: Duration | None
    at: datetime | None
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


class Request(NamedTuple):
    """The validated options that the tasks of one `enqueue` or `enqueue_many` share."""

    queue: Queue
    keep_s: float
    delay_s: float = 0.0
    at: float = 0.0
    metadata: bytes = b""

    def statements(self, namespace: str, tasks: Sequence[NewTask]) -> tuple[list[str], list[Statement]]:
        """Return the ids of the tasks, and the statements that insert the tasks that do not exist yet.

        This method reads the clock and generates random numbers. In a simulation, it must therefore be called inside
        the client's simulated process.
        """
        now = time.time()
        due_at = self.at or now + self.delay_s
        # A task without a delay is stored as ready, so that it starts at once even if the dispatcher's clock is behind.
        common_columns = namespace, self.queue.server, self.queue.key, "scheduled" if due_at > now else "ready"
        # Ids that increase with time keep the inserts at the end of the index.
        prefix = f"{int(now * 1000):012x}{os.urandom(8).hex()}"
        ids = [task.id or f"{prefix}{index:04x}" for index, task in enumerate(tasks)]
        rows = [
            (*common_columns, due_at, self.keep_s, now, self.metadata, id, task.form, task.payload)
            for id, task in zip(ids, tasks, strict=True)
        ]
        reused = [(namespace, task.id, now) for task in tasks if task.id]
        delete = f"DELETE FROM palm_tasks WHERE namespace = ? AND id = ? AND {_EXPIRED}"
        return ids, [(delete, reused), (_INSERT, rows)] if reused else [(_INSERT, rows)]


def request_for(
    route: RouteText,
    *,
    delay: Duration | None = None,
    at: datetime | None = None,
    priority: int = 0,
    keep: Duration | None = KEEP_S,
    headers: Mapping[str, str] | None = None,
    trace: bytes = b"",
) -> Request:
    """Validate the options of `enqueue`. Raises BadRequest if one is invalid."""
    if at is not None and delay is not None:
        raise BadRequest("a task takes either delay or at, not both")
    if at is not None and (not isinstance(at, datetime) or at.utcoffset() is None):
        raise BadRequest(f"at is {at!r:.80}; it must be a datetime with a time zone, such as datetime.now(UTC)")
    keep_s = FOREVER_S if keep is None else _seconds("keep", keep)
    if keep_s < 0:
        raise BadRequest(f"keep is {keep!r:.80}; it must not be negative (use None to keep the task forever)")
    return Request(
        queue_for(route, check_priority(priority)),
        keep_s,
        0.0 if delay is None else max(0.0, _seconds("delay", delay)),
        0.0 if at is None else at.timestamp(),
        encode_metadata(headers, trace=check_trace(trace)),
    )


def _seconds(name: str, value: Duration) -> float:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not abs(seconds) <= FOREVER_S:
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
