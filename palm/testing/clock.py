"""The clock that a test and its fixtures read, which is the same as that of the simulated servers."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from palm.errors import HarnessError
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code import sandbox
from palm.sim.user_code.environment import thread
from palm.sim.user_code.patching.references import related_modules
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.sim.user_code.user_files import is_user_file

MAX_READS_AT_ONE_TIME = 1_000_000
"""How often the test may read the clock without time passing, before it counts as a busy wait that cannot end."""


class SimulatedTime:
    """Implements `palm.sim.user_code.environment.ClockOfTest`. `now` returns simulated ns, and `run` takes seconds."""

    def __init__(
        self, now: Callable[[], int], run: Callable[[float], object], jump: Callable[[int], None] | None = None
    ) -> None:
        self.jump = jump
        self._now = now
        self._run = run
        self._last_ns = self._reads = 0

    def wall(self) -> int:
        return EPOCH_NS + self.monotonic()

    def monotonic(self) -> int:
        now_ns = self._now()
        self._last_ns, self._reads = now_ns, self._reads + 1 if now_ns == self._last_ns else 0
        if self._reads > MAX_READS_AT_ONE_TIME:
            self._reads = 0
            raise HarnessError("the test polls the simulated clock, which is frozen: call `sim.run` in the loop")
        return now_ns

    def pause(self, duration: int) -> None:
        self._run(duration / NANOSECONDS)

    @contextmanager
    def shown(self) -> Iterator[None]:
        """Make this the test's clock in the calling thread. The sandbox must be installed."""
        thread.test_clocks += (self,)
        try:
            yield
        finally:  # simulations need not end in the order in which they began
            thread.test_clocks = tuple(clock for clock in thread.test_clocks if clock is not self)


def needs_clock(fixture: Callable[..., object]) -> bool:
    """Return whether the user wrote a fixture, and it is about to run outside any simulation."""
    code = getattr(inspect.unwrap(fixture), "__code__", None)
    return not thread.test_clocks and code is not None and is_user_file(code.co_filename)


@contextmanager
def before_simulation() -> Iterator[None]:
    """Show the time at which a simulation begins, to a fixture that is set up before it. Sleeping takes real time."""
    clock = SimulatedTime(lambda: 0, time.sleep)
    with sandbox.installed(related_modules(())), clock.shown():
        yield
