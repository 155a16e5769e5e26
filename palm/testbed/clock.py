"""The clocks of a scenario that runs on real processes.

`RealClock` measures the time since the test run began, using CLOCK_MONOTONIC, which all processes on a machine share.
`RealClock` determines when jobs start and when faults are injected. `HostClock` is the clock that PALM's own code reads
in one process. A scenario can make a `HostClock` drift, or make its wall-clock time jump. Injected clock faults do not
affect user code that reads the system clock directly.
"""

from __future__ import annotations

import asyncio
import time
from typing import Callable

from palm.ports.host import Timer

MILLION = 1_000_000


class NullTrace:
    """An event trace that records nothing. A run on real processes keeps no trace because, unlike in a simulation, the
    order of its events is not reproducible.
    """

    def record(self, src: str, dst: str, fate: str, *parts: bytes) -> None:
        """Do nothing."""


class RealClock:
    """A clock that measures real time since the test run began, and schedules callbacks on the running event loop.
    Implements `palm.sim.kernel.Clock`.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.trace = NullTrace()
        self.start_ns = time.monotonic_ns()

    @property
    def now(self) -> int:
        return time.monotonic_ns() - self.start_ns

    def call_at(self, when: int, callback: Callable[[], None]) -> Timer:
        return asyncio.get_running_loop().call_at((when + self.start_ns) / 1e9, callback)

    def call_soon(self, callback: Callable[[], None]) -> Timer:
        return asyncio.get_running_loop().call_soon(callback)


class HostClock:
    """A monotonic clock with adjustable drift, and a wall clock that can jump. Changing the drift affects only the
    monotonic clock's rate, not its current reading.
    """

    def __init__(self) -> None:
        self._since = self._local = time.monotonic_ns()
        self._ppm = 0
        self.wall_offset = 0
        """How far the wall clock has been set forward (ns)."""

    def wall(self) -> int:
        return time.time_ns() + self.wall_offset

    def now(self) -> int:
        elapsed = time.monotonic_ns() - self._since
        return self._local + elapsed + elapsed * self._ppm // MILLION

    def drift(self, ppm: int) -> None:
        """Make the clock run fast by `ppm` parts per million from now on, or slow if `ppm` is negative."""
        self._local, self._since, self._ppm = self.now(), time.monotonic_ns(), ppm

    def add_drift(self, ppm: int) -> None:
        """Add `ppm` parts per million to the current drift."""
        self.drift(self._ppm + ppm)

    def to_monotonic(self, local: int) -> int:
        """Convert `local`, a reading of this clock, to the corresponding CLOCK_MONOTONIC time. The conversion assumes
        that this clock's drift rate does not change.
        """
        ahead = local - self._local
        return self._since - (-ahead * MILLION // (MILLION + self._ppm))


class HostTimer:
    """A timer on a `HostClock`. The timer never fires early, even if the clock is slowed down in the meantime."""

    def __init__(
        self, clock: HostClock, loop: asyncio.AbstractEventLoop, when: int, callback: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._loop = loop
        self._when = when
        self._callback = callback
        self._timer = loop.call_at(clock.to_monotonic(when) / 1e9, self._on_timer)

    def cancel(self) -> None:
        self._timer.cancel()

    def _on_timer(self) -> None:
        if self._clock.now() < self._when:
            self._timer = self._loop.call_at(self._clock.to_monotonic(self._when) / 1e9, self._on_timer)
        else:
            self._callback()
