"""Runs the calls of an `AsyncClient`, with one future for each call.

Creating a timer or waking the event loop costs more than all the other work of a call. Calls that start together
therefore share one timer, and calls whose replies arrive together share one wake-up.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from threading import get_ident
from typing import Any

from palm.client.client_core import ClientCore

MAX_EARLY_S = 0.01
"""A call's wait may end up to this many seconds early so that it can share a timer with other calls. The call then
waits again for the remaining time.
"""


class AsyncCalls:
    """The calls that one client makes on one event loop. Create and use it on that loop."""

    def __init__(self, core: ClientCore, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.thread = get_ident()
        self.woken: deque[_Waiter] = deque()
        """The calls that another thread has woken, and whose futures are not resolved yet."""
        self.is_resume_scheduled = False
        self._core = core
        self._in_flight = 0
        self._timed: dict[_Waiter, None] = {}
        """The calls that are waiting for the latest timer."""
        self._timer_at = 0.0

    async def call(self, *arguments: Any) -> Any:
        """Make a call. `arguments` are those of `ClientCore.call`, from `route` to `headers`."""
        loop, waiter = self.loop, _Waiter(self)
        # If other calls are in flight, more will probably start in this loop iteration, so send them as a batch.
        max_unbatched = 0 if self._in_flight else 1
        arguments += (max_unbatched,)
        steps = self._core.call(waiter.wake, *arguments)
        self._in_flight += 1
        try:
            wait_s = next(steps)
            while True:
                if not waiter.is_woken:
                    waiter.future = loop.create_future()
                    timed = {} if wait_s is None else self._timer_for(wait_s)
                    timed[waiter] = None
                    try:
                        await waiter.future
                    finally:
                        del timed[waiter]
                was_woken, waiter.is_woken = waiter.is_woken, False
                wait_s = steps.send(was_woken)
        except StopIteration as end:
            return end.value
        finally:
            self._in_flight -= 1
            steps.close()

    def _timer_for(self, wait_s: float) -> dict[_Waiter, None]:
        """Return the group of waiters for a timer that fires in `wait_s` seconds or slightly earlier."""
        until = self.loop.time() + wait_s
        if not 0 <= until - self._timer_at <= MAX_EARLY_S < wait_s / 10:
            self._timed, self._timer_at = {}, until
            self.loop.call_at(until, _resume_all, self._timed)
        return self._timed

    def resume_woken(self) -> None:
        self.is_resume_scheduled = False  # cleared first, so that a later wake-up schedules this again
        woken = self.woken
        while woken:
            waiter = woken.popleft()
            waiter.is_woken = True
            if waiter.future is not None and not waiter.future.done():
                waiter.future.set_result(None)


class _Waiter:
    """The signal on which one call waits."""

    __slots__ = ("_calls", "future", "is_woken")

    def __init__(self, calls: AsyncCalls) -> None:
        self._calls = calls
        self.future: asyncio.Future[None] | None = None
        self.is_woken = False

    def wake(self) -> None:
        """Resume the call. Any thread may call this."""
        calls = self._calls
        calls.woken.append(self)
        if get_ident() == calls.thread and calls.loop.is_running():
            calls.resume_woken()
        elif not calls.is_resume_scheduled:
            calls.is_resume_scheduled = True
            with suppress(RuntimeError):  # the loop is closed, so nothing is waiting on it
                calls.loop.call_soon_threadsafe(calls.resume_woken)


def _resume_all(waiters: dict[_Waiter, None]) -> None:
    for waiter in waiters:
        if waiter.future is not None and not waiter.future.done():
            waiter.future.set_result(None)
