"""Runs user code in a real process, and prolongs each call to the duration that the scenario specifies.

The specified duration of a call is its service time. The service time includes the function's own run time, as it does
in the simulator (`palm.sim.user_code.executor`). A scenario's fault script can also skew the process's clock and slow
down its functions.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from itertools import count
from typing import Any, Awaitable, Callable, Sequence

from palm.net.host import NetHost
from palm.net.recording import RecordedExecutor, Tape
from palm.net.threads.executor import ThreadExecutor
from palm.net.threads.main_thread import MainThread
from palm.ports.host import CancelItems, Executor, Timer
from palm.ports.registry import Registry
from palm.ports.transport import GuardedTransport
from palm.scenario.primitives import ActionResult
from palm.sim.draws import ZERO, Distribution, DrawKey
from palm.sim.host import Slowdown
from palm.sim.user_code.executor import was_run
from palm.testbed.clock import HostClock, HostTimer

SLOWDOWN_DRAW_BIT = 1 << 62
"""A bit that is set in the index of each random number used to sample a slowdown. Random numbers are looked up by
index, so the bit gives slowdowns their own sequence of numbers. Injecting a slowdown therefore does not change the
sampled service times.
"""


class Slowdowns:
    """The injected faults that currently make a process's user functions run more slowly."""

    def __init__(self) -> None:
        self._active: list[Slowdown] = []

    def slow(self, delay: Distribution) -> ActionResult:
        slowdown = Slowdown(delay)
        self._active.append(slowdown)
        return ActionResult(lambda: slowdown.hits, (partial(self._active.remove, slowdown),))

    def extra_ns(self, draw: float) -> int:
        """Return the extra time in ns that the active slowdowns add to one function call. This method is
        thread-safe.
        """
        extra = 0
        for slowdown in list(self._active):
            slowdown.hits += 1
            extra += slowdown.by.sample(draw)
        return extra


class RealHost(NetHost):
    """A `NetHost` that has an adjustable clock, and that prolongs each call of a user function to the duration that the
    scenario specifies.

    `label` identifies the server process, and seeds the random call durations. If `clock` is None, the system clock is
    used directly. `slowdowns` records which user functions the fault script is currently making slower. If `slowdowns`
    is None, no function is ever slowed down.
    """

    transport: GuardedTransport

    def __init__(
        self,
        machine: str,
        transport: GuardedTransport,
        registry: Registry,
        *,
        service: Distribution = ZERO,
        cpu_time: Distribution = ZERO,
        seed: int = 0,
        label: str = "",
        clock: HostClock | None = None,
        slowdowns: Slowdowns | None = None,
        tape: Tape | None = None,
        main: MainThread | None = None,
    ) -> None:
        super().__init__(machine, transport, registry, tape, main)
        self._padding = (
            None
            if service == cpu_time == ZERO and slowdowns is None
            else partial(CallPadding, service, cpu_time, slowdowns=slowdowns)
        )
        self._draws = seed, label
        self._clock = clock

    def now(self) -> int:
        return super().now() if self._clock is None else self._clock.now()

    def wall(self) -> int:
        return super().wall() if self._clock is None else self._clock.wall()

    def call_at(self, when: int, callback: Callable[[], None]) -> Timer:
        if self._clock is None:
            return super().call_at(when, callback)
        return HostTimer(self._clock, self._loop, when, callback)

    async def sleep(self, duration: int) -> None:
        clock = self._clock
        if clock is None:
            await super().sleep(duration)
            return
        until = clock.now() + duration
        while (remaining_ns := clock.to_monotonic(until) - time.monotonic_ns()) > 0:
            await asyncio.sleep(remaining_ns / 1e9)

    def executor(self, name: str) -> Executor:
        if self._padding is None:
            return super().executor(name)
        seed, label = self._draws
        key = DrawKey(seed, f"{label}/{name}/service")
        return PaddedExecutor(self._loop, name, self._padding(key), self._tape, self._main)


class CallPadding:
    """Prolongs each function call to the duration that the scenario specifies. The added time is partly a busy loop and
    partly sleep.
    """

    def __init__(
        self, service: Distribution, cpu_time: Distribution, key: DrawKey, slowdowns: Slowdowns | None = None
    ) -> None:
        self._service = service
        self._cpu_time = cpu_time
        self._key = key
        self._slowdowns = slowdowns
        self._ordinal = count(1)

    def pad(self, elapsed_ns: int) -> None:
        """Prolong a function call until it has taken as long as the scenario specifies. `elapsed_ns` is the time for
        which the function itself ran.
        """
        time.sleep(self.use_cpu(elapsed_ns))

    def use_cpu(self, elapsed_ns: int) -> float:
        """Busy-loop for the CPU time that the scenario specifies. Returns the seconds that the call must then sleep."""
        ordinal = next(self._ordinal)
        service = max(0, self._service.sample(self._key.unit(ordinal)) - elapsed_ns)
        if self._slowdowns is not None:
            service += self._slowdowns.extra_ns(self._key.unit(ordinal | SLOWDOWN_DRAW_BIT))
        if self._cpu_time != ZERO:
            until = time.thread_time_ns() + self._cpu_time.sample(self._key.unit(next(self._ordinal)))
            while time.thread_time_ns() < until:
                pass
        return service / 1e9


class PaddedExecutor:
    """Wraps a `ThreadExecutor` to prolong each function call to the duration that the scenario specifies."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        name: str,
        service: CallPadding,
        tape: Tape | None = None,
        main: MainThread | None = None,
    ) -> None:
        inner = ThreadExecutor(loop, name, main=main)
        self._inner: Executor = inner if tape is None else RecordedExecutor(inner, tape)
        self._service = service

    def __getattr__(self, name: str) -> Any:  # the rest of the wrapped executor's interface
        return getattr(self._inner, name)

    def execute(
        self, label: str, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[list[Any]], None]
    ) -> None:
        self._inner.execute(label, self._padded(run), items, done)

    def execute_async(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        done: Callable[[int, Any], None],
        within: int | None = None,
    ) -> CancelItems:
        async def padded(item: Any) -> Any:
            began = time.monotonic_ns()
            async with asyncio.timeout(None if within is None else within / 1e9):
                outcome = await run(item)
            if was_run(outcome):
                await asyncio.sleep(self._service.use_cpu(time.monotonic_ns() - began))
            return outcome

        return self._inner.execute_async(padded, items, done)

    def execute_in_threads(
        self, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[int, Any], None]
    ) -> None:
        self._inner.execute_in_threads(self._padded(run), items, done)

    def _padded(self, run: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def padded(item: Any) -> Any:
            began = time.monotonic_ns()
            outcome = run(item)
            if was_run(outcome):
                self._service.pad(time.monotonic_ns() - began)
            return outcome

        return padded
