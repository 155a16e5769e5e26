"""Messages that an instance of a later stage had when it died, and when they may go there again.

A client cannot choose the instance of a later stage, so it limits how many such messages are under way. A few with one
death go together; one with two deaths goes alone. So a message that kills instances is found at its third death, and no
other then has more than two. This file knows no links and no clock.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import Container, Generic, TypeVar

MAX_SUSPECTS = 16
"""How many messages with one death may be under way at one time. If one of them kills, each has one more death."""

Group = TypeVar("Group")


class Quarantine(Generic[Group]):
    """The messages of one job. Each has a group: whatever its owner needs to send it."""

    def __init__(self) -> None:
        self._waiting: list[int] = []  # a heap: a sink may run them in the order sent only
        self._groups: dict[int, tuple[Group, int]] = {}
        """By message in `_waiting`: its group, and how many instances died with it."""
        # What is under way, and whether it must be alone.
        self._on: dict[int, bool] = {}

    def __bool__(self) -> bool:
        """Whether any message waits."""
        return bool(self._groups)

    def __contains__(self, sequence: int) -> bool:
        """Whether the message waits here. It must not be sent in another way."""
        return sequence in self._groups

    def add(self, sequence: int, group: Group, deaths: int) -> None:
        """`deaths` instances have died with this message."""
        self._on.pop(sequence, None)
        if sequence not in self._groups:
            heappush(self._waiting, sequence)
        self._groups[sequence] = (group, deaths)

    def release(self, but: Container[int]) -> list[Group]:
        """Take out the messages that no instance died with after all: all `but` these."""
        cleared = [sequence for sequence in sorted(self._groups) if sequence not in but]
        if cleared:
            self._waiting = sorted(self._groups.keys() - set(cleared))  # which is a heap
        return [self._groups.pop(sequence)[0] for sequence in cleared]

    def next(self, living: Container[int], *, in_order: bool = False) -> Group | None:
        """Take the next message that may be sent now; None where there is none. `living` has the messages that have not
        ended. `in_order`: a message may wait at its stage for all messages sent before it."""
        for sequence in [sequence for sequence in self._on if sequence not in living]:
            del self._on[sequence]
        while self._waiting and self._waiting[0] not in living:
            self._groups.pop(heappop(self._waiting))
        if not self._waiting:
            return None
        first = self._waiting[0]
        alone = self._groups[first][1] > 1
        fits = not alone and len(self._on) < MAX_SUSPECTS and not any(self._on.values())
        if self._on and not fits and not (in_order and first < min(self._on)):
            return None
        heappop(self._waiting)
        self._on[first] = alone
        return self._groups.pop(first)[0]
