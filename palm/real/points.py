"""Injects faults where user code calls `self.mark(name)`: the function raises or pauses, or the process dies.

A semaphore shared by all processes (`palm.real.tokens`) limits how many times each fault is injected.
"""

from __future__ import annotations

import threading
import time
from typing import Callable, NoReturn, Sequence

from palm.real.tokens import take_token
from palm.scenario.actions.processes import Point
from palm.sim.history import Entry, EntryKind


class Points:
    """The faults to inject when user code calls `self.mark(name)`.

    The `reached` method runs on the thread that called `mark`, so an injected exception propagates into the user's
    code. The `die` callback kills the process and must run on the event loop's thread. Other threads use the `submit`
    callback to schedule `die` on the event loop.
    """

    def __init__(
        self,
        points: Sequence[tuple[int, Point]],
        *,
        submit: Callable[[Callable[[], None]], object],
        die: Callable[[], None],
    ) -> None:
        self._points = points
        self._submit = submit
        self._die = die
        self._home = threading.current_thread()

    def reached(self, entry: Entry) -> None:
        if entry.kind is EntryKind.MARK:
            for fd, point in self._points:
                if point.is_at(entry.detail, entry.server) and take_token(fd):
                    point.strike(entry.server, self)

    def pause(self, duration: int) -> None:
        time.sleep(duration / 1e9)

    def crash(self) -> NoReturn:
        if threading.current_thread() is self._home:
            self._die()
        else:
            self._submit(self._die)
        while True:  # the user's code must not continue
            time.sleep(1)
