"""`Host`, the simulated implementation of `palm.ports.host.Host`: one process with its clock, timers and tasks.

Every scheduled callback of a process runs through `Host.perform`, which first checks whether the process is running,
frozen or dead. A crashed process stops completely: its user code is never resumed, and not even `finally` blocks run.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from math import ceil
from random import Random
from typing import Any

from msgspec import Struct

from palm.errors import HarnessError
from palm.ports.host import Executor
from palm.ports.transport import Address
from palm.sim.connections import Fabric
from palm.sim.draws import ZERO, Distribution, DrawKey
from palm.sim.kernel import NANOSECONDS, Future, Kernel, Task, Timer
from palm.sim.processor import Processor
from palm.sim.registry.client import SimRegistry
from palm.sim.transport import SimTransport, TransportSettings
from palm.sim.user_code import sandbox
from palm.sim.user_code.concurrency.eventloop import SimEventLoop
from palm.sim.user_code.concurrency.stacks import Stacks
from palm.sim.user_code.effects import Observer
from palm.sim.user_code.executor import SimExecutor, UserEnvironment
from palm.sim.user_code.executor import Slowdown as Slowdown
from palm.sim.user_code.processes.process_state import ProcessState
from palm.sim.user_code.system.import_time import EPOCH_NS

_MILLION = 1_000_000

HAND_OVER_NS = 50_000
"""How long `hand_over` takes. Without this delay, a function that polls its own store would stop the clock."""


class SimClock:
    """A monotonic clock that can run too fast or slow, and a wall clock that can jump.

    `now` leaves out the idle time that the simulation has skipped, which is `skipped`. User code reads their sum.
    """

    __slots__ = ("_kernel", "_local", "_offset", "_ppm", "_since", "skipped", "wall_offset")

    def __init__(self, kernel: Kernel, offset: int, ppm: int) -> None:
        self._kernel = kernel
        self._since = kernel.now
        self._local = kernel.now + offset
        self._offset = offset
        self._ppm = ppm
        self.wall_offset = self.skipped = 0

    def now(self) -> int:
        if not self._ppm:
            return self._kernel.now + self._offset
        elapsed = self._kernel.now - self._since
        return self._local + elapsed + elapsed * self._ppm // _MILLION

    def wall(self) -> int:
        return EPOCH_NS + self._kernel.now + self._kernel.wall_offset + self.wall_offset

    def leave_out(self, duration: int) -> None:
        """Make `now` ignore that the simulation has just jumped ahead by `duration` ns."""
        self._since += duration
        self._offset -= duration
        self.skipped += duration

    def drift(self, ppm: int) -> None:
        """Make the clock run fast by `ppm` parts per million from now on. A negative `ppm` makes the clock run slow."""
        self._local, self._since, self._ppm = self.now(), self._kernel.now, ppm
        self._offset = self._local - self._since

    def add_drift(self, ppm: int) -> None:
        """Increase the rate at which this clock drifts by `ppm` parts per million."""
        self.drift(self._ppm + ppm)

    def kernel_time_of(self, local: int) -> int:
        """Return the simulated time at which this clock's reading will equal the argument `local`, assuming that the
        clock's speed does not change.
        """
        ahead = local - self._local
        if not self._ppm:
            return self._since + ahead
        return self._since - (-ahead * _MILLION // (_MILLION + self._ppm))


class HostTimer(Struct, eq=False):
    """A callback that is scheduled for a time on a simulated process's own clock. That clock may drift away from the
    simulation's global time. A timer that `is_routine` belongs to PALM's protocol, and does not keep the simulation
    from skipping idle time.
    """

    _host: Host
    when: int
    _callback: Callable[[], None] | None
    is_routine: bool = True
    _timer: Timer | None = None

    def start(self) -> None:
        self._timer = self._host.kernel.call_at(self._host.clock.kernel_time_of(self.when), self._on_due)

    def cancel(self) -> None:
        self._callback = None
        if self._timer is not None:
            self._timer.cancel()

    def _on_due(self) -> None:
        host, callback = self._host, self._callback
        if host.now() < self.when:  # the clock has been slowed down in the meantime
            self.start()
        elif host.frozen:
            host.perform(self._call)
        elif host.alive and callback is not None:
            callback()

    def _call(self) -> None:
        callback, self._callback = self._callback, None
        if callback is not None:
            callback()


class SimSignal:
    """A simulated `palm.ports.host.Signal`: a flag that blocks the code that waits on it until other code sets it.

    When test code waits on the signal, the simulation runs until the signal is set. When user code inside a simulated
    process waits, only that code's greenlet is suspended.
    """

    __slots__ = ("_host", "_is_routine", "_open", "_waiting")

    def __init__(self, host: Host, is_routine: bool) -> None:
        self._host = host
        self._is_routine = is_routine
        self._open = False
        self._waiting: list[Callable[[], None]] = []

    def set(self) -> None:
        self._open = True
        for wake in self._waiting:
            wake()

    def wait(self, timeout_s: float | None) -> bool:
        host, kernel = self._host, self._host.kernel
        if not self._open:
            if host.may_block:
                host.wait_in(self._waiting, None if timeout_s is None else _ns(timeout_s), self._is_routine)
            elif kernel.running:
                raise HarnessError(
                    f"{host.name}: a blocking call in an async handler or a callback would block the whole simulation; "
                    "await the asynchronous form"
                )
            else:
                self._run_world(timeout_s)
        opened, self._open = self._open, False
        return opened

    def _run_world(self, timeout_s: float | None) -> None:
        host, kernel = self._host, self._host.kernel
        if timeout_s is not None:
            limit = host.clock.kernel_time_of(host.now() + _ns(timeout_s))
            kernel.run_until(lambda: self._open, limit)
        elif not kernel.run_until(lambda: self._open or not host.alive):
            raise HarnessError(f"{host.name} would wait forever: the simulation has no more events")
        elif not self._open:
            raise HarnessError(f"{host.name} would wait forever: its process is dead")


def _ns(timeout_s: float) -> int:
    """Convert seconds to nanoseconds, rounding up so that a wait never ends early."""
    return ceil(timeout_s * NANOSECONDS)


class Host:
    """A simulated process, which implements `palm.ports.host.Host` on the simulator's event loop.

    This class gives PALM's runtime a clock, timers, tasks, a transport and a registry connection. An injected fault can
    crash, freeze, suspend or slow down the whole process. Use `World.host` to create a simulated process.

    `incarnation` is the number of times that a process with this name has been restarted. It is part of the seed of the
    process's random numbers, from which the peer id is drawn, so the process gets a new peer id after each restart.
    """

    __slots__ = (
        "_attached",
        "_crashed",
        "_releases",
        "_release_once",
        "_deferred",
        "_loop",
        "_service",
        "_stopped",
        "_tasks",
        "alive",
        "busy",
        "clock",
        "frozen",
        "thawed_at",
        "kernel",
        "label",
        "incarnation",
        "name",
        "now",
        "observers",
        "machine",
        "processor",
        "registry",
        "stacks",
        "state",
        "suspended",
        "transport",
        "on_fault_change",
    )

    def __init__(
        self,
        kernel: Kernel,
        stacks: Stacks,
        fabric: Fabric,
        registry: Callable[[Host], SimRegistry],
        *,
        name: str,
        machine: str,
        incarnation: int,
        clock: SimClock,
        service: Distribution = ZERO,
        settings: TransportSettings = TransportSettings(),
        listen: Address | None = None,
        processor: Processor | None = None,
        observers: Sequence[Observer] = (),
    ) -> None:
        self.kernel = kernel
        self.stacks = stacks
        self.state = ProcessState()
        self.name = name
        self.machine = machine
        self.incarnation = incarnation
        self.label = name if incarnation == 0 else f"{name}#{incarnation}"
        """The process's name, followed by its restart count if it has restarted. This label is unique within the
        simulation.
        """
        self.alive = True
        self.frozen = False
        self.thawed_at = 0
        """When the process last resumed after a freeze, on the clock of `monotonic`."""
        self.suspended = False
        """Whether the process is suspended, which means that it is paused and has lost its connections. The `suspend`
        method sets this flag, and `resume` clears the flag.
        """
        self._stopped = False
        """Whether the process has been paused by `freeze` and not yet resumed by `thaw`."""
        self.busy: tuple[Slowdown, ...] = ()
        """The injected faults that currently slow down this process's user code."""
        self.clock = clock
        self.now = self.clock.now
        self.processor = processor
        """The model of this process's CPU usage, or None if the process has no CPU costs."""
        self.observers = observers
        """Callbacks that run before and after each I/O operation of the process's user code."""
        self.on_fault_change = fabric.changed
        self._service = service
        self._deferred: list[Callable[[], None]] = []
        self._tasks: dict[Task, None] = {}
        self._releases: list[Callable[[], None]] = []
        self._release_once: set[Callable[[Host], None]] = set()
        self._loop: SimEventLoop | None = None
        self._crashed: Callable[[Host], None] = lambda dead: None
        self._attached: list[Host] = []
        self.transport = SimTransport(fabric, self, settings, listen)
        self.registry = registry(self)

    # -- the port ------------------------------------------------------------------------------------------------

    def wall(self) -> int:
        return self.clock.wall()

    def rng(self, name: str, ordinal: int = 0) -> Random:
        return DrawKey(self.kernel.seed, f"{self.label}/{name}").random(ordinal)

    def call_soon(self, callback: Callable[[], None]) -> None:
        if self.alive:
            self.kernel.call_soon(partial(self.perform, callback))

    def call_next(self, callback: Callable[[], None]) -> None:
        """Run the callback immediately if no other event is due now, and otherwise schedule it with `call_soon`.

        To preserve the order of events, the caller must do nothing else after calling this method.
        """
        if self.kernel.has_more_now:
            self.call_soon(callback)
        else:
            self.perform(callback)

    def call_at(self, when: int, callback: Callable[[], None]) -> HostTimer:
        timer = HostTimer(self, when, callback)
        timer.start()
        return timer

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Task:
        task = self.kernel.spawn(coroutine, name, scheduler=self, ended=self._on_task_end)
        self._tasks[task] = None
        if not self.alive:
            task.kill()
        return task

    async def sleep(self, duration: int) -> None:
        woken: Future[None] = Future()
        timer = self.call_at(self.now() + duration, partial(woken.set, None))
        try:
            await woken
        finally:
            timer.cancel()

    submit = submit_promptly = call_soon

    def hand_over(self, callback: Callable[[], None]) -> bool:
        self.call_at(self.now() + HAND_OVER_NS, callback)
        return True

    def create_signal(self, *, is_routine: bool = False) -> SimSignal:
        return SimSignal(self, is_routine)

    def executor(self, name: str) -> Executor:
        """Return an executor that runs user code on one item at a time, adding this process's simulated processing time
        to each item.
        """
        return SimExecutor(self, name, self._service)

    # -- faults -------------------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Kill the process, as SIGKILL does, unless it is already dead.

        No code of the process runs again, and its connections are closed.
        """
        if not self.alive:
            return
        self.alive = False
        self.kernel.trace.record(self.label, self.machine, "crash")
        self._deferred.clear()
        self.stacks.at_close(lambda: self)  # its objects must not be finalized while the run continues
        if self.processor is not None:
            self.processor.crash()
        self.transport.crash()
        self.registry.crash()
        if self._loop is not None:
            self._loop.crash()
        for task in list(self._tasks):
            task.kill()
        for attached in self._attached:
            attached.crash()
        for release in self._releases:
            release()
        self._crashed(self)

    def on_crash(self, callback: Callable[[Host], None]) -> None:
        """Register a callback for when the process is killed, by `crash` or by user code calling `os._exit`."""
        self._crashed = callback

    def at_end(self, release: Callable[[], None]) -> None:
        """Register a callback that releases a real resource when the process ends for any reason."""
        self._releases.append(release)

    def at_end_once(self, release: Callable[[Host], None]) -> None:
        """Like `at_end`, but the callback receives this process, and registering it again has no effect."""
        if release not in self._release_once:
            self._release_once.add(release)
            self.at_end(partial(release, self))

    def attach(self, attached: Host) -> None:
        """Attach another `Host`, which represents a component of this process or a child process.

        The attached `Host` has its own name, clock and connections, but crashes, freezes and resumes together with this
        process.
        """
        self._attached.append(attached)
        attached.busy = self.busy
        if not self.alive:
            attached.crash()
        if self._stopped:
            attached.freeze()
        if self.suspended:
            attached.suspend()

    def slow(self, busy: tuple[Slowdown, ...]) -> None:
        """Set the faults that slow down user code, both in this process and in the processes attached to it."""
        self.busy = busy
        for attached in self._attached:
            attached.slow(busy)

    def freeze(self) -> None:
        """Freeze the process, as SIGSTOP does.

        A frozen process runs no code, but its clocks keep advancing and its timers fire late. Incoming frames
        accumulate until the sender's queue limit is reached.
        """
        self._stopped = True
        self._halt()
        for attached in self._attached:
            attached.freeze()

    def thaw(self) -> None:
        """Undo `freeze`, and run the callbacks that became due while the process was frozen, in the order in which they
        became due.

        If `suspend` has also been called, the process stays paused until `resume` is called.
        """
        self._stopped = False
        self._run_deferred()
        for attached in self._attached:
            attached.thaw()

    def _halt(self) -> None:
        if self.alive and not self.frozen:
            self.frozen = True
            if self.processor is not None:
                self.processor.stop()
            self.kernel.trace.record(self.label, self.machine, "freeze")
            self.on_fault_change()

    def _run_deferred(self) -> None:
        if self.alive and self.frozen and not (self._stopped or self.suspended):
            self.frozen, self.thawed_at = False, self.monotonic()
            self.kernel.trace.record(self.label, self.machine, "thaw")
            deferred, self._deferred = self._deferred, []
            for callback in deferred:
                self.kernel.call_soon(partial(self.perform, callback))
            if self.processor is not None:
                self.processor.resume()
            self.on_fault_change()

    def suspend(self) -> None:
        """Suspend the process as if its machine were asleep.

        The process keeps its memory, but its connections break and frames sent to it are lost.
        """
        if self.alive and not self.suspended:
            self._halt()
            self.suspended = True
            self.transport.suspend()
            self.registry.suspend()
            for attached in self._attached:
                attached.suspend()

    def resume(self) -> None:
        """Undo `suspend` and reconnect the process. The process's clocks are not turned back, so they include the time
        spent suspended.

        If `freeze` has also been called, the process stays paused until `thaw` is called.
        """
        if self.alive and self.suspended:
            self.suspended = False
            self.transport.resume()
            self.registry.resume()
            self._run_deferred()
            for attached in self._attached:
                attached.resume()

    # -- for the adapters of this process ------------------------------------------------------------------------

    def perform(self, callback: Callable[[], None]) -> None:
        """Run the callback now if the process is running.

        If the process is frozen, the callback is postponed until the process resumes. If the process is dead, the
        callback is discarded.
        """
        if self.frozen:
            self._deferred.append(callback)
        elif self.alive:
            callback()

    def monotonic(self) -> int:
        """Return the time on the monotonic clock of user code, which includes skipped idle time."""
        return self.now() + self.clock.skipped

    def call_after(self, duration: int, callback: Callable[[], None], is_routine: bool = False) -> HostTimer:
        """Schedule a callback for user code, after `duration` ns on its clock."""
        if self.kernel.wrap_timer is not None and not is_routine:
            callback = self.kernel.wrap_timer(self, callback)
        timer = HostTimer(self, self.now() + duration, callback, is_routine)
        timer.start()
        return timer

    def loop(self) -> SimEventLoop:
        """Return the event loop for this process's async functions, creating it on first use."""
        if self._loop is None:
            environment = UserEnvironment(self, "loop", self.state.loop_thread_id)
            self._loop = SimEventLoop(self, environment)  # type: ignore[abstract]  # set at import
        return self._loop

    @property
    def may_block(self) -> bool:
        """Whether the calling user code may sleep or wait. A web application may even block its event loop."""
        return self.stacks.is_in_thread or (self.state.is_web and self.stacks.can_park)

    def pause(self, duration: int) -> None:
        """Suspend the calling user code for `duration` ns of simulated time."""
        if duration > 0:
            if not self.may_block:
                raise HarnessError(
                    f"{self.name}: time.sleep in an async handler or a constructor would stop the whole process; "
                    "await asyncio.sleep, or sleep in a function"
                )
            resume = partial(self.stacks.resume, self.stacks.current())
            self.call_after(duration, partial(self.call_next, resume))
            self.park()

    def compute(self, duration: int) -> None:
        """Suspend the calling user code until it has received `duration` ns of simulated CPU time.

        The wait takes longer than `duration` if other processes compete for the machine's cores.
        """
        if duration > 0 and self.processor is not None:
            self.processor.compute(duration, self.make_waker())
            self.park()

    def make_waker(self) -> Callable[[], None]:
        """Return a function that resumes the current greenlet after the greenlet has called `park`. Only the first call
        of the returned function has an effect.
        """
        stack = self.stacks.current()
        woken = False

        def wake() -> None:
            nonlocal woken
            if not woken:
                woken = True
                self.call_soon(partial(self.stacks.resume, stack))

        return wake

    def park(self) -> None:
        """Suspend the current greenlet until it is woken. If the simulated process dies first, this call never
        returns.
        """
        if not self.alive:
            self.stacks.abandon()
        environment = sandbox.enter(None)
        try:
            self.stacks.park()
        finally:
            sandbox.enter(environment)

    def block(self, duration: int) -> None:
        """Block the calling thread or event loop for `duration` ns. If the process is frozen, keep blocking until the
        process resumes.
        """
        if self.stacks.can_park:
            self.call_after(duration, partial(self.stacks.resume, self.stacks.current()))
            self.park()

    def wait_in(self, waiting: list[Callable[[], None]], limit: int | None, is_routine: bool = False) -> None:
        """Suspend the current greenlet until it is woken, or until `limit` ns have passed.

        During the wait, the list `waiting` holds a function that other code can call to wake the greenlet.
        """
        wake = self.make_waker()
        waiting.append(wake)
        timer = None if limit is None else self.call_after(limit, wake, is_routine)
        try:
            self.park()
        finally:
            if timer is not None:
                timer.cancel()
            if wake in waiting:
                waiting.remove(wake)

    def _on_task_end(self, task: Task) -> None:
        self._tasks.pop(task, None)
