"""Limits how long a function may keep making nested calls after a timeout, so that its worker becomes free again.

The limits are times, and need no notice from the caller. They end when the function returns, because calls in the
background hold no worker. They end the function's wait, and never a call that other messages share.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from contextvars import ContextVar
from math import inf
from typing import NoReturn

from msgspec import Struct

from palm.errors import JobCancelled, with_definite
from palm.messaging.calls.caller import DEADLINE_FACTOR
from palm.messaging.origin import Origin, Stop
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.python_internals import TaskRef, is_cleanup_frame, none_on_error, task_in_thread
from palm.runtime.user_code.queues.overdue import grace_period_ns
from palm.server.shared_calls import Waiters, frames_of_call, is_on_functions_thread, waiters_of_task

log = logging.getLogger("palm.server")

TELL_ALL_NS = 10_000_000_000
"""After its caller's timeout, how long a function's shared and background calls are not asked to stop."""

FINISH_NS = 30_000_000_000
"""After its caller's timeout, or after a generator's reader has left, how long a function may make nested calls."""

CLEANUP_CALLS_NS = 10_000_000_000
"""How long it may then make calls to clean up."""

MAX_REFUSED_CALLS = 3
"""How many of an abandoned generator's calls raise `JobCancelled`, apart from clean-up, before it is cancelled."""

BEFORE_HANG_NS, CLEANUP_BEFORE_HANG_NS = 2_000_000_000, 500_000_000
"""After a plain function's own timeout, how long before its grace period ends its calls and its clean-up calls do."""


ORIGIN: ContextVar[Origin | None] = ContextVar("palm.origin", default=None)
"""The origin of the latest nested call in this context."""


