"""Injects an exception, a process crash or a delay at the places where user code calls `self.mark(name)`."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import NoReturn

from palm.scenario.actions.processes import MarkFault
from palm.scenario.primitives import ActionResult, Undo
from palm.sim.history import Entry
from palm.sim.host import Host
from palm.sim.user_code.sandbox import running_process


class MarkFaults:
    """Holds the faults that are to be injected when user code calls `self.mark`.

    The `on_entry` method is called from inside `self.mark`, so an exception raised by `on_entry` propagates into the
    user's code.
    """

    def __init__(self) -> None:
        self._armed: dict[str, MarkFault] = {}
        self._hits = Counter[str]()

    def arm(self, step: str, fault: MarkFault) -> ActionResult:
        self._armed[step] = fault
        return ActionResult(lambda: self._hits[step], (Undo(self._armed.pop, step),))

    def on_entry(self, entry: Entry) -> None:
        for step, fault in list(self._armed.items()):
            if fault.matches(entry.detail, entry.server) and self._hits[step] < fault.times:
                self._hits[step] += 1
                host = running_process()  # an instance's process or one of its children
                assert isinstance(host, Host), "marks are only reached by user code in a simulated process"
                fault.inject(entry.server, partial(_crash, host), host.pause)


def _crash(host: Host) -> NoReturn:
    host.crash()
    host.stacks.abandon()
