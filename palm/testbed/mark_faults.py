"""Injects faults where user code calls `self.mark(name)`: the function raises or pauses, or the process dies.

A semaphore shared by all processes (`palm.testbed.tokens`) limits how many times each fault is injected.
"""

from __future__ import annotations

import threading
import time
from typing import Callable, NoReturn, Sequence

from palm.scenario.actions.processes import MarkFault
from palm.sim.history import Entry, EntryKind
from palm.testbed.tokens import take_token


class MarkFaults:
    """The faults to inject when user code calls `self.mark(name)`.

    The `on_entry` method runs on the thread that called `mark`, so an injected exception propagates into the user's
    code. The `die` callback kills the process and must run on the event loop's thread. Other threads use the `submit`
    callback to schedule `die` on the event loop.
    """

    def __init__(
        self,
        faults: Sequence[tuple[int, MarkFault]],
        *,
        submit: Callable[[Callable[[], None]], object],
        die: Callable[[], None],
    ) -> None:
        self._faults = faults
        self._submit = submit
        self._die = die
        self._loop_thread = threading.current_thread()

    def on_entry(self, entry: Entry) -> None:
        if entry.kind is EntryKind.MARK:
            for fd, fault in self._faults:
                if fault.matches(entry.detail, entry.server) and take_token(fd):
                    fault.inject(entry.server, self._crash, lambda duration_ns: time.sleep(duration_ns / 1e9))

    def _crash(self) -> NoReturn:
        if threading.current_thread() is self._loop_thread:
            self._die()
        else:
            self._submit(self._die)
        while True:  # the user's code must not continue
            time.sleep(1)
