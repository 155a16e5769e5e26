"""The simulator's clock and event loop, built on a simpy Environment. Time is in integer nanoseconds.

Every event is an entry in one heap, ordered by (time, priority, counter), which makes the order of events
deterministic. Callbacks use a lightweight event class and a custom loop, which together are 1.5 times as fast as
simpy's `Environment.run` with standard events. Standard simpy events can still be scheduled on the same loop.

Coroutines are run by the small `Task` class instead of `simpy.Process`. `simpy.Process` is avoided because it creates
three events for each wait. In addition, simpy interrupts a process with an ordinary exception, which `except Exception`
in user code would swallow.
"""

from __future__ import annotations

import gc
import json
import re
import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from hashlib import blake2b
from heapq import heapify, heappop, heappush
from typing import Any, Generic, Protocol, TypeVar

import simpy
from msgspec import Struct

from palm.errors import HarnessError
from palm.ports import host
from palm.sim.shipped_frames import varies_between_runs
from palm.sim.user_code.user_files import describe_error

T = TypeVar("T")

NANOSECONDS = 1_000_000_000
FOREVER = 1 << 63
"""A simulated time (292 years, in nanoseconds) that is later than the end of any simulation."""

_MAX_CANCELLED_TIMERS = 4096  # number of cancelled timers at which the heap is rebuilt without them
GC_THRESHOLDS = (50_000, 20, 20)
"""Garbage collection thresholds during a simulation. Python's default thresholds cause two problems. In large
simulations, the collector repeatedly scans the objects of thousands of simulated processes, which doubles the run time.
Short simulations leave their garbage in the oldest generation, which is expensive to collect.
"""
_SOURCE_LOCATION = re.compile(rb'\.py"?, line \d')
_COMMA = ord(",")  # searching for one byte is several times as fast as searching for a string
_MAX_SHOWN_BYTES = 256  # bytes of each frame shown in the trace; the hash covers the whole frame


class Cancelled(BaseException):
    """Raised in a cancelled coroutine at its current await. A coroutine that catches this exception must re-raise it.

    This class derives from BaseException so that `except Exception` in user code does not keep a cancelled coroutine
    alive.
    """


class Timer(Struct, eq=False):
    """A scheduled callback in the simulator's event queue, which can be cancelled."""

    _kernel: Kernel
    call: Callable[[], None] | None

    def cancel(self) -> None:
        """Cancel the callback, unless it has already run."""
        if self.call is not None:
            self.call = None
            self._kernel._on_cancel()


class Trace:
    """A rolling hash of everything observable in a run. Two runs with the same seed must have the same hash."""

    __slots__ = ("_hash", "_kernel", "_sink")

    def __init__(self, kernel: Kernel, sink: Callable[[str], None] | None) -> None:
        self._kernel = kernel
        self._hash = blake2b(digest_size=16)
        self._sink = sink
        """An optional callback that receives each record as one line of JSON, without a newline."""

    def record(self, src: str, dst: str, fate: str, *parts: bytes) -> None:
        """Add a network event to the hash. The event records that the bytes in `parts` were sent from `src` to `dst` at
        the current time. The argument `fate` is the outcome of sending those bytes.
        """
        data = b"" if varies_between_runs(parts) else b"".join(parts)
        # A traceback names files by their absolute paths, which must not make the hash differ between checkouts.
        content = b"" if _COMMA in data and b", line " in data and _SOURCE_LOCATION.search(data) else data
        # Hash the sizes too, so that different splits of the same bytes have different hashes.
        self._hash.update(f"{self._kernel.now} {src} {dst} {fate} {len(parts)} {len(content)}\n".encode())
        self._hash.update(content)
        if self._sink is not None:
            shown = data[:_MAX_SHOWN_BYTES].hex()
            line = {"at": self._kernel.now, "from": src, "to": dst, "fate": fate, "bytes": len(data), "frame": shown}
            self._sink(json.dumps({**line, "hash": self.hexdigest()[:16]}))

    def hexdigest(self) -> str:
        """The hash of the run so far."""
        return self._hash.hexdigest()


