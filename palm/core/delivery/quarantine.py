"""The rule for retrying messages that may have crashed a process.

A *suspect* is a message that a process held when the process died. Messages that were involved in one crash are retried
in small groups, and a message that was involved in two crashes is retried alone. A poison message is therefore running
alone when it causes its third crash, after which it is dead-lettered. Because no other message is involved in that
third crash, harmless messages are not dead-lettered along with the poison message. Clients, leaders, server instances
and child-process queues all take their limits from this module.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import Callable, Collection, Container, Generic, Sequence, TypeVar

from palm.core.message import Death, Header, Peer

MAX_DEATHS = 3
"""A message is dead-lettered once this many instances have died while holding it, because the message has probably
caused those crashes.
"""

MAX_SUSPECTS = 16
"""The maximum number of suspected poison messages that run together. If one message of such a group crashes the
process, the crash is counted against every message in the group.
"""

ISOLATE_AT_DEATHS = MAX_DEATHS - 1
"""A message that was involved in this many crashes is retried alone, because one more crash would send it to the
dead-letter queue.
"""

CRASH_WINDOW_NS = 500_000_000
"""A message that crashes its process usually does so within this time. After a suspected poison message starts, other
messages are held back for this long.
"""

MAX_CLEARING_NS = 5_000_000_000
"""The longest time that a suspected poison message waits for other messages to finish, so that it can run alone. After
this time, the suspected message runs even if the other messages have not finished.
"""

MAX_ISOLATION_NS = 20_000_000_000
"""While a suspected poison message runs alone, a server instance holds back all other suspected messages for at most
this long. The limit prevents a deadlock if the running message is waiting for a message that is held back.
"""

Group = TypeVar("Group")


def dead_instances_at_target(header: Header, deaths: Sequence[Death]) -> list[Peer]:
    """Return those crashed instances in `deaths` that were instances of the message's destination server.

    Crashes of other servers in the pipeline are not counted, because a single machine failure may take down one
    instance of every server.
    """
    return [death.instance for death in deaths if death.server == header.target.server]


def deaths_at_later_stages(header: Header, deaths: Sequence[Death]) -> tuple[Death, ...]:
    """Return the crashes that a result must carry, so that the later stages of its route recognize a suspect."""
    later = {stage.server for stage in header.route[header.stage + 1 :]}
    return tuple(death for death in deaths if death.server in later)


def is_poison(deaths: Sequence[object]) -> bool:
    """Whether so many instances died while holding the message that it must not run again."""
    return len(deaths) >= MAX_DEATHS


def needs_isolation(deaths: Sequence[object]) -> bool:
    """Whether a message that was involved in these crashes must be retried alone, because one more crash would send it
    to the dead-letter queue.
    """
    return len(deaths) >= ISOLATE_AT_DEATHS


def suspect_room(deaths: int, running: Collection[int]) -> int:
    """Return how many more suspected poison messages may start now. `deaths` is the number of crashes that each of the
    messages to be started was involved in.

    `running` contains the crash count of each suspected message that is already running.

    >>> suspect_room(1, [1, 1]), suspect_room(2, []), suspect_room(2, [1]), suspect_room(1, [2])
    (14, 1, 0, 0)
    """
    if max(running, default=0) >= ISOLATE_AT_DEATHS:
        return 0
    if deaths >= ISOLATE_AT_DEATHS:
        return 0 if running else 1
    return max(0, MAX_SUSPECTS - len(running))


class Quarantine(Generic[Group]):
    """Queues a job's messages that may have crashed a server instance after the first stage of the route, and decides
    when each message may be resent.

    The client cannot choose which instance runs a message at a later stage. The limits on suspected poison messages
    therefore apply to all instances of the later stages combined, rather than to each instance. A suspected message
    could also be blamed for a crash that a second, still undetected poison message causes. To avoid blaming the wrong
    message, the job's other messages are paused while a suspected message is retried alone.

    Each message is stored with a `Group`, which is any data that the caller needs in order to send the message.
    """

    def __init__(self) -> None:
        self._waiting: list[int] = []  # a heap, because an ordered sink runs messages only in sequence order
        self._groups: dict[int, tuple[Group, int]] = {}
        """For each waiting message, the caller's data for sending it and the number of crashes that it was involved
        in.
        """
        self._running: dict[int, int] = {}
        """For each resent message, the number of processes that crashed while holding the message."""
        self._isolated: int | None = None
        """The suspected poison message for which the job's other messages were last paused."""
        self._paused_until = 0

    def __bool__(self) -> bool:
        """Whether any message is waiting."""
        return bool(self._groups)

    def __contains__(self, sequence: int) -> bool:
        """Whether the message is waiting in quarantine. The caller must not send a quarantined message until the
        quarantine releases it.
        """
        return sequence in self._groups

    def add(self, sequence: int, group: Group, deaths: int) -> None:
        """Add a message to the quarantine. `deaths` is the number of instances that died while holding the message."""
        self._running.pop(sequence, None)
        if sequence not in self._groups:
            heappush(self._waiting, sequence)
        self._groups[sequence] = (group, deaths)

    def release(self, still_suspected: Container[int]) -> list[Group]:
        """Remove and return the waiting messages that are no longer suspected of causing a crash. The messages listed
        in `still_suspected` stay in quarantine.
        """
        cleared = [sequence for sequence in sorted(self._groups) if sequence not in still_suspected]
        if cleared:
            self._waiting = sorted(self._groups.keys() - set(cleared))  # a sorted list is a heap
        if self._isolated in cleared:
            self._isolated = None
        return [self._groups.pop(sequence)[0] for sequence in cleared]

    def pauses_job(self, unfinished: Container[int], now: int) -> bool:
        """Whether the job's other messages must wait while a suspected poison message runs alone.

        `unfinished` contains the job's unfinished messages.
        """
        return now < self._paused_until and self._isolated is not None and self._isolated in unfinished

    def pop_next(
        self,
        unfinished: Container[int],
        now: int = 0,
        *,
        in_order: bool = False,
        is_clear: Callable[[], bool] = lambda: True,
    ) -> Group | None:
        """Remove and return the next quarantined message that may be sent now, or None if there is none.

        Args:
            unfinished: The sequence numbers of the job's unfinished messages.
            now: The current time in nanoseconds.
            in_order: Whether the route has a sink server that processes messages in sequence order. On such a route,
                later messages wait for earlier ones, so the earliest quarantined message is always sent and the job is
                never paused.
            is_clear: Returns whether a message sent now would be the job's only message in flight.
        """
        for sequence in [sequence for sequence in self._running if sequence not in unfinished]:
            del self._running[sequence]
        while self._waiting and self._waiting[0] not in unfinished:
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
