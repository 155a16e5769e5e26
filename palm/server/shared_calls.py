"""Finds out who waits for a coroutine's nested call, and ends a function's wait without ending the call.

Like `palm.server.awaited_tasks`, this module reads asyncio's private state. If that fails, a call counts as shared.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import traceback
import weakref
from collections.abc import Iterable, Iterator
from contextvars import Context
from itertools import chain, pairwise, takewhile
from types import FrameType
from typing import Any

from palm.runtime.user_code.envelope import CURRENT, Work
from palm.server.awaited_tasks import TaskRef, is_private, is_running, none_on_error, suspended_in, tasks_up_to

_CALLING_MODULES = ("palm.runtime.user_code.runner", "palm.runtime.user_code.queues.", "palm.server.answers")
"""The modules that call functions, or make the calls of functions in other languages."""

_AS_COMPLETED = ("as_completed.", "_AsCompletedIterator.")


class Waiters:
    """The tasks that wait for the task of a nested call, directly or through other tasks. `work` is the message whose
    function has made the call.
    """

    def __init__(self, task: TaskRef, work: Work) -> None:
        self.tasks: list[Any] = [task]
        """A `TaskRef` for the call's task, and then for this message's tasks that wait for it, nearest first."""
        self.is_shielded = False
        self.has_other_messages = False
        self._is_in_as_completed = False
        futures: list[Any] = [task()]
        for future in futures:
            for callback, context in future._callbacks or ():
                if _belongs_to_other_message(context, work):
                    self.has_other_messages = True
                    continue
                name = getattr(getattr(callback, "func", callback), "__qualname__", "")
                self.is_shielded |= name.startswith("shield.")
                self._is_in_as_completed |= name.startswith(_AS_COMPLETED)
                futures += [other for other in _futures_woken_by(callback) if other not in futures]
        self.tasks += [weakref.ref(future) for future in futures[1:] if isinstance(future, asyncio.Task)]

    @property
    def function(self) -> Any:
        """The task of the function itself, or None if it is not waiting for the call."""
        for task in self.tasks:
            if any(map(_is_calling_frame, _frames_of(task()))):
                return task()
        return None

    @property
    def is_in_background(self) -> bool:
        """Whether the function is not waiting for the call."""
        return self.function is None and not self._is_in_as_completed  # which hides its waiter

    def is_shared(self) -> bool:
        """Whether anything but the function may need the call's result. All of the tasks must be suspended."""
        if self.is_shielded or self.has_other_messages:
            return True
        function = self.function
        if function is None:
            return self.is_in_background
        for task, waiter in pairwise(self.tasks):
            if task() is function:
                break
            is_gathers_own = not task()._log_destroy_pending
            if not (is_gathers_own or tasks_up_to(waiter(), task) or is_private(task, waiter())):
                return True
        return False

    def end_functions_wait(self, error: Exception) -> bool:
        """Raise the error in the function, or in the nearest task that only it waits for. Returns False if the
        function is not waiting for the call.
        """
        function = self.function
        if function is None:
            return False
        waiter = next(task for task in self.tasks[1:] if tasks_up_to(function, task))
        _raise_in(waiter(), error)
        return True


@none_on_error()
def waiters_of_task(task: TaskRef | None, work: Work) -> Waiters | None:
    return Waiters(task, work) if task is not None and is_running(task()) else None


def is_on_functions_thread() -> bool:
    """Whether the function itself is making this call, rather than a thread that it has started."""
    frame: Any = sys._getframe()
    while frame is not None and not _is_calling_frame(frame):
        frame = frame.f_back
    return frame is not None


def frames_of_call(waiters: Waiters | None) -> Iterable[FrameType]:
    """Return the frames that are making the current call, and those of the tasks that wait for it."""
    if waiters is None:
        return takewhile(lambda frame: not _is_calling_frame(frame), _stack())
    return chain.from_iterable(_frames_of(task()) for task in waiters.tasks)


def _frames_of(task: Any) -> Iterator[FrameType]:
    outermost = getattr(task.get_coro(), "cr_frame", None)
    if task is asyncio.current_task():  # a running coroutine does not reveal the ones that it awaits
        for frame in _stack():
            yield frame
            if frame is outermost:
                return
    for suspended in suspended_in(task):
        if found := getattr(suspended, "cr_frame", None) or getattr(suspended, "ag_frame", None):
            yield found


def _stack() -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(sys._getframe(2))]


def _is_calling_frame(frame: Any) -> bool:
    return bool(frame.f_globals.get("__name__", "").startswith(_CALLING_MODULES))


def _belongs_to_other_message(context: Context, work: Work) -> bool:
    other = context.get(CURRENT)
    return other is not None and other is not work


def _futures_woken_by(callback: Any) -> list[Any]:
    """Return the task that a done callback resumes, or the future that it sets for `shield`, `gather` or `wait`."""
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.TaskGroup):
        return [owner._parent_task]  # type: ignore[attr-defined]  # see the module's docstring
    cells = getattr(callback, "__closure__", None) or ()
    values = [owner, *getattr(callback, "args", ()), *gc.get_referents(*cells)]
    return [value for value in values if isinstance(value, asyncio.Future)]


def _raise_in(task: Any, error: Exception) -> None:
    """Wake a task with an exception. `Task.cancel` would pass on to whatever the task is waiting for."""
    awaited, stand_in = task._fut_waiter, task.get_loop().create_future()
    for wake, context in list(awaited._callbacks or ()):
        if getattr(wake, "__self__", None) is task:
            awaited.remove_done_callback(wake)
            stand_in.add_done_callback(wake, context=context)
            stand_in.set_exception(error)
