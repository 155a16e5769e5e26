"""Monitors calls that have exceeded their timeout and are still running.

A call can outlive its timeout because a thread cannot be interrupted, and because a coroutine can block its event loop
or ignore cancellation. The instance stops accepting messages that would have to wait behind a timed-out call. If the
call is still running after a grace period, the instance is reported as hung.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable

from palm.ports.host import Timer
from palm.runtime.user_code.queues.context import CallContext

MIN_GRACE_NS = 5_000_000_000
MAX_GRACE_NS = 60_000_000_000
"""The bounds of the grace period after which a timed-out call is reported as hung. The grace period equals the
function's timeout, but is at least `MIN_GRACE_NS` and at most `MAX_GRACE_NS`.
"""

CANCELLATION_NS = 1_000_000_000
"""How long a cancelled coroutine may take to clean up before it is assumed to be blocking other calls."""


def grace_period_ns(timeout_ns: int) -> int:
    return min(max(timeout_ns, MIN_GRACE_NS), MAX_GRACE_NS)


class OverdueCalls:
    """Tracks the calls of one function that are still running after their timeout.

    A call counts as overdue `delay_ns` nanoseconds after its timeout. The argument `blocked` names the functions whose
    messages would have to wait for the overdue calls. Those functions are reported as unavailable when the number of
    overdue calls reaches `slots`.
    """

    def __init__(
        self, context: CallContext, name: str, timeout_ns: int, *, blocked: Collection[str], slots: int, delay_ns: int
    ) -> None:
        self._context = context
        self._name = name
        self._timeout_ns = timeout_ns
        self._grace_ns = grace_period_ns(timeout_ns)
        self._blocked = blocked
        self._slots = slots
        self._delay_ns = delay_ns
        self._timers: dict[Hashable, Timer] = {}
        self._blocking: set[Hashable] = set()
        self._hung: set[Hashable] = set()

    def add(self, call: Hashable, on_hang: Callable[[], None]) -> None:
        """Start monitoring a call that has just timed out. The `on_hang` callback runs if the call is still running
        after the grace period.
        """
        host = self._context.host
        grace_ends = host.now() + self._grace_ns

        def block() -> None:
            self._blocking.add(call)
            self._timers[call] = host.call_at(grace_ends, hang)
            self._report()

        def hang() -> None:
            self._hung.add(call)
            if len(self._hung) == 1:
                self._context.warn(f"this instance is hung: {self._describe()}")
            self._report()
            on_hang()

        if self._delay_ns:
            self._timers[call] = host.call_at(host.now() + self._delay_ns, block)
        else:
            block()

    def remove(self, call: Hashable) -> None:
        """Stop watching a call that has returned."""
        self._timers.pop(call).cancel()
        if call in self._blocking:
            self._blocking.remove(call)
            self._hung.discard(call)
            self._report()

    def _report(self) -> None:
        health, cause = self._context.health, f"timeout {self._name}"
        health.report(cause, self._blocked, self._describe() if len(self._blocking) >= self._slots else "")
        health.report_hang(cause, self._describe() if self._hung else "")

    def _describe(self) -> str:
        when = f"{self._grace_ns / 1e9:g} s after" if self._hung else "after"
        return f"function {self._name} has not returned {when} its timeout of {self._timeout_ns / 1e9:g} s"
