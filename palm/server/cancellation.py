"""Passes a message's cancellation on to the nested calls that its function is waiting for.

By default, such a call gets a request to stop, which its own function may ignore. If the waiting function is
`cancellable`, the call is cancelled. A call that starts after the cancellation is clean-up, and gets neither. For
what happens later, see `palm.server.call_limits`.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any

from msgspec import Struct

from palm.messaging.origin import Origin, Stop
from palm.runtime.user_code.declarations.functions import method_name_for
from palm.runtime.user_code.declarations.options import Options, options_of
from palm.runtime.user_code.envelope import CLEANUP_NS, Cancellable, Work
from palm.runtime.user_code.python_internals import (
    TaskRef,
    current_task,
    groups_of,
    is_running,
    none_on_error,
    task_in_thread,
    tasks_up_to,
)
from palm.server.call_limits import ORIGIN
from palm.server.shared_calls import is_on_functions_thread
from palm.server.task_groups import let_groups_finish

log = logging.getLogger("palm.server")


class BlockingWait(Struct):
    """The `Origin.watch` of a blocking call. It is polled, because the function may run in a child process."""

    cancellable: bool | None
    work: Work
    invocation: Cancellable
    index: int
    is_later: bool
    """Whether the call began after the cancellation, and so may be clean-up."""
    ends_at: int | None = None
    has_timed_out: bool = False

    def __call__(self) -> Stop | None:
        invocation, index = self.invocation, self.index
        is_cancelled = invocation.is_cancelled(index)
        if not (is_cancelled or invocation.is_requested(index)):
            return None
        if self.cancellable:
            return Stop.CANCEL
        is_due_for_kill = is_cancelled and invocation.postpone_kill(index)
        if self.cancellable is False:
            return None
        if is_due_for_kill and self._is_overdue():
            # The process will be killed, so the wait must end in time for the function's `finally` blocks.
            if not self.has_timed_out:
                warn_of_interruption(self.work)
            self.has_timed_out = self.work.is_in_final_grace = True
            return Stop.CANCEL
        return Stop.REQUEST if not self.is_later and is_on_functions_thread() else None

    def must_finish(self) -> bool:
        """The `Origin.must_finish` of a later call."""
        return self.has_timed_out

    def _is_overdue(self) -> bool:
        """A call that was in progress has `CLEANUP_NS`, and all later ones share `CLEANUP_NS` from its end."""
        work, now = self.work, self.work.now()
        if not self.is_later or work.later_calls_end_at is None:
            work.later_calls_end_at = now + CLEANUP_NS
        self.ends_at = self.ends_at or work.later_calls_end_at
        return now >= self.ends_at


class _Reader(Struct):
    """The task that has last read a stream. In `StreamWait`, it would form a cycle with the origin."""

    task: TaskRef | None

    def on_read(self) -> None:
        self.task = current_task()


class StreamWait:
    """A coroutine's nested stream. The task that starts the stream can hand it to another task to read."""

    def __init__(self, work: Work, origin: Origin) -> None:
        self._work = work
        self._origin = origin
        self._starter = current_task()
        self._reader = _Reader(self._starter)
        origin.on_read = self._reader.on_read

    def request_if_awaited(self, function: asyncio.Task[Any]) -> None:
        # In Python 3.11, `wait_for` reads each result in a task that then ends.
        reader = self._reader.task
        is_reading = reader is not None and is_running(reader())
        request_if_awaited(self._work, self._origin, reader if is_reading else self._starter, function)


def warn_of_interruption(work: Work) -> None:
    """Log that a function is stopped between two of its effects, although it has not agreed to that."""
    log.warning(
        "%s stopped waiting for a nested call and may not finish, because its caller left over %d s ago",
        work.batch.header.target,
        CLEANUP_NS // 1_000_000_000,
    )


def options_for(server: object, work: Work) -> Options:
    """Return the options of the function that handles this message."""
    method: Any = getattr(server, method_name_for(work.batch.header), None)
    return options_of(method)


@none_on_error()
def request_if_awaited(work: Work, origin: Origin, task: TaskRef | None, function: asyncio.Task[Any]) -> None:
    """Ask a coroutine's call to stop, unless it is shared or in the background."""
    if not (waiters := waiters_of(origin, task, function)):
        return
    if with_groups := [waiter for waiter in waiters if groups_of(waiter())]:
        origin.before_cancelled = partial(let_groups_finish, with_groups[-1], waiters[0], work)
    origin.request_stop()


@none_on_error()
def waiters_of(origin: Origin | None, task: TaskRef | None, function: asyncio.Task[Any]) -> list[TaskRef] | None:
    """Return the tasks through which a function waits for its call, if it does. `task` is None in a thread."""
    task = task or task_in_thread(function.get_loop(), lambda context: context.get(ORIGIN) is origin)
    return None if task is None else tasks_up_to(function, task)
