"""Everything that cancellation reads from Python's internals, for which there is no public API.

Callers wrap these functions in `none_on_error`, except where noted. `nox -s cancellation` tests them on the newest
Python. Do not add more forms of waiting: `palm.server.call_limits` ends the wait for those that are not recognized.

Who waits for a task:
    `gather(self.acall(...))` makes its call in a task that only the function waits for, whereas the task in
    `await self.rates` may serve other messages too, and must not be stopped. The difference shows only in the
    `_callbacks` of futures, in `_fut_waiter`, `_children` and `_log_destroy_pending`, and in reference counts. Without
    them, a call counts as shared, so it is left to finish.

Task groups:
    An exception in a group cancels its other tasks, so `JobCancelled` is delayed until they have finished. That needs
    the group's `_tasks`, `_exiting` and `_parent_task`. Without `_tasks`, no group is seen, and nothing is delayed.
    Without `_exiting`, the delay lasts until its limit. Without `_parent_task`, the group's calls count as shared.

Waking a task:
    `Task.cancel` passes on to the task that it awaits, which may be shared. To end only the wait, the waiter's callback
    is moved from its `_fut_waiter` to another future. Without that, a function waits until its shared call ends. An
    abandoned generator then runs on to its next `yield`, and the event loop logs the error, which is not wrapped.

Clean-up code:
    An abandoned generator may still make calls in a `finally` block. If no exception is in flight, only the frames and
    their bytecode show that. With other opcodes, no block is recognized, and such a call raises `JobCancelled` like
    any other. The functions that read frames and bytecode are not wrapped, so an error in one fails the call.
"""

from __future__ import annotations

import asyncio  # noqa: TID251 (only for the tasks of user code)
import dis
import gc
import logging
import sys
import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from types import CellType, FrameType, GeneratorType, MethodType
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


def running_loop() -> Any:
    return asyncio.get_running_loop()


async def yield_to_loop() -> None:
    await asyncio.sleep(0)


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


def groups_of(task: Any) -> list[Any]:
    """Return the groups that this task has entered, and whose tasks have not all finished."""
    return [scope for scope in scopes_of(task) if getattr(scope, "_tasks", None)]


def members_of(group: Any) -> list[Any]:
    return list(group._tasks)


def is_exiting(group: Any) -> bool:
    """Return whether the body of a task group has ended, so that it only waits for its tasks."""
    return bool(group._exiting)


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
    name = _name_of(callback)
    if name == "_release_waiter":  # `wait_for` in Python 3.11
        owner = _only_waiter_of(callback.args[0])
    elif name.startswith("gather."):
        owner = _owner_of_gathering(callback.__closure__[callback.__code__.co_freevars.index("outer")].cell_contents)
    else:
        owner = _only_waiter_of(task())
    is_gathers_own = is_created_by_gather(task)
    return weakref.ref(owner) if owner is not None and (is_gathers_own or is_private(task, owner)) else None


def is_created_by_gather(task: Any) -> bool:
    """Return whether `gather` has created the task of this `TaskRef`, so that no variable can refer to it."""
    return not task()._log_destroy_pending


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


def done_callbacks(future: Any) -> list[tuple[Any, Context]]:
    return list(future._callbacks or ())


def is_shield_callback(callback: Any) -> bool:
    return _name_of(callback).startswith("shield.")


def is_as_completed_callback(callback: Any) -> bool:
    return _name_of(callback).startswith(("as_completed.", "_AsCompletedIterator."))


def futures_woken_by(callback: Any) -> list[Any]:
    """Return the task that a done callback resumes, or the future that it sets for `shield`, `gather` or `wait`."""
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.TaskGroup):
        return [owner._parent_task]  # type: ignore[attr-defined]  # see the module's docstring
    cells = getattr(callback, "__closure__", None) or ()
    values = [owner, *getattr(callback, "args", ()), *gc.get_referents(*cells)]
    return [value for value in values if isinstance(value, asyncio.Future)]


def raise_in(task: Any, error: Exception) -> None:
    """Wake a task with an exception, and leave whatever it is waiting for alone."""
    if stand_in := _replace_awaited_future(task):
        stand_in.set_exception(error)


def cancel_alone(task: Any) -> None:
    """Cancel a task, but not another task that it is awaiting."""
    if not isinstance(task._fut_waiter, type(task)):
        task.cancel()
    elif stand_in := _replace_awaited_future(task):
        stand_in.cancel()


def _replace_awaited_future(task: Any) -> asyncio.Future[Any] | None:
    """Make a task wait for a new future, and return that. Returns None if the task is about to wake anyway."""
    awaited = task._fut_waiter
    for wake, context in done_callbacks(awaited):
        if _bound_to(wake) is task:
            stand_in: asyncio.Future[Any] = task.get_loop().create_future()
            awaited.remove_done_callback(wake)
            stand_in.add_done_callback(wake, context=context)
            return stand_in
    return None


def frames_of(task: Any) -> Iterator[FrameType]:
    outermost = getattr(task.get_coro(), "cr_frame", None)
    if task is asyncio.current_task():  # a running coroutine does not reveal the ones that it awaits
        for frame in callers_stack():
            yield frame
            if frame is outermost:
                return
    for suspended in suspended_in(task):
        if found := getattr(suspended, "cr_frame", None) or getattr(suspended, "ag_frame", None):
            yield found


def callers_stack() -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(sys._getframe(2))]


def is_cleanup_frame(frame: FrameType) -> bool:
    """Return whether the frame is in a `finally` block, or is the exit of a context manager."""
    return frame.f_code.co_name in ("__exit__", "__aexit__") or _is_in_finally(frame)


def _is_in_finally(frame: FrameType) -> bool:
    """Python compiles a `finally` block twice, and puts the second copy into an exception handler."""
    instructions = list(dis.get_instructions(frame.f_code))
    current = [instruction for instruction in instructions if instruction.offset <= frame.f_lasti][-1]
    is_in_handler = False
    for later in instructions[instructions.index(current) + 1 :]:
        is_in_handler |= later.opname == "PUSH_EXC_INFO"
        if is_in_handler and later.positions == current.positions:
            if later.opname == "WITH_EXCEPT_START":
                return False  # entering a `with` block has the same source position as leaving it
            if later.opname == current.opname:
                return True
    return False


def _name_of(callback: Any) -> str:
    return getattr(getattr(callback, "func", callback), "__qualname__", "")


def _callbacks_of(future: Any) -> list[Any]:
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def _bound_to(callback: object) -> Any:
    return getattr(callback, "__self__", None)
