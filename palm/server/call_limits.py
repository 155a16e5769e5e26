"""Limits how long a function may keep making nested calls after a timeout, so that its worker becomes free again.

The limits are times, and need no notice from the caller. They end when the function returns, because calls in the
background hold no worker.
"""

from __future__ import annotations

import logging
from math import inf

from msgspec import Struct

from palm.messaging.calls.caller import DEADLINE_FACTOR
from palm.messaging.origin import Stop
from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.queues.overdue import grace_period_ns

log = logging.getLogger("palm.server")

TELL_ALL_NS = 10_000_000_000
"""After its caller's timeout, how long a function's shared and background calls are not asked to stop."""

FINISH_NS = 30_000_000_000
"""After its caller's timeout, how long a function may take to finish its nested calls."""

CLEANUP_CALLS_NS = 10_000_000_000
"""How long it may then make calls to clean up."""

BEFORE_HANG_NS, CLEANUP_BEFORE_HANG_NS = 2_000_000_000, 500_000_000
"""After a plain function's own timeout, how long before its grace period ends its calls and its clean-up calls do."""


class CallLimit(Struct):
    """The `Origin.limit` of a nested call or stream."""

    work: Work
    index: int
    options: Options
    began_at: int
    is_later: bool
    """Whether the call began after the message was cancelled."""
    is_stream: bool

    def __call__(self) -> Stop | None:
        work, now = self.work, self.work.now()
        if self.options.cancellable is False or not work.is_running(self.index):
            return None
        timeout_at, hung_at = self._callers_timeout_at(), self._hung_at()
        calls = work.calls_of(self.index)
        if calls.gave_up_at is not None and self.began_at >= calls.gave_up_at:
            ends_at = max(calls.gave_up_at, timeout_at + FINISH_NS) + CLEANUP_CALLS_NS
            return Stop.CANCEL if now >= min(ends_at, hung_at - CLEANUP_BEFORE_HANG_NS) else None
        if now >= min(timeout_at + FINISH_NS, hung_at - BEFORE_HANG_NS):
            if calls.gave_up_at is None:
                calls.gave_up_at = now
                self._log_interruption(is_own_timeout=now < timeout_at + FINISH_NS)
            return Stop.CANCEL
        was_in_progress = self.began_at < timeout_at and not self.is_later
        return Stop.REQUEST if was_in_progress and now >= timeout_at + TELL_ALL_NS else None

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

    def _log_interruption(self, *, is_own_timeout: bool) -> None:
        log.error(
            "%s was interrupted in a nested call and may not finish, because %s: to let it finish, "
            "enqueue it as a task or set cancellable=False",
            self.work.batch.header.target,
            "it exceeded its timeout" if is_own_timeout else f"its caller timed out {FINISH_NS / 1e9:g} s ago",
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
