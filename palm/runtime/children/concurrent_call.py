"""A call that shares its child process with others: a Java function with `threads`, or a JavaScript function with
`concurrentCalls`.

Killing the process would also end the other calls, so a call that must stop is interrupted first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from palm.ports.child import Child
from palm.runtime.children.assignment import Assignment

INTERRUPT_GRACE_NS = 10_000_000_000
"""How long a call may continue after an interrupt. Its child then gets no more work, and is killed once no other call
needs it.
"""


class ConcurrentCall:
    """Starts a call in `child`. `on_end` is called when the call has ended, before its outcomes are reported."""

    def __init__(
        self, child: Child, work: Assignment, now: Callable[[], int], on_end: Callable[[ConcurrentCall], None]
    ) -> None:
        self.work = work
        self.interrupted_at: int | None = None
        self._now = now
        self._began = now()
        self._on_end = on_end
        self._is_cancelled = False
        messages = work.messages
        self.jobs = [one.header.job for one in messages]
        self._cancel = child.start_call(work.function, messages, work.sizes, self._ended)
        work.begins(self._interrupt)

    @property
    def is_hung(self) -> bool:
        return self.interrupted_at is not None and self._now() - self.interrupted_at >= INTERRUPT_GRACE_NS

    def stop_if_unwanted(self, long_ago: int) -> None:
        """Notify the call if it was cancelled, and interrupt it if it began before `long_ago` and is not needed."""
        if not self._is_cancelled and self.work.is_cancelled():
            self._is_cancelled = True
            self._cancel(False)
        if self._began <= long_ago and not self.work.is_wanted(long_ago):
            self._interrupt()

    def _interrupt(self) -> None:
        if self.interrupted_at is None:
            self.interrupted_at, self._is_cancelled = self._now(), True
            self._cancel(True)

    def _ended(self, outcomes: Sequence[Any], took: int) -> None:
        self._on_end(self)
        if self.interrupted_at is None:
            self.work.ended(outcomes, took)
            self.work.over("")
        else:  # the function may have swallowed the interrupt and returned an incomplete result
            self.work.over("the call was interrupted")
