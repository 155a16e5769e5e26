"""Finds and runs the lifecycle hooks `on_start`, `on_stop` and `on_term`. Each hook may be `def` or `async def`."""

from __future__ import annotations

import traceback
from itertools import dropwhile
from typing import Any, Callable, NamedTuple

from palm.errors import location_in
from palm.ports.host import Executor
from palm.runtime.logs.ring import LogRing
from palm.runtime.user_code.declarations.decorated import keep_async
from palm.runtime.user_code.lifecycle.health_checks import HealthCheck, health_checks_of
from palm.runtime.user_code.lifecycle.method_calls import call_method

Hook = Callable[..., Any]


class Lifecycle(NamedTuple):
    """The hooks of one server object. A hook is None if the class does not define it."""

    on_start: Hook | None = None
    """The hook that runs before the instance registers. If the hook raises an exception, the process exits."""
    on_stop: Hook | None = None
    """The hook that runs at shutdown, after the instance has finished its messages."""
    on_term: Hook | None = None
    """The hook that is called with the election term number each time this instance becomes the leader."""
    health_checks: tuple[HealthCheck, ...] = ()


HOOKS = ("on_start", "on_stop", "on_term")
"""The names of the lifecycle methods that PALM calls and that clients cannot call."""


def lifecycle_of(server: object) -> Lifecycle:
    methods = (getattr(server, name, None) for name in HOOKS)
    on_start, on_stop, on_term = (
        keep_async(hook) if callable(hook) and not _is_default_hook(hook) else None for hook in methods
    )
    return Lifecycle(on_start, on_stop, on_term, health_checks_of(server))


def run_hook(
    executor: Executor,
    hook: Hook,
    arguments: tuple[Any, ...],
    done: Callable[[str], None],
    ring: LogRing | None = None,
) -> None:
    """Run a lifecycle hook on the executor, after the calls that are already queued there. The `done` callback receives
    the traceback if the hook raised an exception, and "" otherwise.
    """
    call_method(executor, hook, arguments, ring, _format_error, done)


def exception_in(trace: str) -> str:
    """Return the exception at the end of a hook's traceback on one line. Its message may have had several."""
    last_frame = trace.rpartition('\n  File "')[2]
    lines = list(dropwhile(lambda line: line.startswith(" "), last_frame.splitlines()[1:]))
    return " ".join(line.strip() for line in lines or trace.splitlines()[-1:])


def _format_error(result: object, error: BaseException | None) -> str:
    """Format a hook's traceback without PALM's own stack frame, or return "" if the hook succeeded.

    The exception's source location is appended to the traceback's last line, because some error messages show only the
    exception.
    """
    if error is None:
        return ""
    frames = error.__traceback__ and error.__traceback__.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames)).rstrip()
    location = location_in(text)
    return f"{text} ({location})" if location else text


def _is_default_hook(hook: Hook) -> bool:
    """Whether the hook is the empty default from PALM's base class."""
    return hook.__module__.partition(".")[0] == "palm"