class TraceRecorder(Protocol):
    """Receives a record of every frame on the network."""

    def record(self, src: str, dst: str, fate: str, *parts: bytes) -> None: ...


class Clock(Protocol):
    """The clock interface used by network faults, jobs and fault scripts.

    Both the simulator's `Kernel` and the runner of scenarios on real processes implement this interface. Times are
    nanoseconds since the start of the run.
    """

    @property
    def seed(self) -> int: ...

    @property
    def now(self) -> int: ...

    @property
    def trace(self) -> TraceRecorder: ...

    def call_at(self, when: int, callback: Callable[[], None]) -> host.Timer: ...

    def call_soon(self, callback: Callable[[], None]) -> object: ...


class Scheduler(Protocol):
    """An object that schedules the next step of a task's coroutine.

    The scheduler is either the `Kernel` or a simulated process. A frozen process postpones resuming its coroutines, and
    a dead process never resumes them.
    """

    def call_soon(self, callback: Callable[[], None]) -> Any: ...


class Future(Generic[T]):
    """A result that any number of coroutines can await. If the result is set twice, the first value is kept."""

    __slots__ = ("_value", "_waiters", "done")

    def __init__(self) -> None:
        self.done = False
        self._value: T | None = None
        self._waiters: list[Task] = []

    def set(self, value: T) -> None:
        """Set the value and wake the waiters in arrival order."""
        if not self.done:
            self._value = value
            self.done = True
            waiters, self._waiters = self._waiters, []
            for task in waiters:
                task._wake()

    def value(self) -> T:
        """Return the value. The future must be done."""
        assert self.done, "the future is not done yet"
        return self._value  # type: ignore[return-value]  # a T once done

    def __await__(self) -> Generator[Future[T], None, T]:
        if not self.done:
            yield self
        return self.value()


class Task:
    """A coroutine that the simulator runs. The attribute `done` becomes true once the coroutine has returned, been
    cancelled or been killed.
    """

    __slots__ = ("_cancelling", "_coroutine", "_ended", "_scheduler", "_waiting", "_woken", "done", "name")

    def __init__(
        self,
        coroutine: Coroutine[Any, Any, None],
        name: str,
        scheduler: Scheduler,
        ended: Callable[[Task], None] | None,
    ) -> None:
        self.name = name
        self.done = False
        self._coroutine = coroutine
        self._scheduler = scheduler
        self._ended = ended
        self._waiting: Future[Any] | None = None
        self._woken = False
        self._cancelling = False
        self._wake()

    def cancel(self) -> None:
        """Raise `Cancelled` at the task's current await, as soon as the running callback has returned. Cancelling a
        finished task has no effect.
        """
        if not self.done:
            self._cancelling = True
            self._wake()

    def kill(self) -> None:
        """Close the task's coroutine immediately.

        Closing runs the coroutine's `finally` blocks, so the caller must first make sure that those blocks cannot
        affect the simulation.
        """
        if self.done:
            return
        self._finish()
        with suppress(Exception, Cancelled):  # its cleanup raised or awaited, or it is the running task
            self._coroutine.close()

    def _finish(self) -> None:
        self.done = True
        self._detach()
        if self._ended is not None:
            self._ended(self)

    def _detach(self) -> None:
        if self._waiting is not None and self in self._waiting._waiters:
            self._waiting._waiters.remove(self)
        self._waiting = None

    def _wake(self) -> None:
        if not self._woken and not self.done:
            self._woken = True
            self._scheduler.call_soon(self._step)

    def _step(self) -> None:
        self._woken = False
        if self.done:
            return
        try:
            if self._cancelling:
                self._cancelling = False
                self._detach()
                waiting = self._coroutine.throw(Cancelled(self.name))
            else:
                self._waiting = None
                waiting = self._coroutine.send(None)
        except (StopIteration, Cancelled):
            self._finish()
            return
        except BaseException:  # propagates to the caller of `run`
            self._finish()
            raise
        if not isinstance(waiting, Future):
            raise HarnessError(
                f"task {self.name!r} awaits {waiting!r}, which is not simulated (use the host's awaitables)"
            )
        self._waiting = waiting
        if waiting.done:
            self._wake()
        else:
            waiting._waiters.append(self)


