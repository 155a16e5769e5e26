"""How a coroutine waits for the I/O thread: `AsyncSignal`, and the asyncio driver for `Steps`.

Creating a timer or waking the event loop costs more than all the other work of a call. Waits that start together
therefore share one timer, and signals that are set together share one wake-up.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from threading import get_ident
from typing import Callable

from palm.messaging.steps import Steps, Value

MAX_EARLY_S = 0.01
"""How much earlier than its timeout a wait may end, so that several waits can share one timer."""


class AsyncSignal:
    """Wakes a coroutine from any thread. Any thread may call `set`, and one task of the group's loop calls `wait`."""

    __slots__ = ("_group", "_future", "is_set")

    def __init__(self, group: SignalGroup | None = None) -> None:
        self._group = group or SignalGroup(running_loop())
        self._future: asyncio.Future[None] | None = None
        self.is_set = False

    def set(self) -> None:
        self._group.set(self)

    async def wait(self, timeout_s: float | None) -> bool:
        """Wait for `set` and reset the signal. Returns False if about `timeout_s` passed first."""
        if not self.is_set:
            self._future = self._group.loop.create_future()
            timed = {} if timeout_s is None else self._group.timer_for(timeout_s)
            timed[self] = None
            try:
                await self._future
            finally:
                del timed[self]
        was_set, self.is_set = self.is_set, False
        return was_set

    def resume(self) -> None:
        if self._future is not None and not self._future.done():
            self._future.set_result(None)


class SignalGroup:
    """The timers and wake-ups that some signals on one event loop share. Create it on that loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._thread = get_ident()
        self._pending: deque[AsyncSignal] = deque()
        """The signals that another thread has set, and whose coroutines the loop has not resumed yet."""
        self._is_resume_scheduled = False
        self._timed: dict[AsyncSignal, None] = {}
        """The signals whose timeouts share the most recently created timer."""
        self._timer_at = 0.0

    def set(self, signal: AsyncSignal) -> None:
        """Set one of the signals. This method is thread-safe."""
        self._pending.append(signal)
        if get_ident() == self._thread and self.loop.is_running():
            self._resume_pending()
        elif not self._is_resume_scheduled:
            self._is_resume_scheduled = True
            call_soon(self.loop, self._resume_pending)

    def timer_for(self, wait_s: float) -> dict[AsyncSignal, None]:
        """Find or create a timer that fires in `wait_s` seconds or slightly earlier, and return its signals."""
        until = self.loop.time() + wait_s
        if not 0 <= until - self._timer_at <= MAX_EARLY_S < wait_s / 10:
            self._timed, self._timer_at = {}, until
            self.loop.call_at(until, _resume_all, self._timed)
        return self._timed

    def _resume_pending(self) -> None:
        self._is_resume_scheduled = False  # cleared first, so that a later `set` schedules this again
        while self._pending:
            signal = self._pending.popleft()
            signal.is_set = True
            signal.resume()


async def arun_steps(steps: Steps[Value], signal: AsyncSignal) -> Value:
    """Drive a `Steps` generator to completion, awaiting the signal whenever it yields a wait."""
    try:
        wait_s = next(steps)
        while True:
            wait_s = steps.send(await signal.wait(wait_s))
    except StopIteration as end:
        value: Value = end.value
        return value
    finally:
        steps.close()


def running_loop() -> asyncio.AbstractEventLoop:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError(
            "AsyncClient needs a running asyncio event loop, and there is none: use asyncio.run, or `Client`; "
            "with trio, call `Client` through trio.to_thread.run_sync"
        ) from None


def call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Schedule a callback from any thread."""
    with suppress(RuntimeError):  # the loop is closed, so nothing is waiting on it
        loop.call_soon_threadsafe(callback)


def _resume_all(signals: dict[AsyncSignal, None]) -> None:
    for signal in signals:
        signal.resume()
