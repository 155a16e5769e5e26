"""Decides whether a function is the only one that waits for an asyncio task.

`gather(self.acall(...))` makes its call in a task that only the function waits for, whereas the task in
`await self.rates` may serve other messages too. asyncio has no public API for the difference, so this module reads the
callbacks of futures. It treats anything that it does not recognize as shared, which at worst lets work finish.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Iterator
from contextvars import Context
from types import GeneratorType
from typing import Any

_AWAIT_REFERENCES = 3
"""The references to the future in `await gather(...)`: from its callback, the waiting task and the `await`."""

_SUSPENDED_TYPES = {"coroutine", "generator", "async_generator", "async_generator_asend", "async_generator_athrow"}


def is_awaited_by(task: Any, function: asyncio.Task[Any]) -> bool:
    """Return whether `task` is the function's own task, or works only for it through `gather`, `wait_for` or a
    `TaskGroup`.
    """
    while task is not None and task is not function:
        task = _owner_of(task)
    return task is function


def tasks_in_threads(loop: asyncio.AbstractEventLoop) -> Iterator[tuple[asyncio.Task[Any], Context | None]]:
    """Yield each task that is waiting in `asyncio.to_thread`, with the context of its thread."""
    for task in asyncio.all_tasks(loop):
        for suspended in _suspended_in(task):
            if getattr(suspended, "cr_code", None) is asyncio.to_thread.__code__ and suspended.cr_await is not None:
                yield task, suspended.cr_frame.f_locals.get("ctx")


def _owner_of(task: Any) -> Any:
    # The simulator's event loop keeps track of every task, but does not wait for it.
    callbacks = [callback for callback in _callbacks_of(task) if _bound_to(callback) is not task.get_loop()]
    if len(callbacks) != 1:
        return None
    [callback] = callbacks
    if isinstance(_bound_to(callback), asyncio.TaskGroup):
        return _bound_to(callback)._parent_task
    name = getattr(getattr(callback, "func", callback), "__qualname__", "")
    if name == "_release_waiter":  # `wait_for` in Python 3.11, which would also cancel the task at its timeout
        return _only_waiter_of(callback.args[0])
    if name.startswith("gather.") and not task._log_destroy_pending:  # cleared in the tasks that `gather` creates
        return _owner_of_gathering(callback.__closure__[callback.__code__.co_freevars.index("outer")].cell_contents)
    return None


def _owner_of_gathering(future: Any) -> Any:
    """Return the task that awaits the future of a `gather`, unless a variable keeps that future for others."""
    if (waiter := _only_waiter_of(future)) is None:
        return None
    # Middleware and the simulator drive coroutines from generators, which hold the future that they pass on.
    drivers = [suspended for suspended in _suspended_in(waiter) if isinstance(suspended, GeneratorType)]
    known = _AWAIT_REFERENCES + list(map(id, gc.get_referents(*drivers))).count(id(future))
    unreferenced = object()  # counting has references of its own, which depend on the version of Python
    return waiter if sys.getrefcount(future) - sys.getrefcount(unreferenced) <= known else None


def _only_waiter_of(future: Any) -> Any:
    waiters = [_bound_to(callback) for callback in _callbacks_of(future)]
    tasks = [waiter for waiter in waiters if isinstance(waiter, asyncio.Task)]
    return tasks[0] if len(tasks) == 1 else None


def _suspended_in(task: asyncio.Task[Any]) -> list[Any]:
    """Return the coroutines and generators that a waiting task consists of."""
    found: list[Any] = [task.get_coro()]
    for suspended in found:
        inner = (other for other in gc.get_referents(suspended) if type(other).__name__ in _SUSPENDED_TYPES)
        found += (other for other in inner if other not in found)
    return found


def _callbacks_of(future: Any) -> list[Any]:
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def _bound_to(callback: object) -> Any:
    return getattr(callback, "__self__", None)
