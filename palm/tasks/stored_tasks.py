"""The values in which `TaskTable` returns a task, and the columns from which they are made."""

from __future__ import annotations

from typing import Any, Mapping, NamedTuple, Sequence

from palm.core.route import Route
from palm.payloads.declared import StringForm
from palm.tasks.failed_stage import current_stage
from palm.tasks.records import (
    TaskInfo,
    TaskTry,
    decode_error,
    decode_tries,
    format_rate,
    is_users_key,
    parse_queue,
)
from palm.tasks.requests import FOREVER_S
from palm.tasks.states import state_named
from palm.wire.metadata import decode_progress


class StoredTask(NamedTuple):
    """A task as read from the journal, with its row number. `results` is empty unless the task is done.

    With `lacks_results`, they were too large to be read together with other tasks.
    """

    number: int
    info: TaskInfo
    results: list[bytes]
    form: StringForm
    dispatcher: str | None
    route: Route
    lacks_results: bool = False


class StoredRequest(NamedTuple):
    """The arguments with which a task was enqueued."""

    route: Route
    payload: bytes
    headers: Mapping[str, str]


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
    resume_stage: int
    key_rate: float | None
    is_unordered: int


INFO_COLUMNS = ", ".join(_InfoRow._fields)


def route_of(values: Sequence[Any]) -> Route:
    """Return the route in the values of `INFO_COLUMNS`."""
    return parse_queue(_InfoRow._make(values).queue).route


def info_of(values: Sequence[Any]) -> TaskInfo:
    """Convert the values of `INFO_COLUMNS`."""
    row = _InfoRow._make(values)
    queue, tries = parse_queue(row.queue), decode_tries(row.history)
    # The history has only the tries that failed. A task with `when` can be done without any.
    if row.state == "done" and row.started_at is not None:
        tries += (TaskTry(row.finished_at or 0, row.dispatcher, None, row.started_at),)
    will_be_deleted = row.finished_at is not None and row.keep_s < FOREVER_S
    error = None if row.error is None else decode_error(row.error)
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
        error=error,
        tries=tries,
        key=row.key if is_users_key(row.key) else None,
        start_by=row.start_by,
        is_blocked=row.is_blocked > 0 and row.finished_at is None,
        name=row.name,
        limit=row.key_limit,
        progress=decode_progress(row.uncommitted_progress or row.progress),
        stage=None if row.state == "done" else str(current_stage(queue.route, row.resume_stage, error)),
        key_rate=format_rate(row.key_rate) if row.key_rate else None,
        ordered=not row.is_unordered,
    )
