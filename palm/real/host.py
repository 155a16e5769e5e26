"""Runs user code in a real process, and pads each call to the duration that the scenario specifies.

The specified duration of a call is its service time. The service time includes the function's own run time, as it does
in the simulator (`palm.sim.user_code.executor`). A scenario's fault script can also skew the process's clock and slow
down its functions.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from itertools import count
from typing import Any, Awaitable, Callable, Mapping, Sequence

from palm.net.host import NetHost
from palm.net.recording import RecordedExecutor, Tape
from palm.net.threads.executor import ThreadExecutor
from palm.net.threads.main_thread import MainThread
from palm.ports.host import Executor, Timer
from palm.ports.registry import Registry
from palm.ports.transport import GuardedTransport
from palm.real.clock import HostClock, HostTimer
from palm.scenario.primitives import Done
from palm.sim.draws import ZERO, Distribution, DrawKey
from palm.sim.host import Slowdown
from palm.sim.user_code.executor import was_run

BUSY_DRAW = 1 << 62
"""A bit that is set in the index of a random number to select an independent sequence, so that sampling slowdowns does
not change the sampled service times.
"""


class Slowdowns:
    """The slowdowns that currently apply to a process's user code."""

    def __init__(self) -> None:
        self._busy: list[Slowdown] = []

    def slow(self, by: Distribution) -> Done:
        busy = Slowdown(by)
        self._busy.append(busy)
        return Done(lambda: busy.hits, (partial(self._busy.remove, busy),))

    def extra(self, draw: float) -> int:
        """Return the extra time in ns that the active slowdowns add to one function call. This method is
        thread-safe.
        """
        extra = 0
        for busy in list(self._busy):
            busy.hits += 1
            extra += busy.by.sample(draw)
        return extra


class RealHost(NetHost):
    """A `NetHost` that pads function calls to the durations in the scenario, and has an adjustable clock.

    `label` identifies the server process, and seeds the random call durations. If `clock` is None, the system clock is
    used directly. `pace` holds the slowdowns that faults apply to user functions; if it is None, functions are never
    slowed down.
    """

    transport: GuardedTransport

    def __init__(
        self,
        place: str,
        transport: GuardedTransport,
        registry: Registry,
        *,
        service: Distribution = ZERO,
        burnt: Distribution = ZERO,
        seed: int = 0,
        label: str = "",
        clock: HostClock | None = None,
        pace: Slowdowns | None = None,
        tape: Tape | None = None,
        main: MainThread | None = None,
    ) -> None:
        super().__init__(place, transport, registry, tape, main)
        self._times = service, burnt
        self._draws = seed, label
        self._clock = clock
        self._pace = pace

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
        while (left := clock.moment(until) - time.monotonic_ns()) > 0:
            await asyncio.sleep(left / 1e9)

    def executor(self, name: str) -> Executor:
        service, burnt = self._times
        if service == burnt == ZERO and self._pace is None:
            return super().executor(name)
        seed, label = self._draws
        key = DrawKey(seed, f"{label}/{name}/service")
        return ServedExecutor(self._loop, name, Service(service, burnt, key, self._pace), self._tape, self._main)


class Service:
    """Pads each function call to the duration that the scenario specifies, partly with CPU work and partly with
    sleep.
    """

    def __init__(self, service: Distribution, burnt: Distribution, key: DrawKey, pace: Slowdowns | None = None) -> None:
        self._service = service
        self._burnt = burnt
        self._key = key
        self._pace = pace
        self._ordinal = count(1)

    def spend(self, took: int) -> None:
        """Pad a function call to the duration that the scenario specifies, given that the function itself ran for
        `took` ns.
        """
        pause_s = self.draw_s(took)
        self.burn()
        time.sleep(pause_s)

    def draw_s(self, took: int) -> float:
        ordinal = next(self._ordinal)
        service = max(0, self._service.sample(self._key.unit(ordinal)) - took)
        if self._pace is not None:
            service += self._pace.extra(self._key.unit(ordinal | BUSY_DRAW))
        return service / 1e9

    def burn(self) -> None:
        """Busy-loop for the CPU time that the scenario specifies."""
        if self._burnt != ZERO:
            until = time.thread_time_ns() + self._burnt.sample(self._key.unit(next(self._ordinal)))
            while time.thread_time_ns() < until:
                pass


class ServedExecutor:
    """Wraps a `ThreadExecutor` to pad each function call to the duration that the scenario specifies."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        name: str,
        service: Service,
        tape: Tape | None = None,
        main: MainThread | None = None,
    ) -> None:
        inner = ThreadExecutor(loop, name, inline=False, main=main)  # never inline: sleeping would block the event loop
        self._inner: Executor = inner if tape is None else RecordedExecutor(inner, tape)
        self._service = service

    def execute(
        self,
        label: str,
        run: Callable[[Any], Any],
        items: Sequence[Any],
        done: Callable[[list[Any]], None],
        run_all: Callable[[Sequence[Any]], list[Any]] | None = None,
    ) -> None:
        self._inner.execute(label, self._served(run), items, done)

    def execute_async(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        done: Callable[[int, Any], None],
        within: int | None = None,
    ) -> Callable[[], None]:
        async def served(item: Any) -> Any:
            began = time.monotonic_ns()
            async with asyncio.timeout(None if within is None else within / 1e9):
                outcome = await run(item)
            if was_run(outcome):
                pause_s = self._service.draw_s(time.monotonic_ns() - began)
                self._service.burn()
                await asyncio.sleep(pause_s)
            return outcome

        return self._inner.execute_async(served, items, done)

    def execute_in_threads(
        self, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[int, Any], None]
    ) -> None:
        self._inner.execute_in_threads(self._served(run), items, done)

    def mark_blocking(self, label: str) -> None:
        self._inner.mark_blocking(label)

    def state(self) -> Mapping[str, int]:
        return self._inner.state()

    async def aclose(self, timeout_s: float) -> bool:
        return await self._inner.aclose(timeout_s)

    def _served(self, run: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def served(item: Any) -> Any:
            began = time.monotonic_ns()
            outcome = run(item)
            if was_run(outcome):
                self._service.spend(time.monotonic_ns() - began)
            return outcome

        return served