class CallLimit(Struct):
    """The `Origin.limit` of a nested call or stream."""

    work: Work
    index: int
    options: Options
    began_at: int
    is_later: bool
    """Whether the call began after the message was cancelled."""
    is_stream: bool
    is_streaming_generator: bool
    """Whether the function is a generator whose caller reads it as a stream."""
    task: TaskRef | None
    """The asyncio task that makes the call, or None in a thread."""
    is_cancelled: bool = False

    def allows_start(self, origin: Origin) -> bool:
        """Whether the function still has time for this call, or other messages may need it.

        Raises asyncio.CancelledError if an abandoned generator keeps ignoring the refusals.
        """
        if self._is_exempt():
            return True
        calls, must_raise = self.work.calls_of(self.index), False
        if self.is_streaming_generator and self.began_at >= self._finish_at():
            waiters = waiters_of_task(self.task, self.work)
            if waiters is not None and waiters.is_in_background:
                return True  # it does not keep the generator from being cancelled as idle
            if not self._is_cleaning_up(waiters):
                must_raise = not calls.is_interruption_logged
            elif calls.gave_up_at is None:
                calls.gave_up_at = self.began_at
        if self.began_at < self._ends_at() and not must_raise:
            return True
        waiters = waiters_of_task(self.task, self.work)
        if waiters is not None and (waiters.is_shielded or waiters.has_other_messages):
            self.work.loop.call_soon(self._end_wait, origin)
            return True
        self._interrupt()
        if self.is_streaming_generator and self.began_at >= self._finish_at() and not self._is_cleaning_up(waiters):
            calls.refused_count += 1
            if calls.refused_count > MAX_REFUSED_CALLS:
                self._cancel_generator(waiters)
        return False

    def _cancel_generator(self, waiters: Waiters | None) -> NoReturn:
        """End a loop that catches every error. Its calls are refused, so it would spin forever."""
        self.work.is_idle_cancelled = True
        self.work.calls_of(self.index).gave_up_at = self.began_at  # the loop has used up the time for clean-up
        function = None if waiters is None else waiters.function
        if function is not None and function is not asyncio.current_task():
            function.cancel()  # `gather` may swallow the error of this task
        raise asyncio.CancelledError

    def __call__(self, origin: Origin) -> Stop | None:
        work, now = self.work, self.work.now()
        if self.is_cancelled:
            return Stop.CANCEL
        if self._is_exempt():
            return None
        if now < self._ends_at():
            return Stop.REQUEST if self._is_due_for_request(now) else None
        if work.loop is not None:
            # The waiters can be inspected only while all of them are suspended.
            work.loop.call_soon_threadsafe(self._end_wait, origin)
            return None
        if is_on_functions_thread() or now >= self._hung_at() - BEFORE_HANG_NS:
            self._interrupt()
            return Stop.CANCEL
        return None  # other messages may be waiting for this thread

    def _is_exempt(self) -> bool:
        return self.options.cancellable is False or not self.work.is_running(self.index)

    def _ends_at(self) -> float:
        """Return when the function must stop waiting for this call."""
        gave_up_at, finish_at = self.work.calls_of(self.index).gave_up_at, self._finish_at()
        if gave_up_at is not None and self.began_at >= gave_up_at:
            return min(max(gave_up_at, finish_at) + CLEANUP_CALLS_NS, self._hung_at() - CLEANUP_BEFORE_HANG_NS)
        if self.is_streaming_generator and self.began_at < finish_at:
            finish_at = inf  # its call in progress may finish
        return min(finish_at, self._hung_at() - BEFORE_HANG_NS)

    def _finish_at(self) -> float:
        """Return when the function's time for nested calls is up."""
        if not self.is_streaming_generator:
            return self._callers_timeout_at() + FINISH_NS
        calls = self.work.calls_of(self.index)
        if calls.reader_left_at is None and self.work.is_cancelled():
            calls.reader_left_at = self.work.now()
        return inf if calls.reader_left_at is None else calls.reader_left_at + FINISH_NS

    def _is_cleaning_up(self, waiters: Waiters | None) -> bool:
        """Whether a generator is being closed, is handling an exception, or is leaving a `try` or `with` block."""
        work = self.work
        is_closed = work.idle_timer is not None and work.idle_timer.cancelled()
        if is_closed or work.is_idle_cancelled or sys.exception() is not None:
            return True
        return any(map(is_cleanup_frame, frames_of_call(waiters)))

    def _is_due_for_request(self, now: int) -> bool:
        timeout_at = self._callers_timeout_at()
        if self.is_later or self.began_at >= timeout_at or now < timeout_at + TELL_ALL_NS:
            return False
        waiters = waiters_of_task(self.task, self.work)
        return waiters is None or not waiters.has_other_messages

    @none_on_error()
    def _end_wait(self, origin: Origin) -> None:
        """Cancel a coroutine's call if only its function needs it, and otherwise end only the function's wait."""
        if self._is_exempt() or self.is_cancelled:
            return
        task = self.task or task_in_thread(self.work.loop, lambda context: context.get(ORIGIN) is origin)
        if (waiters := waiters_of_task(task, self.work)) is None:
            return
        if not waiters.is_shared():
            self.is_cancelled = True
            self._interrupt()
            if origin.wake is not None:
                origin.wake()
            return
        error = with_definite(JobCancelled("the current message has timed out, but its shared call continues"), False)
        if waiters.end_functions_wait(error):
            self._interrupt()

    def _callers_timeout_at(self) -> float:
        if self.is_stream:
            return inf
        if self.work.together:
            return max(map(_timeout_at, self.work.together))
        return _timeout_at(self.work)

    def _hung_at(self) -> float:
        """Return when a plain function that has exceeded its own timeout will be reported as hung."""
        timeout_ns = self.options.timeout_ns
        if timeout_ns is None or self.work.awaits or not self.work.is_cancelled():
            return inf
        hung_at = self.work.first_called_at + timeout_ns + grace_period_ns(timeout_ns)
        return hung_at if self.began_at < hung_at else inf  # interrupting a later call would not save the worker

    def _interrupt(self) -> None:
        """Record that the function gets `JobCancelled`, and log that once."""
        calls, now = self.work.calls_of(self.index), self.work.now()
        if calls.gave_up_at is None:
            calls.gave_up_at = now
        if calls.is_interruption_logged:
            return
        calls.is_interruption_logged = True
        if now < self._finish_at():
            reason = "it exceeded its timeout"
        elif self.is_streaming_generator:
            reason = f"its reader left over {FINISH_NS / 1e9:g} s ago"
        else:
            reason = f"its caller timed out {FINISH_NS / 1e9:g} s ago"
        log.error(
            "%s was interrupted in a nested call and may not finish, because %s: to let it finish, "
            "enqueue it as a task or set cancellable=False",
            self.work.batch.header.target,
            reason,
        )


def _timeout_at(work: Work) -> float:
    """Return when the caller of one message times out. That is never for a job, a stream, a task or a deadline."""
    batch, overtime_s = work.batch, work.batch.header.overtime_s
    if work.expires is None or overtime_s is None or batch.header.early:
        return inf
    if not overtime_s:  # the message outlives the timeout by a twentieth
        return work.expires - (batch.remaining or 0) * (1 - 1 / DEADLINE_FACTOR)
    # The first caller's timeout counts only if the function that made this call has passed it on.
    is_told = work.invocation is not None and work.invocation.is_requested(work.index)
    return work.expires - overtime_s * 1e9 if is_told else work.expires
