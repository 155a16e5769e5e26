"""The rule for retrying messages that may have crashed a process.

A *suspect* is a message that a process held when it died. Suspects with one death are retried in small groups, and a
suspect with two deaths is retried alone. So a poison message is identified at its third death, before the messages that
happened to be near it reach three. Clients, leaders and child-process queues all apply this rule through
`suspect_room`.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import Callable, Collection, Container, Generic, TypeVar

from palm.core.delivery.lost_messages import MAX_DEATHS

MAX_SUSPECTS = 16
"""The maximum number of suspected poison messages that run together. If one of them crashes the process, the crash is
counted against all of them.
"""

ISOLATE_AT_DEATHS = MAX_DEATHS - 1
"""A message that was involved in this many crashes runs alone, because one more crash makes it a dead letter."""

CRASH_WINDOW_NS = 500_000_000
"""A message that crashes its process usually does so within this time. Other messages are kept away for that long."""

MAX_CLEARING_NS = 5_000_000_000
"""The longest time that a suspected poison message waits for its job's other messages to finish, so that it can run
alone.
"""

MAX_ISOLATION_NS = 20_000_000_000
"""The longest time for which a suspected poison message runs without other suspected messages on its instance. This is
limited because it may be waiting for one of them.
"""

Group = TypeVar("Group")


def suspect_room(deaths: int, running: Collection[int]) -> int:
    """Return how many more suspected poison messages may start, if each was involved in `deaths` crashes.

    `running` has the crash count of each suspected message that is already running.

    >>> suspect_room(1, [1, 1]), suspect_room(2, []), suspect_room(2, [1]), suspect_room(1, [2])
    (14, 1, 0, 0)
    """
    if max(running, default=0) >= ISOLATE_AT_DEATHS:
        return 0
    if deaths >= ISOLATE_AT_DEATHS:
        return 0 if running else 1
    return max(0, MAX_SUSPECTS - len(running))


class Quarantine(Generic[Group]):
    """Queues a job's messages that may have crashed an instance of a later stage, and decides when each may be resent.

    A client cannot choose the instance of a later stage, so the limits apply to all instances together. A suspected
    message that has to run alone could also meet a second poison message that has not crashed anything yet, and be
    blamed for its crash. To prevent that, the job's other messages are paused while it runs.

    Each message is stored with a `Group`, which is any data that the owner needs in order to send it.
    """

    def __init__(self) -> None:
        self._waiting: list[int] = []  # a heap, because an ordered sink runs messages only in sequence order
        self._groups: dict[int, tuple[Group, int]] = {}
        """For each waiting message, its group and the number of crashes that it was involved in."""
        self._running: dict[int, int] = {}
        """For each message that has been resent, the number of crashes that it was involved in."""
        self._isolated: int | None = None
        """The suspected poison message for which the job's other messages were last paused."""
        self._paused_until = 0

    def __bool__(self) -> bool:
        """Whether any message is waiting."""
        return bool(self._groups)

    def __contains__(self, sequence: int) -> bool:
        """Whether the message is waiting here, in which case it must not be sent in any other way."""
        return sequence in self._groups

    def add(self, sequence: int, group: Group, deaths: int) -> None:
        """Queue a message that `deaths` instances have died holding."""
        self._running.pop(sequence, None)
        if sequence not in self._groups:
            heappush(self._waiting, sequence)
        self._groups[sequence] = (group, deaths)

    def release(self, but: Container[int]) -> list[Group]:
        """Remove and return all waiting messages except those in `but`, which are still suspected of causing a
        crash.
        """
        cleared = [sequence for sequence in sorted(self._groups) if sequence not in but]
        if cleared:
            self._waiting = sorted(self._groups.keys() - set(cleared))  # a sorted list is a heap
        if self._isolated in cleared:
            self._isolated = None
        return [self._groups.pop(sequence)[0] for sequence in cleared]

    def pauses_job(self, living: Container[int], now: int) -> bool:
        """Whether the job's other messages must wait while a suspected poison message runs alone.

        `living` contains the job's unfinished messages.
        """
        return now < self._paused_until and self._isolated is not None and self._isolated in living

    def next(
        self,
        living: Container[int],
        now: int = 0,
        *,
        in_order: bool = False,
        is_clear: Callable[[], bool] = lambda: True,
    ) -> Group | None:
        """Remove and return the next message that may be sent now, if there is one.

        `living` contains the job's unfinished messages. `is_clear` returns whether a message sent now would be alone on
        the route. `in_order` means that the route has an ordered sink, where messages wait for all earlier ones. In
        that case the earliest queued message is always sent, and the job is not paused.
        """
        for sequence in [sequence for sequence in self._running if sequence not in living]:
            del self._running[sequence]
        while self._waiting and self._waiting[0] not in living:
            self._groups.pop(heappop(self._waiting))
        if not self._waiting:
            return None
        first = self._waiting[0]
        deaths = self._groups[first][1]
        if not suspect_room(deaths, self._running.values()) and not (in_order and first < min(self._running)):
            return None
        if deaths >= ISOLATE_AT_DEATHS and not in_order:
            if self._isolated != first:
                self._isolated, self._paused_until = first, now + MAX_CLEARING_NS
            if now < self._paused_until and not is_clear():
                return None
            self._paused_until = now + CRASH_WINDOW_NS
        heappop(self._waiting)
        self._running[first] = deaths
        return self._groups.pop(first)[0]
