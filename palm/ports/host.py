"""The host port: the world a node lives in.

Name, time, randomness, timers, coroutines, a place to run user code, and the two other ports. `palm.net.host`
implements it on asyncio and threads, `palm.sim.host` on the simulator's kernel. Everything here belongs to the host's
one thread, except `submit` and `Signal`.
"""

from __future__ import annotations

from random import Random
from typing import Any, Awaitable, Callable, Coroutine, Mapping, Protocol, Sequence

from palm.ports.registry import Registry
from palm.ports.transport import Transport


class Timer(Protocol):
    def cancel(self) -> None:
        """Do not call the callback any more. May be called afterwards, too."""
        ...


class Task(Protocol):
    """A coroutine that `Host.spawn` has started."""

    def cancel(self) -> None:
        """Raise `palm.ports.host.Host.cancelled` in the coroutine, where it waits at present."""
        ...

    @property
    def done(self) -> bool: ...


class Signal(Protocol):
    """Lets a caller outside the host's thread wait for something that happens there. One caller waits; any number may
    open."""

    def set(self) -> None:
        """Let the waiting caller through, or the next one. May be called from any thread."""
        ...

    def wait(self, timeout_s: float | None) -> bool:
        """Wait until the gate is open, close it again and return True, or False after `timeout_s`. In the simulator
        this runs the simulation until then."""
        ...


class Executor(Protocol):
    """Runs user code, so that it never blocks the host. There is one for each server instance.

    `run` must not raise: failures are outcomes. No method blocks. `done` gets outcomes on the host's thread.
    """

    def execute(
        self,
        label: str,
        run: Callable[[Any], Any],
        items: Sequence[Any],
        done: Callable[[list[Any]], None],
        run_all: Callable[[Sequence[Any]], list[Any]] | None = None,
    ) -> None:
        """Call `run(item)` for each item, one at a time, in order, and after everything that was given before.

        `run_all(items)` does the same for several items and returns their outcomes. It may be called instead where work
        is quick.

        `label` names the kind of work. How long such work took before may decide where it runs. `done` gets the
        outcomes in the order of the items, in one or more pieces, as those that are ready do not wait long for the
        others. It may be called before this returns. In the simulator each item takes a service time of its own.
        """
        ...

    def execute_async(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        done: Callable[[int, Any], None],
        within: int | None = None,
    ) -> Callable[[], None]:
        """As `execute`, for a coroutine function: the items run at the same time, and `done(index, outcome)` is called
        for each when it ends.

        An item that has run for `within` (ns) is cancelled, and `run` returns its outcome. The returned function
        cancels all items. Items that had not begun then have None as their outcome.
        """
        ...

    def execute_beside(self, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[int, Any], None]) -> None:
        """Call `run(item)` for all items at the same time, each on a thread. For functions that are safe in many
        threads. The caller limits how many run."""
        ...

    def waits(self, label: str) -> None:
        """Work with this label may take long, or wait for others, even if it was quick so far. It must not run on the
        host's thread."""
        ...

    def state(self) -> Mapping[str, int]:
        """Figures about the present work, for people. The names are the executor's own."""
        ...

    async def aclose(self, timeout_s: float) -> bool:
        """Wait for running work, for `timeout_s` at most. False if some still runs."""
        ...


class Host(Protocol):
    name: str
    cancelled: type[BaseException]
    """The exception in a cancelled coroutine: asyncio's CancelledError, or the simulator's own. Clean up and raise it
    again."""

    @property
    def transport(self) -> Transport: ...

    @property
    def registry(self) -> Registry: ...

    def now(self) -> int:
        """This host's monotonic clock (ns). Only compare it with itself."""
        ...

    def wall(self) -> int:
        """This host's wall clock, in ns since 1970. It may jump, so decisions about time need `now`."""
        ...

    def draw(self, name: str, ordinal: int = 0) -> Random:
        """A random generator for this name and ordinal. In the simulator, runs with the same seed draw the same
        numbers."""
        ...

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Call it after what runs now, in the order of these calls."""
        ...

    def call_at(self, when: int, callback: Callable[[], None]) -> Timer:
        """Call it when `now()` has reached `when` (ns)."""
        ...

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Task:
        """Run a coroutine on this host. An exception that leaves it is a bug: it is reported, and ends the host."""
        ...

    async def sleep(self, duration: int) -> None:
        """Wait `duration` ns."""
        ...

    def submit(self, callback: Callable[[], None]) -> None:
        """As `call_soon`, from any thread."""
        ...

    def gate(self) -> Signal: ...

    def executor(self, name: str) -> Executor: ...
