"""Injects faults at named points ("marks") in user code: an exception, a process crash or a delay."""

from __future__ import annotations

from typing import NoReturn

from palm.scenario.actions.processes import Point
from palm.sim.history import Entry, EntryKind
from palm.sim.host import Host
from palm.sim.user_code.sandbox import process_at_work


class SimUserCode:
    """Implements `palm.scenario.primitives.UserCode`."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def crash(self) -> NoReturn:
        self._host.crash()
        self._host.stacks.abandon()

    def pause(self, duration: int) -> None:
        self._host.pause(duration)


class Points:
    """The `point` faults that are waiting for user code to call `self.mark`. `reached` runs inside that call, so its
    exceptions propagate into the user code.
    """

    def __init__(self) -> None:
        self._armed: dict[str, Point] = {}
        self.touched: dict[str, int] = {}

    def arm(self, step: str, point: Point) -> None:
        self._armed[step] = point
        self.touched[step] = 0

    def disarm(self, step: str) -> None:
        self._armed.pop(step, None)

    def reached(self, entry: Entry) -> None:
        if entry.kind is not EntryKind.MARK:
            return
        for step, point in list(self._armed.items()):
            if point.is_at(entry.detail, entry.server):
                self.touched[step] += 1
                if self.touched[step] >= point.times:
                    self.disarm(step)
                host = process_at_work()  # an instance's process or one of its children
                assert isinstance(host, Host), "marks are only reached by user code in a simulated process"
                point.strike(entry.server, SimUserCode(host))
