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

_UNITS_PER_NS = 1 << 10
"""The resolution of the CPU time counters, as the number of counter units in one nanosecond. Counting in fractions of a
nanosecond keeps rounding errors from accumulating.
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


class Cpu:
    """The CPU cores of one simulated machine, shared by its processes."""

    __slots__ = ("_active", "_kernel", "_since", "_timer", "_virtual", "cores")

    def __init__(self, kernel: Kernel, cores: int | None = None) -> None:
        if cores is not None and cores < 1:
            raise BadRequest(f"a host needs at least 1 core, not {cores}")
        self.cores = cores
        self._kernel = kernel
        self._active: dict[Processor, None] = {}
        self._virtual = 0
        """The machine's virtual time, which is the CPU time that an always-busy process would have received so far. The
        value is counted in units of 1/`_UNITS_PER_NS` ns.
        """
        self._since = 0
        self._timer: Timer | None = None

    # -- for processors -----------------------------------------------------------------------------------------------

    def now(self) -> int:
        """Return the machine's virtual time. Virtual time is the CPU time that a process on this machine would have
        received so far if that process had always been busy.
        """
        kernel_now, active_count = self._kernel.now, len(self._active)
        if active_count:
            self._virtual += (
                (kernel_now - self._since) * self._cores_in_use(active_count) * _UNITS_PER_NS // active_count
            )
        self._since = kernel_now
        return self._virtual

    def activate(self, processor: Processor) -> None:
        self._active[processor] = None
        self._schedule_timer()

    def deactivate(self, processor: Processor) -> None:
        self._active.pop(processor, None)
        self._schedule_timer()

    def _cores_in_use(self, active_count: int) -> int:
        return active_count if self.cores is None else min(self.cores, active_count)

    def _schedule_timer(self) -> None:
        """Set a timer for the process whose computation finishes first."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        active_count = len(self._active)
        if active_count:
            remaining = max(0, min(processor.finishes_at for processor in self._active) - self.now())
            wait = -(-remaining * active_count // (self._cores_in_use(active_count) * _UNITS_PER_NS))
            self._timer = self._kernel.call_at(self._kernel.now + wait, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = self.now()
        for processor in list(self._active):
            if processor in self._active and processor.finishes_at <= now:  # one callback may stop another process
                processor.finish_work()
        self._schedule_timer()


@dataclass(eq=False, slots=True)
class _Work:
    remaining: int
    """Remaining CPU time, in fractions of a nanosecond."""
    done: Callable[[], None]


class Processor:
    """Runs the computations of one process, one at a time."""

    __slots__ = ("_current", "_is_internal", "_cpu", "_internal", "_stopped", "_user_work", "costs", "finishes_at")

    def __init__(self, cpu: Cpu, costs: Costs) -> None:
        self.costs = costs
        self.finishes_at = 0
        """The value that the machine's virtual time (see `Cpu.now`) will have when this process's current computation
        finishes.
        """
        self._cpu = cpu
        self._internal: deque[_Work] = deque()
        self._user_work: deque[_Work] = deque()
        self._current: _Work | None = None
        self._is_internal = False
        self._stopped = False

    def compute(self, duration: int, done: Callable[[], None], *, is_internal: bool = False) -> None:
        """Queue a computation that needs `duration` ns of CPU time, and call `done` when it finishes.

        Set `is_internal` to true if the computation is PALM's internal work. Internal work preempts any user code that
        is running.
        """
        (self._internal if is_internal else self._user_work).append(_Work(duration * _UNITS_PER_NS, done))
        if self._current is None:
            self._start_next()
        elif is_internal and not self._is_internal:
            self._user_work.appendleft(self._preempt())
            self._start_next()

    def stop(self) -> None:
        """Pause all computations of a frozen process until `resume` is called. Calling this method repeatedly is
        safe."""
        self._stopped = True
        if self._current is not None:
            (self._internal if self._is_internal else self._user_work).appendleft(self._preempt())

    def resume(self) -> None:
        if self._stopped:
            self._stopped = False
            self._start_next()

    def crash(self) -> None:
        """Discard the running and queued computations of a process that has crashed."""
        self.stop()
        self._internal.clear()
        self._user_work.clear()

    def finish_work(self) -> None:
        """Finish the current computation. `Cpu` calls this method when the computation has received all the CPU
        time that it needs.
        """
        work, self._current = self._current, None
        assert work is not None, "only processors with work are active"
        self._cpu.deactivate(self)
        work.done()
        if self._current is None:
            self._start_next()

    def _start_next(self) -> None:
        queue = self._internal or self._user_work
        if queue and not self._stopped:
            self._is_internal = queue is self._internal
            self._current = queue.popleft()
            self.finishes_at = self._cpu.now() + self._current.remaining
            self._cpu.activate(self)

    def _preempt(self) -> _Work:
        """Interrupt the current computation. Return the interrupted computation and the CPU time that the computation
        still needs.
        """
        work, self._current = self._current, None
        assert work is not None, "a computation is running"
        work.remaining = max(0, self.finishes_at - self._cpu.now())
        self._cpu.deactivate(self)
        return work
