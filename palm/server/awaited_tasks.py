"""Decides whether a function is the only one that waits for an asyncio task.

`gather(self.acall(...))` makes its call in a task that only the function waits for, whereas the task in
`await self.rates` may serve other messages too. asyncio has no public API for the difference, so this module reads the
callbacks of futures, and counts the references to them. It treats anything that it does not recognize as shared, which
at worst lets work finish. Do not add forms: `palm.server.call_limits` ends the wait for the others.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from types import CellType, GeneratorType, MethodType
from typing import Any

from palm.errors import JobCancelled

log = logging.getLogger("palm.server")

TaskRef = weakref.ref[Any]
"""PALM refers to a task weakly, because a reference of its own would make the task look shared."""

_AWAIT_REFERENCES = 3
"""The references to the future in `await gather(...)`: from its callback, the waiting task and the `await`."""

_SUSPENDED_TYPES = {"coroutine", "generator", "async_generator", "async_generator_asend", "async_generator_athrow"}
_SUSPENDED_TYPES |= {"FutureIter", "list_iterator"}


@contextmanager
def none_on_error() -> Iterator[None]:
    """Decorate a function that reads asyncio's private state, so that it returns None if it raises."""
    try:
        yield
    except Exception:  # another event loop or version of Python may have other internals
        log.debug("cannot tell what an asyncio task is waiting for", exc_info=True)


def current_task() -> TaskRef | None:
    task = asyncio.current_task()
    return None if task is None else weakref.ref(task)


def is_running(task: Any) -> bool:
    return task is not None and not task.done()


def tasks_up_to(function: asyncio.Task[Any], task: TaskRef) -> list[TaskRef]:
    """Return `task` and the tasks that wait for it, up to the function's own. The list is empty if the function does
    not wait for the task, or if other messages could.
    """
    waiters = [task]
    while waiters[-1]() is not function:
        if not is_running(waiters[-1]()) or (owner := _owner_of(waiters[-1])) is None:
            return []
        waiters.append(owner)
    return waiters


def task_in_thread(loop: asyncio.AbstractEventLoop, matches: Callable[[Context], bool]) -> TaskRef | None:
    """Return the task that is waiting in `asyncio.to_thread` for a thread with a matching context."""
    for task in asyncio.all_tasks(loop):
        for call in _calls_in(task, asyncio.to_thread):
            if matches(call.cr_frame.f_locals["ctx"]):
                return weakref.ref(task)
    return None


def awaited_by(task: Any) -> list[Any]:
    """Return the tasks that this one is waiting for directly, in `gather` or in `wait_for`."""
    waiter = task._fut_waiter
    found = [waiter, *getattr(waiter, "_children", ()), *gc.get_referents(*_calls_in(task, asyncio.wait_for))]
    return [other for other in found if isinstance(other, asyncio.Task)]


def scopes_of(task: Any) -> set[Any]:
    """Return the task groups and timeouts that a waiting task has entered."""
    scopes = set()
    for value in gc.get_referents(*suspended_in(task)):
        scope = _bound_to(value) if type(value) is MethodType else value  # `async with` keeps its `__aexit__`
        if issubclass(type(scope), asyncio.TaskGroup | asyncio.Timeout) and id(task) in map(id, vars(scope).values()):
            scopes.add(scope)
    return scopes


@none_on_error()
def is_handling_cancellation(task: Any) -> bool | None:
    """Return whether a waiting task is in an `except` or `finally` block for `JobCancelled`, or a group with one."""
    errors = [value for value in gc.get_referents(*suspended_in(task)) if issubclass(type(value), BaseException)]
    return bool(errors) and BaseExceptionGroup("", errors).subgroup(JobCancelled) is not None


