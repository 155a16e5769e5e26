"""Defines the data classes that describe tasks, and the formats in which routes and errors are stored in the
journal.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Callable, NamedTuple

from palm import errors
from palm.core.pickling import accept_older_pickles
from palm.core.route import Route, RouteText, Stage, parse_route
from palm.core.text.names import check_name
from palm.errors import ApplicationError, HandlerFailed, PalmError, format_exception_line
from palm.messaging.dead_letters.file_store import route_as_json
from palm.messaging.message_errors import rebuild_error
from palm.runtime.client.route_text import route_text
from palm.tasks.names import is_dotted_name
from palm.tasks.states import TaskState
from palm.wire.failure import shorten

MISSING_FUNCTION_WAIT_S = 600.0
"""How long a task waits for a function that no instance of its server has, before it fails with `NoSuchFunction`."""

SCHEDULE_KEY = "\tschedule "
"""The prefix of the key that the tasks of a schedule with `overlap=False` share. A user's key cannot have a tab."""

FAILED_STAGE, NOWHERE = "stage", "nowhere"
"""The values of the column `replay_from` once an at-most-once stage has finished. NULL stands for the payload."""

APPLICATION_ERROR_PREFIX = '{"error": "HandlerFailed", "status":'
"""The start of a stored application error, by which a query recognizes one without reading whole tracebacks."""

IS_NOT_APPLICATION_ERROR = (
    f"COALESCE(SUBSTR(error, 1, {len(APPLICATION_ERROR_PREFIX)}), '') <> '{APPLICATION_ERROR_PREFIX}'"
)

MAX_TRY_TEXT = 1_000
"""The length to which the texts of an error are cut in a task's history."""


@dataclass(frozen=True, slots=True)
class TaskTry:
    """One try in the history of a task.

    Attributes:
        at: When the try ended, in seconds since the Unix epoch.
        instance: The id of the instance on which the function raised, or else of the one that dispatched the task.
        error: The error, with its texts shortened, or None if the try succeeded.
        started_at: When a dispatcher claimed the task for this try, or None if that was not recorded.
    """

    at: float
    instance: str
    error: PalmError | None = field(compare=False)
    started_at: float | None = None


@accept_older_pickles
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
        attempts: How often a dispatcher has claimed the task, including for retries. The stages of a pipeline count as
            one attempt.
        error: The exception that `result` raises for a failed task, or None.
        tries: The tries that have ended, oldest first, including those before a replay.
        key: The task's `key`, or None.
        start_by: The time by which a task with `expires` must start, or None.
        is_blocked: Whether the task is waiting for the tasks in its `after`, or for an earlier task with its `key`.
        name: The dotted name of a Django task, or "".
        limit: The task's `limit`, or None.
        progress: The last stored value of `self.message.set_progress`, decoded from JSON, or None.
        stage: The `server.function` at which the task waits, runs or has failed, or None if it is done.
        key_rate: The task's own `key_rate`, such as `"30/min"`, or None.
        ordered: False if the task was enqueued with `ordered=False`.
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
    tries: tuple[TaskTry, ...] = ()
    key: str | None = None
    start_by: float | None = None
    is_blocked: bool = False
    name: str = ""
    limit: int | None = None
    progress: Any = field(default=None, hash=False)
    stage: str | None = None
    key_rate: str | None = None
    ordered: bool = True

    @property
    def is_cancelled(self) -> bool:
        """Whether the task failed because it was cancelled."""
        return isinstance(self.error, errors.JobCancelled)

    def as_dict(self, convert_error: Callable[[PalmError], object] | None = None) -> dict[str, Any]:
        """Convert the task to JSON values.

        Args:
            convert_error: A function that gives the JSON value for an error.

        Returns:
            The attributes by name. By default, each error is a dict with its class name in `error` and its text
            in `detail`.
        """
        convert = convert_error or _shown_fields
        values = {name: getattr(self, name) for name in self.__slots__}
        tries = []
        for entry in self.tries:
            fields = {name: getattr(entry, name) for name in entry.__slots__}
            fields["error"] = entry.error and convert(entry.error)
            tries.append(fields)
        return values | {"error": self.error and convert(self.error), "tries": tries}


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
        return route_text(self.route, is_whole=True)


