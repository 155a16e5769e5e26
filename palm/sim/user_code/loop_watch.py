"""`SimLoopWatch`, which tells whether a simulated process's event loop is blocked, as by a blocking client."""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType
from typing import Protocol

from palm.ports.host import BLOCKED_LOOP_NS
from palm.sim.user_code.concurrency.eventloop import SimEventLoop


class _Host(Protocol):
    thawed_at: int

    def monotonic(self) -> int: ...
    def call_soon(self, callback: Callable[[], None]) -> object: ...


class SimLoopWatch:
    """Implements `palm.ports.host.LoopWatch`. Unlike the real one it needs no probes, and so adds no event to a run."""

    __slots__ = ("_host", "loop")

    def __init__(self, host: _Host) -> None:
        self.loop: SimEventLoop | None = None
        """The executor sets this when it starts its first coroutine."""
        self._host = host

    def blocked_ns(self) -> int:
        if self.loop is None or self.loop.turn_began_at is None:
            return 0
        turn_ns = self._host.monotonic() - max(self.loop.turn_began_at, self._host.thawed_at)
        return turn_ns if turn_ns >= BLOCKED_LOOP_NS else 0

    def blocking_frame(self) -> FrameType | None:
        return None if self.loop is None else self.loop.blocked_frame

    def call_after_turn(self, callback: Callable[[], None]) -> None:
        if self.loop is None or self.loop.turn_began_at is None:
            self._host.call_soon(callback)
        else:
            self.loop.turn_waiters.append(callback)
