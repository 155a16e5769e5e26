"""Finds and runs the lifecycle hooks `on_start`, `on_stop` and `on_term`. Each hook may be `def` or `async def`."""

from __future__ import annotations

import inspect
import sys
import traceback
from typing import Any, Callable, NamedTuple

from palm.errors import location_in
from palm.observe.log_ring import RING, LogRing, restore_logging
from palm.ports.host import Executor
from palm.runtime.user_code.decorated import keep_async
from palm.runtime.user_code.health_checks import HealthCheck, health_checks_of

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


_IN_ORDER = ("on_start", "on_stop", "on_term")
LIFECYCLE_HOOKS = frozenset(_IN_ORDER)


def lifecycle_of(server: object) -> Lifecycle:
    methods = (getattr(server, name, None) for name in _IN_ORDER)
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

    def run(_: object) -> str:
        RING.set(ring)
        try:
            hook(*arguments)
        except (Exception, SystemExit):  # reported through `done`
            return _last_traceback()
        restore_logging()
        return ""

    async def run_async(_: object) -> str:
        RING.set(ring)
        try:
            await hook(*arguments)
        except (Exception, SystemExit):  # reported through `done`
            return _last_traceback()
        restore_logging()
        return ""

    if inspect.iscoroutinefunction(hook):
        executor.execute_async(run_async, [None], lambda index, raised: done(raised))
    else:
        executor.mark_blocking("_hook")
        executor.execute("_hook", run, [None], lambda outcomes: done(outcomes[0]))


def _last_traceback() -> str:
    """Format the traceback of the current exception, leaving out PALM's own frame. The source location is appended to
    the last line, because some error messages show only that line.
    """
    error = sys.exception()
    assert error is not None and error.__traceback__ is not None, "only while one is handled"
    text = "".join(traceback.format_exception(type(error), error, error.__traceback__.tb_next)).rstrip()
    location = location_in(text)
    return f"{text} ({location})" if location else text


def _is_default_hook(hook: Hook) -> bool:
    """Whether the hook is the empty default from PALM's base class."""
    return hook.__module__.partition(".")[0] == "palm"
