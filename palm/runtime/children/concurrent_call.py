"""A call that shares its child process with others: a Java function with `threads`, a JavaScript function with
`concurrentCalls`, or a Django task without a timeout.

Killing the process would also end the other calls, so a call that must stop is interrupted first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from palm.ports.child import Child, Notice
from palm.runtime.children.grace import Grace
from palm.runtime.children.queue import ChildBatch

INTERRUPT_GRACE_NS = 10_000_000_000
"""How long a call may keep running after it was interrupted. After this time, the child process that runs the call gets
no more work. That process is killed as soon as every call that it is still running has been interrupted.
"""


class ConcurrentCall:
    """One call that runs in a child process concurrently with other calls.

    The constructor starts the call. The `on_end` callback runs when the call has ended, before its outcomes are
    reported.
    """

    def __init__(
        self, child: Child, work: ChildBatch, now: Callable[[], int], on_end: Callable[[ConcurrentCall], None]
    ) -> None:
        self.work = work
        self.interrupted_at: int | None = None
        self.grace = Grace()
        self._now = now
        self._started_at = now()
        self._on_end = on_end
        messages = work.messages
        self.messages = [(group.batch.header.job, item) for group in messages for item in group.batch.sequences]
        self._cancel = child.start_call(work.function, messages, work.sizes, self._on_call_ended)
        work.on_assigned(self._interrupt)

    @property
    def is_hung(self) -> bool:
        return self.interrupted_at is not None and self._now() - self.interrupted_at >= INTERRUPT_GRACE_NS

    def stop_if_unwanted(self, long_call_cutoff: int) -> None:
        """Notify the running call if its client has cancelled it. If the call's result is no longer needed and the call
        has been running since before the timestamp `long_call_cutoff`, also interrupt the call, once it has had time
        to stop by itself.
        """
        if self.grace.cancelled_at is None and self.interrupted_at is None and (notice := self.work.notice()):
            self._cancel(notice)
            if notice == Notice.CANCEL:
                self.grace.cancelled_at = self._now()
        if self.grace.is_running(self._now()):
            return
        if self._started_at <= long_call_cutoff and not self.work.is_wanted(long_call_cutoff):
            self._interrupt()

    def _interrupt(self) -> None:
        if self.interrupted_at is None:
            self.interrupted_at = self._now()
            self._cancel(Notice.INTERRUPT)

    def _on_call_ended(self, outcomes: Sequence[Any], took_ns: int) -> None:
        self._on_end(self)
        if self.interrupted_at is None:
            self.work.on_outcomes(outcomes, took_ns)
            self.work.on_done("")
        else:  # the function may have swallowed the interrupt and returned an incomplete result
            self.work.on_done("the call was interrupted")
