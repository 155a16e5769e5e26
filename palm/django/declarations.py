"""The `task` decorator, and the `Task` class that adds PALM's options to Django's."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from types import EllipsisType
from typing import Any, Callable, Iterable

from palm.django.tasks_api import InvalidTask, base
from palm.errors import BadRequest, Retry, did_you_mean
from palm.runtime.user_code.declarations.options import MAX_RETRIES, Options, function, options_of
from palm.tasks.requests import After, Duration, TaskId, When, check_id, check_limit, check_when


@dataclass(frozen=True, kw_only=True)
class Task(base.Task):  # type: ignore[misc,name-defined]  # the base class is chosen at import
    """Django's `Task` with PALM's options, which `task` and `using` describe. Other backends ignore them."""

    retries: int = 0
    backoff: Duration = 0.1
    max_backoff: Duration | None = None
    retry_on: type[BaseException] | tuple[type[BaseException], ...] = Exception
    timeout: Duration | EllipsisType | None = ...
    rate: str | None = None
    at_most_once: bool = False
    key: str | None = None
    limit: int | None = None
    unique: str | None = None
    expires: float | datetime | None = None
    after: tuple[str, ...] = ()
    when: When | None = None
    prefetch: Duration | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        try:
            run_options(self, None)
        except BadRequest as error:
            raise InvalidTask(str(error)) from None

    def using(
        self,
        *,
        key: TaskId | None = None,
        limit: int | None = None,
        unique: TaskId | None = None,
        expires: Duration | datetime | None = None,
        after: After | None = None,
        when: When | None = None,
        **options: Any,
    ) -> Task:
        """Return a copy of the task with other options for enqueueing it.

        Args:
            key: Tasks with the same key run one at a time, in the order of enqueueing.
            limit: How many tasks with the `key` may run at once.
            unique: If this task is waiting for its first start with this value and the same arguments, `enqueue`
                returns its result and adds nothing.
            expires: Seconds, a `timedelta` or a `datetime` by which the task must start.
            after: The results or ids of the tasks that must succeed first.
            when: `"ended"` runs the task once those in `after` have ended in any way, and `"failed"` only if one of
                them has failed.
            **options: Django's `priority`, `queue_name`, `run_after` and `backend`.
        """
        task: Task = super().using(**options)
        given = {"key": key, "limit": limit, "unique": unique, "expires": expires, "when": when, "after": after}
        try:
            changes = {name: _CALL_OPTIONS[name](value) for name, value in given.items() if value is not None}
        except BadRequest as error:
            raise InvalidTask(str(error)) from None
        return replace(task, **changes) if changes else task


def _check_after(after: After) -> tuple[str, ...]:
    parents: Iterable[Any] = after if isinstance(after, Iterable) and not isinstance(after, str) else [after]
    return tuple(check_id(getattr(parent, "id", parent), "task in after=") for parent in parents)


def as_seconds(value: Any) -> Any:
    return value.total_seconds() if isinstance(value, timedelta) else value


_CALL_OPTIONS: dict[str, Callable[[Any], Any]] = {
    "key": partial(check_id, description="key"),
    "limit": check_limit,
    "unique": partial(check_id, description="unique value"),
    "expires": as_seconds,
    "when": check_when,
    "after": _check_after,
}
"""The options that `Task.using` adds, each with the function that validates and converts its value."""

_DEFAULTS = {
    "priority": base.DEFAULT_TASK_PRIORITY,
    "queue_name": base.DEFAULT_TASK_QUEUE_NAME,
    "backend": base.DEFAULT_TASK_BACKEND_ALIAS,
    "takes_context": False,
}
_FUNCTION_OPTIONS = ("retries", "backoff", "max_backoff", "retry_on", "timeout", "rate", "at_most_once", "prefetch")


def task(function: Callable[..., Any] | None = None, **options: Any) -> Any:
    """Turn a function into a task, as Django's `@task` does, with PALM's options as well.

    Args:
        function: The function, when the decorator is used without parentheses.
        **options: Django's `priority`, `queue_name`, `backend` and `takes_context`, and the options `retries`,
            `backoff`, `max_backoff`, `retry_on`, `timeout`, `rate`, `at_most_once` and `prefetch` of `palm.function`.
            `timeout` defaults to the backend's `TIMEOUT`, and `None` means no limit.

    Returns:
        The task, or else a decorator.

    Raises:
        InvalidTask: Django's exception, if an option is unknown or invalid.
    """
    known = [*_DEFAULTS, *_FUNCTION_OPTIONS]
    for name in options:
        if name in (*_CALL_OPTIONS, "run_after"):
            raise InvalidTask(f"{name} is chosen for each call: write your_task.using({name}=...).enqueue()")
        if name not in known:
            raise InvalidTask(f"@task has no option {name!r}{did_you_mean(name, known)}")
    if function is None:
        return partial(task, **options)
    return Task(func=function, run_after=None, **_DEFAULTS | options)


def run_options(task: Any, default_timeout: Duration | None) -> Options:
    """Return the options with which a worker runs a task, which may be a plain one or None for an unknown one.

    Raises BadRequest if one is invalid.
    """
    given = {name: as_seconds(getattr(task, name)) for name in _FUNCTION_OPTIONS if isinstance(task, Task)}
    if given.get("timeout", ...) is ...:
        given["timeout"] = as_seconds(default_timeout)

    def placeholder() -> None: ...

    label = placeholder.__name__ = "" if task is None else task.module_path  # error messages name the function
    options = options_of(function(process=True, **given)(placeholder))
    if not options.retries:  # the task may still ask for a retry
        options = replace(options, retries=MAX_RETRIES, retry_on=(Retry,))
    is_shared = options.timeout_ns is None
    return replace(options, shares_process=is_shared, runs_to_completion=is_shared, label=label)