def _owner_of(task: Any) -> TaskRef | None:
    """Return the only task that waits for the task of this `TaskRef`."""
    # The simulator's event loop keeps track of every task, but does not wait for it.
    callbacks = [callback for callback in _callbacks_of(task()) if _bound_to(callback) is not task().get_loop()]
    if len(callbacks) != 1:
        return None
    [callback] = callbacks
    if isinstance(_bound_to(callback), asyncio.TaskGroup):
        return weakref.ref(_bound_to(callback)._parent_task)
    name = getattr(getattr(callback, "func", callback), "__qualname__", "")
    if name == "_release_waiter":  # `wait_for` in Python 3.11
        owner = _only_waiter_of(callback.args[0])
    elif name.startswith("gather."):
        owner = _owner_of_gathering(callback.__closure__[callback.__code__.co_freevars.index("outer")].cell_contents)
    else:
        owner = _only_waiter_of(task())
    is_gathers_own = not task()._log_destroy_pending  # cleared in the tasks that `gather` creates
    return weakref.ref(owner) if owner is not None and (is_gathers_own or is_private(task, owner)) else None


def is_private(task: Any, owner: Any) -> bool:
    """Return whether only the local variables of `owner`, and asyncio itself, refer to the task of this `TaskRef`."""
    if any(type(reference) is not weakref.ref for reference in weakref.getweakrefs(task())):
        return False  # it is in a `WeakValueDictionary`
    suspended = suspended_in(owner)
    holders = [owner, *suspended, *_private_containers(suspended), getattr(owner._fut_waiter, "_children", None)]
    holders += [task()._fut_waiter, getattr(task().get_loop(), "_tasks", None)]  # Python 3.14, and the simulator
    known = list(map(id, gc.get_referents(*holders))).count(id(task())) + len(scopes_of(task()))
    return sys.getrefcount(task()) <= known + 2  # the argument, and the callback that resumes the task


def _private_containers(suspended: list[Any]) -> list[Any]:
    """Return the collections and closure variables to which only these coroutines refer."""
    values = [value for value in gc.get_referents(*suspended) if type(value) in (list, tuple, set, dict, CellType)]
    counts = Counter(map(id, values))
    indices = {id(values[index]): index for index in range(len(values))}.values()
    # Each reference from a coroutine is repeated in `values`, and the argument adds one.
    return [values[index] for index in indices if sys.getrefcount(values[index]) <= 2 * counts[id(values[index])] + 1]


def _owner_of_gathering(future: Any) -> Any:
    """Return the task that awaits the future of a `gather`, unless a variable keeps that future for others."""
    if (waiter := _only_waiter_of(future)) is None:
        return None
    # Middleware and the simulator drive coroutines from generators, which hold the future that they pass on.
    drivers = [suspended for suspended in suspended_in(waiter) if isinstance(suspended, GeneratorType)]
    known = _AWAIT_REFERENCES + list(map(id, gc.get_referents(*drivers))).count(id(future))
    unreferenced = object()  # counting has references of its own, which depend on the version of Python
    return waiter if sys.getrefcount(future) - sys.getrefcount(unreferenced) <= known else None


def _only_waiter_of(future: Any) -> Any:
    waiters = [_bound_to(callback) for callback in _callbacks_of(future)]
    tasks = [waiter for waiter in waiters if isinstance(waiter, asyncio.Task)]
    return tasks[0] if len(tasks) == 1 else None


def _calls_in(task: Any, function: Any) -> list[Any]:
    """Return the calls of this coroutine function in which a task is waiting."""
    calls = [call for call in suspended_in(task) if getattr(call, "cr_code", None) is function.__code__]
    return [call for call in calls if call.cr_await is not None]


def suspended_in(task: asyncio.Task[Any]) -> list[Any]:
    """Return the coroutines, generators and iterators that a waiting task consists of."""
    found: list[Any] = [task.get_coro()]
    for suspended in found:
        inner = (other for other in gc.get_referents(suspended) if type(other).__name__ in _SUSPENDED_TYPES)
        found += (other for other in inner if other not in found)
    return found


def _callbacks_of(future: Any) -> list[Any]:
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def _bound_to(callback: object) -> Any:
    return getattr(callback, "__self__", None)
