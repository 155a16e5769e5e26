"""Finds out who waits for a coroutine's nested call, and ends a function's wait without ending the call."""

from __future__ import annotations

import asyncio
import inspect
import weakref
from collections.abc import Iterable
from contextvars import Context
from itertools import chain, pairwise, takewhile
from types import FrameType
from typing import Any

from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.python_internals import (
    TaskRef,
    callers_stack,
    done_callbacks,
    frames_of,
    futures_woken_by,
    is_as_completed_callback,
    is_created_by_gather,
    is_private,
    is_running,
    is_shield_callback,
    none_on_error,
    raise_in,
    tasks_up_to,
)

_CALLING_MODULES = ("palm.runtime.user_code.runner", "palm.runtime.user_code.queues.", "palm.server.answers")
"""The modules that call functions, or make the calls of functions in other languages."""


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
            for callback, context in done_callbacks(future):
                if _belongs_to_other_message(context, work):
                    self.has_other_messages = True
                    continue
                self.is_shielded |= is_shield_callback(callback)
                self._is_in_as_completed |= is_as_completed_callback(callback)
                futures += [other for other in futures_woken_by(callback) if other not in futures]
        self.tasks += [weakref.ref(future) for future in futures[1:] if isinstance(future, asyncio.Task)]

    @property
    def function(self) -> Any:
        """The task of the function itself, or None if it is not waiting for the call."""
        for task in self.tasks:
            if any(map(_is_calling_frame, frames_of(task()))):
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
            if not (is_created_by_gather(task) or tasks_up_to(waiter(), task) or is_private(task, waiter())):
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
        raise_in(waiter(), error)
        return True


@none_on_error()
def waiters_of_task(task: TaskRef | None, work: Work) -> Waiters | None:
    return Waiters(task, work) if task is not None and is_running(task()) else None


def is_on_functions_thread() -> bool:
    """Whether the function itself is making this call, rather than a thread that it has started."""
    frame = inspect.currentframe()
    while frame is not None and not _is_calling_frame(frame):
        frame = frame.f_back
    return frame is not None


def frames_of_call(waiters: Waiters | None) -> Iterable[FrameType]:
    """Return the frames that are making the current call, and those of the tasks that wait for it."""
    if waiters is None:
        return takewhile(lambda frame: not _is_calling_frame(frame), callers_stack())
    return chain.from_iterable(frames_of(task()) for task in waiters.tasks)


def _is_calling_frame(frame: Any) -> bool:
    return bool(frame.f_globals.get("__name__", "").startswith(_CALLING_MODULES))


def _belongs_to_other_message(context: Context, work: Work) -> bool:
    other = context.get(CURRENT)
    return other is not None and other is not work
