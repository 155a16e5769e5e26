"""The interface to the runtime environment (the *host*) of a client or server: a real process or a simulated one.

A host provides clocks, randomness, timers, coroutines, executors for user code, the transport and the registry.
`palm.net.host` implements the interface with asyncio and threads, and `palm.sim.host` with the simulator's kernel.
Everything here must be used from the host's single event loop thread, except `Host.submit` and `Signal`.
"""

from __future__ import annotations

from random import Random
from types import FrameType
from typing import Any, Awaitable, Callable, Coroutine, Mapping, Protocol, Sequence

from palm.ports.registry import Registry
from palm.ports.transport import Transport

BLOCKED_LOOP_NS = 1_000_000_000
"""The event loop of a server's coroutines counts as blocked once it has not turned for this long."""


class Timer(Protocol):
    def cancel(self) -> None:
        """Cancel the timer, so that its callback does not run. This method does nothing if the callback has already
        run.
        """


class Task(Protocol):
    """A coroutine started by `Host.spawn`."""

    def cancel(self) -> None:
        """Raise `Host.cancelled` in the coroutine, at the point where it is waiting."""

    @property
    def done(self) -> bool: ...


class Signal(Protocol):
    """An auto-reset event that lets a thread wait for a notification from the event loop's thread.

    Only one thread may wait at a time, but any number of threads may set the event.
    """

    def set(self) -> None:
        """Wake the thread that is waiting for this signal. If no thread is waiting, the next wait returns immediately.
        Thread-safe.
        """

    def wait(self, timeout_s: float | None) -> bool:
        """Wait until the signal is set, then reset it and return True. Return False if `timeout_s` seconds pass first.

        In the simulator, waiting advances the simulation.
        """


class CancelItems(Protocol):
    def __call__(self, only: Callable[[int, Any], bool] | None = None) -> None:
        """Cancel the coroutines of all items, or of those for whose index and asyncio task `only` returns True.

        No coroutine takes a step between the call of `only` and the cancellation. With `only`, a coroutine that is
        already being cancelled is left to clean up.
        """


class LoopWatch(Protocol):
    """Observes the event loop of an executor's coroutines. In one *turn*, a loop runs the callbacks that are ready."""

    def blocked_ns(self) -> int:
        """Return for how long the loop has not turned, or 0 if that is less than `BLOCKED_LOOP_NS`.

        A pause of the whole process does not make the loop count as blocked.
        """

    def blocking_frame(self) -> FrameType | None:
        """Return the innermost frame of the code that a blocked loop is running."""

    def call_after_turn(self, callback: Callable[[], None]) -> None:
        """Call `callback` on the host's event loop once the blocked loop has turned."""


class Executor(Protocol):
    """Runs user code without blocking the event loop. Each server instance has one executor.

    The `run` callables passed to an executor must not raise; they report a failure in their return value (the outcome).
    None of the executor's methods blocks. The `done` callbacks are called on the event loop's thread.
    """

    @property
    def loop_watch(self) -> LoopWatch: ...

    def execute(
        self, label: str, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[list[Any]], None]
    ) -> None:
        """Call `run(item)` for each item, one at a time and in order, after all previously submitted work.

        All items of all calls run on the same thread. `label` names the work in recordings.

        `done` receives the return values of `run` in item order. `done` may be called several times, each time with
        some of the results, so that finished items do not wait long for the rest. In the simulator, the clock advances
        for each item by that item's run time, rather than once for all items.
        """

    def execute_async(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        done: Callable[[int, Any], None],
        within: int | None = None,
    ) -> CancelItems:
        """Run a coroutine function for all items concurrently, calling `done(index, outcome)` as each one finishes.

        The coroutines start in the order in which they were submitted, each in its own task.

        If an item is still running after `within` nanoseconds, its coroutine is cancelled. `run` must catch the
        cancellation and return an outcome anyway. This method returns a function that cancels items. Items that are
        cancelled before they start get None as their outcome.
        """

    def execute_in_threads(
        self, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[int, Any], None]
    ) -> None:
        """Call `run(item)` for all items concurrently, each on its own thread.

        `run` must be thread-safe. The caller is responsible for limiting concurrency.
        """

    def busy_ns(self) -> int:
        """Return a clock (ns) that advances while `execute` is running an item. It may stop at other times, such as
        while work waits for a thread to be scheduled.
        """

    def state(self) -> Mapping[str, int]:
        """Return diagnostic counters for the work in progress. The counter names depend on the implementation."""

    async def aclose(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for running work to finish. Return False if some is still running."""


class Host(Protocol):
    """A real or simulated process, as seen by the protocol code."""

    name: str

    @property
    def transport(self) -> Transport: ...

    @property
    def registry(self) -> Registry: ...

    def now(self) -> int:
        """Return this process's monotonic time (ns). The value cannot be compared with monotonic times from other
        processes.
        """

    def wall(self) -> int:
        """Return the wall-clock time, in ns since the Unix epoch. It can jump, so use `now` for timeouts."""

    def rng(self, name: str, ordinal: int = 0) -> Random:
        """Return the random number generator that is identified by the given name and ordinal number. In the simulator,
        its output depends on the run's seed.
        """

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule the callback to run after the current one. Callbacks run in the order they were scheduled."""

    def call_at(self, when: int, callback: Callable[[], None]) -> Timer:
        """Schedule the callback to run when `now()` reaches `when` (ns)."""

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Task:
        """Run a coroutine as a background task.

        An unhandled exception in the task is treated as a bug: the exception is reported, and this `Host` stops.
        """

    async def sleep(self, duration: int) -> None:
        """Sleep for `duration` ns."""

    def submit(self, callback: Callable[[], None]) -> None:
        """Schedule the callback to run on the event loop. Unlike `call_soon`, this method may be called from any
        thread.
        """

    def submit_promptly(self, callback: Callable[[], None]) -> None:
        """Like `submit`, but if the event loop is idle, the callback may run at once on the calling thread, ahead of
        callbacks that were submitted earlier. That saves a thread switch. The method never waits for the loop.
        """

    def hand_over(self, callback: Callable[[], None]) -> bool:
        """Like `submit`, for user code that will wait for the callback. The callback may run before this method
        returns, and on the calling thread, but never at the same time as the event loop's other callbacks.

        Returns False, and does nothing, in a process that user code has forked.
        """

    def create_signal(self) -> Signal:
        """Return a new signal, for which a thread that runs user code can wait. This method is thread-safe."""

    def executor(self, name: str) -> Executor: ...
