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

from palm.client.calls.caller import Call
from palm.client.client_core import ClientCore
from palm.client.options import CallSpec
from palm.client.steps import Steps
from palm.core.route import RouteText

MAX_EARLY_S = 0.01
"""To let several calls share one timer, the timer may fire up to this many seconds before a call's timeout. The call
then waits again for the remaining time.
"""


class AsyncCalls:
    """The calls that one client makes on one event loop. Create and use it on that loop."""

    def __init__(self, core: ClientCore, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.thread = get_ident()
        self.woken: deque[_Waiter] = deque()
        """The calls for which another thread has requested a wake-up, but whose futures the event loop has not resolved
        yet.
        """
        self.is_resume_scheduled = False
        self._core = core
        self._in_flight = 0
        self._timed: dict[_Waiter, None] = {}
        """The calls whose timeouts share the most recently created timer."""
        self._timer_at = 0.0

    async def call(self, route: RouteText, payload: object, spec: CallSpec) -> Any:
        core, waiter = self._core, _Waiter(self)
        engine, caller = core.engine, core.caller
        # If other calls are in flight, more will probably start in this loop iteration, so send them as a batch.
        max_unbatched = 0 if self._in_flight else 1
        self._in_flight += 1
        try:
            if engine is None or core.is_closed or caller.is_intercepted:
                return await self._run_steps(core.call(waiter.wake, route, payload, spec, max_unbatched), waiter)
            call = Call(caller, route, payload, spec)
            # On the engine's own loop, the first call of an iteration would otherwise take a frame for itself.
            call.send(engine, waiter.wake, 0 if max_unbatched and caller.world.can_use_engine() else max_unbatched)
            future = waiter.future = self.loop.create_future()
            timed = self._timer_for(call.limits.first_wait_s)
            timed[waiter] = None
            try:
                if not waiter.is_woken:
                    await future
            except BaseException:  # includes cancellation and Ctrl-C
                call.cancel()
                raise
            finally:
                del timed[waiter]
            if type(answer := call.answer) is bytes:
                return answer if spec.returns is None else call.result(answer)
            waiter.is_woken = False
            return await self._run_steps(call.finish(), waiter)
        finally:
            self._in_flight -= 1

    async def _run_steps(self, steps: Steps[Any], waiter: _Waiter) -> Any:
        try:
            wait_s = next(steps)
            while True:
                if not waiter.is_woken:
                    waiter.future = self.loop.create_future()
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
            steps.close()

    def _timer_for(self, wait_s: float) -> dict[_Waiter, None]:
        """Find or create a timer that fires in `wait_s` seconds or slightly earlier. Returns the set of calls that wait
        on that timer.
        """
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
        """Resume the coroutine that is waiting for this call. This method is thread-safe."""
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