MAX_EVENTS_AT_ONE_TIME = 1_000_000
"""The maximum number of callbacks that may run without simulated time advancing. A simulation that runs more callbacks
at one instant is assumed to be in a livelock, and is aborted.
"""


class Kernel:
    """The clock, event queue and seed of one simulation.

    Times are integer nanoseconds from the start of the run. Callbacks due at the same time run in the order in which
    they were scheduled. An exception that escapes a callback or coroutine ends the simulation. After a callback or
    coroutine has raised, every call of `run` or `run_until` raises a HarnessError caused by the original exception.
    """

    def __init__(
        self, seed: int, on_stop: Callable[[], None] = lambda: None, trace: Callable[[str], None] | None = None
    ) -> None:
        """`trace` receives each record of the run's `Trace` as a line of JSON."""
        self.seed = seed
        self.environment = simpy.Environment(0)
        """The simpy environment, for tests that add their own simpy models. PALM itself schedules events only through
        the methods of `Kernel`.
        """
        self.now = 0
        """The current simulated time (ns). The time is an attribute and not a property because it is read several times
        per event.
        """
        self.wall_offset = 0
        """How far the wall clocks of all processes and of PostgreSQL are set ahead (ns). A replay of a real request
        sets it, because the request's tokens are valid only around the time at which they were made.
        """
        self.trace = Trace(self, trace)
        self.events = 0
        """The number of callbacks and simpy events that have run."""
        self.running = False
        self.direct_request_ns = 0
        """How far the clock jumps when the test itself sends a request to a simulated service."""
        self.wrap_timer: Callable[[Any, Callable[[], None]], Callable[[], None]] | None = None
        """Gets the host and the callback of each timer that user code sets, and returns the callback to use."""
        self.on_clock_read: Callable[[], None] | None = None
        """Called whenever user code reads the wall clock."""
        self._on_stop = on_stop
        """Called whenever `run` or `run_until` has finished running events."""
        self._queue: list[Any] = self.environment._queue
        self._counter = self.environment._eid
        self._cancelled = 0
        self._broken: HarnessError | None = None
        self._thread = threading.get_ident()
        """The only thread that may run the simulation kernel. User code runs in greenlets, and a greenlet cannot be
        resumed from another thread.
        """

    def call_at(self, when: int, callback: Callable[[], None]) -> Timer:
        """Schedule a callback for the simulated time `when`, or for the current time if `when` is in the past."""
        timer = Timer(self, callback)
        now = self.now
        heappush(self._queue, (when if when > now else now, 1, next(self._counter), timer))
        return timer

    def call_soon(self, callback: Callable[[], None]) -> Timer:
        """Schedule a callback for the current time, after everything that is already due."""
        timer = Timer(self, callback)
        heappush(self._queue, (self.now, 1, next(self._counter), timer))
        return timer

    @property
    def has_more_now(self) -> bool:
        """Whether another event is due at the current simulated time.

        When no other event is due, calling a function directly at the end of a callback gives the same order of events
        as `call_soon`.
        """
        queue = self._queue
        return queue[0][0] <= self.now if queue else False

    def pending(self) -> list[tuple[int, object]]:
        """Return the time and the callback, or simpy event, of everything that is scheduled, in no particular order."""
        events = [(when, event.call if type(event) is Timer else event) for when, _, _, event in self._queue]
        return [(when, call) for when, call in events if call is not None]

    def jump(self, duration: int) -> None:
        """Advance the clock without running anything. The callbacks that fall due meanwhile run next, in order."""
        self.now = self.environment._now = self.now + duration

    def spawn(
        self,
        coroutine: Coroutine[Any, Any, None],
        name: str,
        scheduler: Scheduler | None = None,
        ended: Callable[[Task], None] | None = None,
    ) -> Task:
        """Start a coroutine as a task. The `ended` callback is called once, when the task finishes for any reason."""
        return Task(coroutine, name, scheduler or self, ended)

    async def sleep(self, duration: int) -> None:
        """Wait `duration` ns."""
        woken: Future[None] = Future()
        timer = self.call_at(self.now + duration, lambda: woken.set(None))
        try:
            await woken
        finally:
            timer.cancel()

    def run(self, until: int = FOREVER) -> None:
        """Run all events up to and including the simulated time `until`. If `until` is given, the simulated clock is
        finally advanced to `until`, even if the last event occurred before that time.
        """
        self._advance(until, None)

    def run_until(self, predicate: Callable[[], bool], limit_ns: int = FOREVER) -> bool:
        """Run the simulation until `predicate()` is true, checking the predicate after each event.

        The result is False if the time `limit_ns` is reached or no events are left before the predicate becomes true.
        When the method returns, the simulated clock shows the time at which the predicate became true. If the predicate
        never became true and a limit was given, the clock shows `limit_ns`.
        """
        return bool(predicate()) or self._advance(limit_ns, predicate)

    def _advance(self, until: int, predicate: Callable[[], bool] | None) -> bool:
        if self._broken is not None:
            raise self._broken
        if threading.get_ident() != self._thread:
            raise HarnessError(
                f"use a simulated cluster in the thread that created it, not in {threading.current_thread().name!r}: "
                "for concurrent calls use `sim.complete(...)` with `sim.async_client()`, and instead of FastAPI's "
                "TestClient use `sim.serve_web(app)`, or `httpx.ASGITransport(app)` in that coroutine"
            )
        if self.running:
            raise HarnessError(
                "the simulation is already running, so a callback cannot run it: wait on a signal or use `await`"
            )
        environment, queue, pop = self.environment, self._queue, heappop
        count = count_at_last_tick = 0
        self.running = True
        thresholds = gc.get_threshold()
        gc.set_threshold(*max(thresholds, GC_THRESHOLDS))
        try:
            while queue and queue[0][0] <= until:
                when, _, _, event = pop(queue)
                if type(event) is Timer:
                    call = event.call
                    if call is None:
                        self._cancelled -= 1
                        continue
                    event.call = None
                    if when > self.now:
                        self.now = environment._now = when
                        count_at_last_tick = count
                    elif count - count_at_last_tick > MAX_EVENTS_AT_ONE_TIME:
                        raise HarnessError(
                            f"at {when} ns: {MAX_EVENTS_AT_ONE_TIME} callbacks ran without time advancing: {call!r}"
                        )
                    count += 1
                    call()
                else:
                    heappush(queue, (when, -1, -1, event))  # put it back at the front, for simpy to process
                    self.now = when
                    count += 1
                    environment.step()
                if predicate is not None and predicate():
                    return True
            if self.now < until < FOREVER:
                self.now = environment._now = until
            return False
        except HarnessError as error:
            self._broken = error
            raise
        except (Exception, Cancelled) as error:  # any exception leaves the run in an unknown state
            self._broken = HarnessError(f"at {self.now} ns: {describe_error(error)}")
            raise self._broken from error
        finally:
            self.events += count
            self.running = False
            gc.set_threshold(*thresholds)
            self._on_stop()

    def _on_cancel(self) -> None:
        self._cancelled += 1
        # Each call that does not time out leaves a cancelled timer, so the heap would otherwise grow with the load.
        if self._cancelled > _MAX_CANCELLED_TIMERS and self._cancelled * 2 > len(self._queue):
            alive = [entry for entry in self._queue if type(entry[3]) is not Timer or entry[3].call is not None]
            self._queue[:] = alive
            heapify(self._queue)
            self._cancelled = 0
