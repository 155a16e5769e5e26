"""Tracks whether the running code belongs to a simulated process, and gives the code that process's clocks, random
numbers and threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import NoReturn, Protocol


class Clock(Protocol):
    """The simulated time, as user code or a test sees it."""

    def wall(self) -> int:
        """Return the wall clock time, in nanoseconds since 1970."""

    def monotonic(self) -> int: ...

    def pause(self, duration: int) -> None:
        """Sleep for `duration` ns of simulated time."""


class ClockOfTest(Clock, Protocol):
    jump: Callable[[int], None] | None
    """Advances the clock by some nanoseconds without running anything. None before the simulation exists."""


class Environment(Clock, Protocol):
    """The simulated clocks, random numbers and threads that running user code sees."""

    @property
    def random(self) -> Random: ...

    @property
    def pid(self) -> int: ...

    @property
    def process(self) -> object:
        """The simulated process that the user code runs in, or None if that process has not started yet."""

    @property
    def world(self) -> object:
        """An object that identifies the simulation, or None if there is none yet."""

    @property
    def machine(self) -> str:
        """The name of the simulated machine that the user code runs on."""

    @property
    def refuses(self) -> bool:
        """Whether real sockets, subprocesses and signals are forbidden. Real sockets, subprocesses and signals are
        allowed only while a server file is being imported.
        """

    @property
    def thread(self) -> threading.Thread | None:
        """The simulated thread that is running, or None for the main thread of the process."""

    @property
    def native_id(self) -> int | None:
        """Identifies, within the process, the real thread that would run the code in production, if that is known."""

    def start_thread(self, body: Callable[[], None], thread: threading.Thread) -> None:
        """Schedule `body` to run in a new simulated thread of the current process."""

    def unspent_service_ns(self) -> int:
        """Return how much of the simulated processing time for the current message remains (ns)."""

    def entropy(self, count: int) -> bytes:
        """Return `count` reproducible random bytes, as a replacement for `os.urandom`."""

    def wait(self, waiting: list[Callable[[], None]], limit: int | None) -> None:
        """Block the calling code until it is woken or `limit` ns have passed. This method appends a wake-up callback to
        the list `waiting`. Calling that callback ends the wait.
        """

    def exit(self) -> NoReturn:
        """Kill the process at once."""


class _Thread(threading.local):
    current: Environment | None = None
    """The simulated environment of the running user code, or None outside user code. `palm.sim.user_code.sandbox.enter`
    sets this attribute.
    """
    test_clocks: tuple[ClockOfTest, ...] = ()
    """The clocks of the simulations that this thread has open. The test's own code reads the last one."""


thread = _Thread()


def current_environment() -> Environment | None:
    """Return the `Environment` of the running user code, or None outside user code and in other real threads."""
    return thread.current


@contextmanager
def outside_user_code() -> Iterator[None]:
    """Run the `with` block outside the sandbox, so that it uses the real clocks and files."""
    before, thread.current = thread.current, None
    try:
        yield
    finally:
        thread.current = before
