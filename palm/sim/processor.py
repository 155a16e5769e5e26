"""Models CPU time. The simulated processes on one machine share its cores.

Each process runs one thread at a time, as Python does, and PALM's internal work takes priority over user code. Busy
processes share the cores equally, as under a fair scheduler: with n processes on c cores, each process gets min(1, c/n)
of a core. If a machine's number of cores is not set, every process gets a core of its own. This module only schedules
work: `Host`, the transports and the executors decide how much CPU time each piece of work needs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from palm.errors import BadRequest
from palm.sim.draws import ZERO, Distribution
from palm.sim.kernel import Kernel, Timer

_FINE = 1 << 10
"""The number of units per nanosecond in which CPU time is counted. Counting in fractions of a nanosecond keeps rounding
errors from accumulating.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """The CPU costs of a process, in nanoseconds.

    Attributes:
        handling: The CPU time that user code needs per message, in addition to any time that it spends waiting.
        handover: PALM's overhead per message for calling user code and collecting its result.
        frame: PALM's overhead per network frame sent or received.
        message: PALM's overhead for each message in a network frame.
    """

    handling: Distribution = ZERO
    handover: int = 0
    frame: int = 0
    message: int = 0


FREE = Costs()


class Machine:
    """The CPU cores of one simulated machine, shared by its processes."""

    __slots__ = ("_active", "_kernel", "_since", "_timer", "_virtual", "cores")

    def __init__(self, kernel: Kernel, cores: int | None = None) -> None:
        if cores is not None and cores < 1:
            raise BadRequest(f"a host needs at least 1 core, not {cores}")
        self.cores = cores
        self._kernel = kernel
        self._active: dict[Processor, None] = {}
        self._virtual = 0
        """Virtual time: the CPU time that an always-busy process would have received, in fractions of a nanosecond."""
        self._since = 0
        self._timer: Timer | None = None

    def processor(self, costs: Costs) -> Processor:
        """Return the `Processor` of a new process that shares this machine's cores."""
        return Processor(self, costs)

    # -- for processors -----------------------------------------------------------------------------------------------

    def now(self) -> int:
        """Return the machine's virtual time: the CPU time that an always-busy process would have received so far."""
        kernel_now, lanes = self._kernel.now, len(self._active)
        if lanes:
            self._virtual += (kernel_now - self._since) * self._at_once(lanes) * _FINE // lanes
        self._since = kernel_now
        return self._virtual

    def activate(self, lane: Processor) -> None:
        self._active[lane] = None
        self._plan()

    def deactivate(self, lane: Processor) -> None:
        self._active.pop(lane, None)
        self._plan()

    def _at_once(self, lanes: int) -> int:
        return lanes if self.cores is None else min(self.cores, lanes)

    def _plan(self) -> None:
        """Set a timer for the process whose computation finishes first."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        lanes = len(self._active)
        if lanes:
            left = max(0, min(lane.through_at for lane in self._active) - self.now())
            wait = -(-left * lanes // (self._at_once(lanes) * _FINE))
            self._timer = self._kernel.call_at(self._kernel.now + wait, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = self.now()
        for lane in list(self._active):
            if lane in self._active and lane.through_at <= now:  # one callback may stop another process
                lane.through()
        self._plan()


@dataclass(eq=False, slots=True)
class _Work:
    left: int
    """Remaining CPU time, in fractions of a nanosecond."""
    done: Callable[[], None]


class Processor:
    """Runs the computations of one process, one at a time."""

    __slots__ = ("_current", "_is_own", "_machine", "_own", "_stopped", "_users", "costs", "through_at")

    def __init__(self, machine: Machine, costs: Costs) -> None:
        self.costs = costs
        self.through_at = 0
        """When the current work ends, in the machine's virtual time."""
        self._machine = machine
        self._own: deque[_Work] = deque()
        self._users: deque[_Work] = deque()
        self._current: _Work | None = None
        self._is_own = False
        self._stopped = False

    def compute(self, duration: int, done: Callable[[], None], *, own: bool = False) -> None:
        """Queue a computation that needs `duration` ns of CPU time, and call `done` when it finishes.

        Set `own` for PALM's internal work, which interrupts any running user code.
        """
        (self._own if own else self._users).append(_Work(duration * _FINE, done))
        if self._current is None:
            self._next()
        elif own and not self._is_own:
            self._users.appendleft(self._put_down())
            self._next()

    def stop(self) -> None:
        """Pause all computations of a frozen process until `go` is called. Calling this method repeatedly is safe."""
        if not self._stopped:
            self._stopped = True
            if self._current is not None:
                (self._own if self._is_own else self._users).appendleft(self._put_down())

    def go(self) -> None:
        if self._stopped:
            self._stopped = False
            self._next()

    def crash(self) -> None:
        """Discard the running and queued computations of a process that has crashed."""
        self._stopped = True
        if self._current is not None:
            self._put_down()
        self._own.clear()
        self._users.clear()

    def through(self) -> None:
        """Finish the current computation. `Machine` calls this method when the computation has received all the CPU
        time that it needs.
        """
        work, self._current = self._current, None
        assert work is not None, "only lanes with work are active"
        self._machine.deactivate(self)
        work.done()
        if self._current is None:
            self._next()

    def _next(self) -> None:
        queue = self._own or self._users
        if queue and not self._stopped:
            self._is_own = queue is self._own
            self._current = queue.popleft()
            self.through_at = self._machine.now() + self._current.left
            self._machine.activate(self)

    def _put_down(self) -> _Work:
        """Interrupt the current computation, and return it with the CPU time that it still needs."""
        work, self._current = self._current, None
        assert work is not None, "there is present work"
        work.left = max(0, self.through_at - self._machine.now())
        self._machine.deactivate(self)
        return work
