"""Defines the data classes that describe tasks, and the formats in which routes and errors are stored in the
journal.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from palm import errors
from palm.client.dead_letters.file_store import route_as_json
from palm.client.tasks.states import TaskState as TaskState
from palm.core.route import Route, RouteText, parse_route
from palm.errors import MessageFailed, PalmError
from palm.runtime.client.route_text import route_text

FINISHED_CHANNEL = "finished tasks"
"""The notification channel for finished tasks. The text of each notification is two row numbers, `FIRST LAST`, and the
rows of the finished tasks lie within that range.
"""

CANCELLED = "cancelled"
"""The notification that tells a server's dispatchers that a running task was cancelled."""


def work_channel(namespace: str, server: str) -> str:
    """Return the name of the notification channel that wakes a server's dispatchers."""
    return f"tasks of {namespace} {server}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskInfo:
    """The state of a task at one moment. Times are in seconds since the Unix epoch.

    Attributes:
        id: The task's id.
        state: `"waiting"`, `"running"`, `"done"` or `"failed"`.
        route: The route as text, such as `"mail.render -> mail.send"`.
        priority: The priority that the task was enqueued with.
        enqueued_at: When the task was enqueued.
        due_at: When a delayed task becomes due. None for any other task.
        started_at: When a dispatcher last claimed the task, or None.
        finished_at: When the task ended, or None.
        expires_at: When a finished task will be deleted, or None.
        attempts: How often a dispatcher has claimed the task. Retries with `@palm.function(retries=...)` do not count.
        error: The exception that `result` raises for a failed task, or None.
    """

    id: str
    state: TaskState
    route: str
    priority: int
    enqueued_at: float
    due_at: float | None
    started_at: float | None
    finished_at: float | None
    expires_at: float | None
    attempts: int
    error: PalmError | None

    @property
    def is_cancelled(self) -> bool:
        """Whether the task failed because it was cancelled."""
        return isinstance(self.error, errors.JobCancelled)

    def as_dict(self) -> dict[str, Any]:
        """Convert the task to JSON values.

        Returns:
            The attributes by name. The error is a dict with its class name in `error` and its text in `detail`.
        """
        values = {name: getattr(self, name) for name in self.__slots__}
        return values | {"error": None if self.error is None else _error_fields(self.error)}


class Queue(NamedTuple):
    """The route and priority that a group of tasks shares. `key` is the value of the column `queue`."""

    key: str
    route: Route
    priority: int

    @property
    def server(self) -> str:
        return self.route[0].server

    @property
    def text(self) -> str:
        return route_text(self.route)


def queue_for(route: RouteText, priority: int) -> Queue:
    """Return the queue for a route. Raises BadRequest if the route is invalid."""
    stages = parse_route(route)
    return Queue(json.dumps([priority, str(stages[0]) if len(stages) == 1 else route_as_json(route)]), stages, priority)


@lru_cache(maxsize=1024)
def parse_queue(key: str) -> Queue:
    priority, route = json.loads(key)
    return Queue(key, parse_route(route), priority)


def encode_error(error: PalmError) -> str:
    return json.dumps(_error_fields(error))


def decode_error(text: str) -> PalmError:
    """Rebuild a stored exception. An unknown exception class, written by a later release, becomes `MessageFailed`."""
    fields = json.loads(text)
    error_class = getattr(errors, fields.pop("error"), None)
    if not (isinstance(error_class, type) and issubclass(error_class, PalmError)):
        error_class = MessageFailed
    error: PalmError = error_class.__new__(error_class, fields.pop("detail"))
    vars(error).update(fields)
    return error


def _error_fields(error: PalmError) -> dict[str, Any]:
    attributes = {name: value for name, value in vars(error).items() if name != "sequence"}
    return {"error": type(error).__name__, "detail": str(error), **attributes}
