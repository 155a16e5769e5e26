"""Converts between Django's `Task` and `TaskResult` and the payloads and states in the journal."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime
from typing import Any, NamedTuple

from django.conf import settings
from django.utils.module_loading import import_string

from palm.django.declarations import Task
from palm.django.tasks_api import base, normalize_json
from palm.errors import HandlerFailed, PalmError, Retry
from palm.tasks.django_tasks import NOT_DEPLOYED
from palm.tasks.records import TaskTry
from palm.tasks.stored_tasks import StoredTask

_STATUSES = {"waiting": "READY", "running": "RUNNING", "done": "SUCCESSFUL", "failed": "FAILED"}
_ORDER_OPTIONS = ("key", "limit", "unique", "expires", "after", "when")
_CLASS_NOTE = "exception class: "
_CLASS_LINE = re.compile(rf"(?m)^[ |]*{_CLASS_NOTE}(\S+)\n")


class TaskNotDeployed(Retry):
    """A worker could not import a task, and will try again. Such a try is not an attempt in Django's sense."""


class Call(NamedTuple):
    """A Django `Task` with its arguments. Its payload is a JSON object, in which only the key `task` is required."""

    task: Any
    args: list[Any]
    kwargs: dict[str, Any]
    enqueued_at: float | None = None
    """The time that `enqueue` reported, which is before the row is written."""

    def order_options(self) -> dict[str, Any]:
        """Return the values of `key`, `limit`, `unique`, `expires`, `after` and `when` that the task has."""
        options = {name: getattr(self.task, name, None) for name in _ORDER_OPTIONS}
        return {name: value for name, value in options.items() if value not in (None, ())}

    def encode(self) -> bytes:
        task = self.task
        fields = {"task": task.module_path, "args": self.args, "kwargs": self.kwargs, "queue_name": task.queue_name}
        options = {"run_after": task.run_after, "backend": task.backend, "enqueued_at": self.enqueued_at}
        return json.dumps(normalize_json(fields) | options | self.order_options(), default=datetime.isoformat).encode()

    def identity(self) -> bytes:
        """Return what `unique` compares: the task and its arguments, without the times that differ for each call."""
        task = self.task
        call = [task.module_path, task.backend, task.queue_name, self.args, sorted(self.kwargs.items())]
        return json.dumps(normalize_json(call)).encode()

    @classmethod
    def decode(cls, payload: bytes, priority: int, backend: str) -> Call:
        """Read a payload. Raises ImportError if this process does not have its task."""
        fields = json.loads(payload)
        run_after = fields.get("run_after") and datetime.fromisoformat(fields["run_after"])
        task = task_at(fields["task"]).using(
            priority=priority, queue_name=fields.get("queue_name"), run_after=run_after, backend=backend
        )
        if isinstance(fields.get("expires"), str):
            fields["expires"] = datetime.fromisoformat(fields["expires"])
        if isinstance(task, Task) and (options := {name: fields[name] for name in _ORDER_OPTIONS if name in fields}):
            task = task.using(**options)
        return cls(task, fields.get("args", []), fields.get("kwargs", {}), fields.get("enqueued_at"))


def task_at(path: str) -> Any:
    """Import a `Task`. Raises ImportError for anything else, so that a payload cannot name an arbitrary function."""
    task = import_string(path)
    if not isinstance(task, base.Task):
        raise ImportError(f"{path} is not a task: put @task above the function's other decorators")
    return task


def new_result(id: str, call: Call, enqueued_at: float) -> Any:
    """Return the `TaskResult` of a task that has not started."""
    return base.TaskResult(
        task=call.task,
        id=id,
        status=base.TaskResultStatus.READY,
        enqueued_at=to_datetime(call.enqueued_at or enqueued_at),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=call.args,
        kwargs=call.kwargs,
        backend=call.task.backend,
        errors=[],
        worker_ids=[],
    )


def stored_result(stored: StoredTask, call: Call) -> Any:
    """Return the `TaskResult` for the state of a task in the journal."""
    info = stored.info
    tries = [task_try for task_try in info.tries if not is_not_deployed(task_try)]
    # The history has only an excerpt of the final error.
    errors = [task_try.error for task_try in tries if task_try.at != info.finished_at]
    if info.state == "failed":
        errors.append(info.error)
    current = [stored.dispatcher] * (info.state == "running")
    # The history has no entry for a try that a worker's shutdown has interrupted.
    interrupted = [""] * (info.attempts - len(info.tries) - len(current))
    result = new_result(info.id, call, info.enqueued_at)
    update(
        result,
        status=base.TaskResultStatus(_STATUSES[info.state]),
        started_at=to_datetime(tries[0].started_at if tries else info.started_at),
        last_attempted_at=to_datetime(info.started_at),
        finished_at=to_datetime(info.finished_at),
        errors=[task_error(error) for error in errors if error],
        worker_ids=interrupted + [task_try.instance for task_try in tries] + current,
        _return_value=json.loads(stored.results[0]) if stored.results else None,
    )
    return result


def is_not_deployed(task_try: TaskTry) -> bool:
    return isinstance(task_try.error, HandlerFailed) and task_try.error.kind == NOT_DEPLOYED


def update(result: Any, **attributes: object) -> None:
    """Change a `TaskResult`, which is frozen for everyone but its backend."""
    for name, value in attributes.items():
        object.__setattr__(result, name, value)


def to_datetime(at: float | None) -> datetime | None:
    return None if at is None else datetime.fromtimestamp(at, UTC if settings.USE_TZ else None)


def class_path(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}"


def note_class(error: BaseException, original: BaseException) -> None:
    """Add the path of the original exception's class to a traceback, because the journal stores only a class's name."""
    error.add_note(_CLASS_NOTE + class_path(original))


def task_error(error: PalmError) -> Any:
    """Return the `TaskError` for an error in the journal."""
    traceback = error.remote_traceback if isinstance(error, HandlerFailed) else ""
    if isinstance(error, HandlerFailed) and error.kind == "TimeoutError" and not traceback:
        return base.TaskError(exception_class_path="builtins.TimeoutError", traceback=f"TimeoutError: {error.text}\n")
    paths = _CLASS_LINE.findall(traceback)
    return base.TaskError(
        exception_class_path=paths[-1] if paths else class_path(error),
        traceback=_CLASS_LINE.sub("", traceback) or f"{class_path(error)}: {error}\n",
    )
