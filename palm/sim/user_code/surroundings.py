"""What running user code has around it: the simulated process that it belongs to, or the real world."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import NoReturn, Protocol


class Surroundings(Protocol):
    """The world as one piece of running user code sees it."""

    @property
    def random(self) -> Random: ...

    @property
    def pid(self) -> int: ...

    @property
    def process(self) -> object:
        """What stands for it; None where there is none yet."""
        ...

    @property
    def world(self) -> object:
        """What stands for the world that it lives in; None where there is none yet."""
        ...

    @property
    def place(self) -> str:
        """The name of the machine."""
        ...

    @property
    def refuses(self) -> bool:
        """What leaves the world is refused; while a module is loaded it is not, as libraries look around then."""
        ...

    @property
    def thread(self) -> threading.Thread | None:
        """The simulated thread that is running, or None for the main thread of the process."""
        ...

    def start_thread(self, body: Callable[[], None], thread: threading.Thread) -> None:
        """Run `body` soon, as another thread of this process."""
        ...

    def unspent_service_ns(self) -> int:
        """Return how much of the current message's service time has not passed yet."""
        ...

    def wall(self) -> int:
        """Nanoseconds since 1970."""
        ...

    def monotonic(self) -> int: ...

    def entropy(self, count: int) -> bytes:
        """What the operating system would give as random bytes."""
        ...

    def pause(self, duration: int) -> None:
        """Let `duration` ns of simulated time pass before going on."""
        ...

    def wait(self, waiting: list[Callable[[], None]], limit: int | None) -> None:
        """Go on once what is put into `waiting` is called, or after `limit` ns."""
        ...

    def exit(self) -> NoReturn:
        """The process ends here and now."""
        ...


class _Thread(threading.local):
    current: Surroundings | None = None
    """Of the user code that runs now, None where none does: `palm.sim.user_code.sandbox.enter` says which."""


thread = _Thread()


def around() -> Surroundings | None:
    """None in the real world, where another thread of this process (a progress display, a real run) may live."""
    return thread.current


@contextmanager
def outside_user_code() -> Iterator[None]:
    """Run the block in the real world, with real clocks and files."""
    before, thread.current = thread.current, None
    try:
        yield
    finally:
        thread.current = before