class Lane(NamedTuple):
    """The tasks of one queue that wait for the same stage. A dispatcher claims each lane's tasks in order.

    `is_split` means that an earlier stage has split the tasks' messages, so that each task has several payloads.
    """

    key: str
    stage: int = 0
    is_split: int = 0

    @property
    def queue(self) -> Queue:
        return parse_queue(self.key)

    @property
    def target(self) -> Stage:
        return parse_queue(self.key).route[self.stage]


def queue_for(route: RouteText, priority: int) -> Queue:
    """Return the queue for a route. Raises BadRequest if the route is invalid."""
    stages = parse_route(route)
    if len(stages) == 1:
        return _single_stage_queue(stages, priority)
    return Queue(json.dumps([priority, route_as_json(route)]), stages, priority)


@lru_cache(maxsize=1024)
def _single_stage_queue(route: Route, priority: int) -> Queue:
    return Queue(json.dumps([priority, str(route[0])]), route, priority)


@lru_cache(maxsize=1024)
def parse_queue(key: str) -> Queue:
    priority, route = json.loads(key)
    return Queue(key, parse_route(route), priority)


def encode_error(error: PalmError) -> str:
    return json.dumps(_error_fields(error))


def encode_try(at: float, instance: str, error: PalmError, started_at: float | None) -> str:
    """Return one line of the column `history`."""
    fields = {
        name: shorten(value, MAX_TRY_TEXT) if isinstance(value, str) and name != "details" else value
        for name, value in _error_fields(error).items()
    }
    return json.dumps([at, instance, fields, started_at]) + "\n"


def decode_tries(history: str) -> tuple[TaskTry, ...]:
    entries = map(json.loads, history.splitlines())
    return tuple(TaskTry(at, instance, _error_from(fields), *rest[:1]) for at, instance, fields, *rest in entries)


def is_users_key(key: str | None) -> bool:
    """Whether a task has a `key`, apart from the one that keeps the runs of a schedule from overlapping."""
    return key is not None and not key.startswith(SCHEDULE_KEY)


def key_text(key: str) -> str:
    name = key.removeprefix(SCHEDULE_KEY)
    return f"the key {key!r}" if name == key else f"the turn of schedule {name!r}"


def format_rate(rate: float) -> str:
    """Write starts a second in the smallest unit that has at least one."""
    if rate >= 1:
        return f"{rate:.9g}/s"
    return f"{rate * 60:.9g}/min" if rate >= 1 / 60 else f"{rate * 3_600:.9g}/h"


def route_pattern(target: str) -> str:
    """Return text that occurs in the key of a queue if its route includes `target`, which is a server or a
    `server.function`. An empty target matches every queue, and the dotted name of a Django task matches none.
    Raises BadRequest if the target is invalid.
    """
    if is_dotted_name(target):
        return json.dumps(target)
    if "." in target:
        return json.dumps(str(parse_route(target)[0]))
    return json.dumps(f"{check_name('server', target)}." if target else "")[:-1]


def function_pattern(function: str) -> str:
    """Return the `route_pattern` of a `server.function`, or of a function of that name on any server."""
    return f'.{check_name("function", function)}"' if function and "." not in function else route_pattern(function)


def decode_error(text: str) -> PalmError:
    """Rebuild a stored exception. An unknown exception class, written by a later release, becomes `MessageFailed`."""
    return _error_from(json.loads(text))


def error_summary(id: str, error: PalmError) -> str:
    """Describe a task's error without the parts that differ for each task."""
    if isinstance(error, HandlerFailed):
        return format_exception_line(error.kind, error.text)
    return format_exception_line(type(error).__name__, str(error).replace(f"task {id!r}", "the task", 1))


def unexpected_kind(error: PalmError) -> str:
    """Return the class of a function's exception, or "" for an application error or one of PALM's own."""
    return error.kind if isinstance(error, HandlerFailed) and not isinstance(error, ApplicationError) else ""


def _error_from(fields: dict[str, Any]) -> PalmError:
    return rebuild_error(fields.pop("error"), fields.pop("detail"), fields)


def _shown_fields(error: PalmError) -> dict[str, Any]:
    hidden = "_classes", "_is_at_most_once", "_is_half_done"
    return {name: value for name, value in _error_fields(error).items() if name not in hidden}


def _error_fields(error: PalmError) -> dict[str, Any]:
    attributes = {name: value for name, value in vars(error).items() if name != "sequence"}
    status = {"status": error.status} if isinstance(error, ApplicationError) else {}  # see APPLICATION_ERROR_PREFIX
    return {"error": type(error).__name__, **status, "detail": str(error), **attributes}
