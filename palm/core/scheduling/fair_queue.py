"""A queue in which urgent messages go first, and clients and their jobs take turns.

Turns are by start-time fair queueing (Goyal, Vin and Cheng, 1996): the client that has used the least goes next, and
of its jobs the one that has used the least. The owner decides what use means, such as time or messages.
"""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush, heapreplace
from typing import Callable, Generic, Hashable, Iterator, Sized, TypeVar

from palm.core.message import Header

MAX_SKIPPED_TURNS = 9
"""Waiting messages get a turn after more urgent ones have had this many in a row, so that nothing starves."""

Item = TypeVar("Item")
Member = TypeVar("Member", bound=Sized)


class FairQueue(Generic[Item]):
    """Holds one FIFO line of items for each stage of a job.

    Take items from the line that `first` returns, then call `served`. Empty lines are dropped when their turn comes.
    """

    def __init__(self) -> None:
        self._levels: dict[int, _Turns[_Turns[deque[Item]]]] = {}
        """By urgency: the clients, each with its lines."""
        self._skipped: dict[int, int] = {}
        """By urgency: turns that more urgent messages have had since the last one of this level."""

    def __bool__(self) -> bool:
        return self.first() is not None

    def __iter__(self) -> Iterator[Item]:
        return (item for line in self._lines() for item in line)

    def line(self, header: Header) -> deque[Item]:
        """Return the line for messages with this header, to add items at either end."""
        clients = self._levels.get(header.urgency)
        if clients is None:
            clients = self._levels[header.urgency] = _Turns()
        return clients.join(header.job.client, _Turns).join((header.job, header.stage), deque)

    def first(self) -> deque[Item] | None:
        """Return the line whose turn it is, or None if all are empty."""
        while self._levels:
            starving = [level for level, turns in self._skipped.items() if turns >= MAX_SKIPPED_TURNS]
            level = max(starving or self._levels)
            clients = self._levels[level]
            while (jobs := clients.first()) is not None:
                if (line := jobs.first()) is not None:
                    return line
            del self._levels[level]
            self._skipped.pop(level, None)
        return None

    def served(self, header: Header, cost: float) -> None:
        """End the turn of the first line, which has messages with this header."""
        self.charge(header, cost)
        self._skipped.pop(header.urgency, None)
        for level in self._levels:
            if level < header.urgency:
                self._skipped[level] = self._skipped.get(level, 0) + 1

    def charge(self, header: Header, cost: float) -> None:
        """Add to what the header's client and job have used, if they have messages here."""
        clients = self._levels.get(header.urgency)
        jobs = None if clients is None else clients.charge(header.job.client, cost)
        if jobs is not None:
            jobs.charge((header.job, header.stage), cost)

    def remove(self, is_gone: Callable[[Item], bool]) -> list[Item]:
        """Remove and return the items for which `is_gone` is true."""
        gone: list[Item] = []
        for line in self._lines():
            for _ in range(len(line)):
                item = line.popleft()
                (gone if is_gone(item) else line).append(item)
        return gone

    def _lines(self) -> Iterator[deque[Item]]:
        return (line for clients in self._levels.values() for jobs in clients for line in jobs)


class _Turns(Generic[Member]):
    """Members in the order of their use. A newcomer starts at the average."""

    def __init__(self) -> None:
        self._members: dict[Hashable, Member] = {}
        self._used: dict[Hashable, float] = {}
        self._heap: list[tuple[float, int, Hashable]] = []
        """One entry for each member. Its use may be out of date; `first` corrects it."""
        self._clock = 0.0
        self._entries = 0

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def join(self, key: Hashable, make: Callable[[], Member]) -> Member:
        member = self._members.get(key)
        if member is None:
            member = self._members[key] = make()
            self._used[key] = self._clock
            heappush(self._heap, self._entry(key))
        return member

    def first(self) -> Member | None:
        while self._heap:
            used, _, key = self._heap[0]
            if used < self._used[key]:
                heapreplace(self._heap, self._entry(key))
            elif not self._members[key]:
                heappop(self._heap)
                del self._members[key], self._used[key]
            else:
                self._clock = max(self._clock, used)
                return self._members[key]
        return None

    def charge(self, key: Hashable, cost: float) -> Member | None:
        member = self._members.get(key)
        if member is not None:
            # The clock is what each member would have used with a perfectly even split. Falling behind it earns no
            # credit, or one long message would let a member shut out newcomers for as long.
            before, step = max(self._used[key], self._clock), cost / len(self._members)
            self._clock += step
            # The member that is next loses credit by that rule, so this one is set back by as much.
            next_used = min((self._used[other] for _, _, other in self._heap[:3] if other != key), default=self._clock)
            self._used[key] = before + cost + min(step, max(0.0, self._clock - next_used))
        return member

    def _entry(self, key: Hashable) -> tuple[float, int, Hashable]:
        self._entries += 1
        return self._used[key], self._entries, key
