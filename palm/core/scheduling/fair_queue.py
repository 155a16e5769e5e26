"""A priority queue that shares capacity fairly among clients and among their jobs.

The algorithm is start-time fair queueing (Goyal, Vin and Cheng, 1996). The client that has used the least capacity is
served next, and among that client's jobs, the job that has used the least. The code that uses the queue chooses how to
measure usage, for example in time or in messages.
"""

from __future__ import annotations

from collections import defaultdict, deque
from heapq import heappop, heappush, heapreplace
from itertools import count, filterfalse
from typing import Callable, Generic, Hashable, Iterator, Sized, TypeVar

from palm.core.message import Header

MAX_SKIPPED_TURNS = 9
"""Waiting messages of a low priority get a turn after higher priorities have been served this many times in a row. The
occasional turn prevents low-priority messages from starving.
"""

Item = TypeVar("Item")
Member = TypeVar("Member", bound=Sized)


class FairQueue(Generic[Item]):
    """A fair queue that consists of one FIFO queue for each stage of each job.

    To dequeue, take items from the FIFO queue that `next_queue` returns, and then call `record_served`. A FIFO queue
    that has become empty is not removed immediately, but when its next turn comes.
    """

    def __init__(self) -> None:
        self._levels: dict[int, _UsageOrder[_UsageOrder[deque[Item]]]] = defaultdict(_UsageOrder)
        """For each priority, the clients and their FIFO queues."""
        self._skipped: dict[int, int] = {}
        """For each priority level, the number of turns that have gone to higher levels since that level's last turn."""

    def __bool__(self) -> bool:
        return self.next_queue() is not None

    def __iter__(self) -> Iterator[Item]:
        return (item for queue in self._queues() for item in queue)

    def queue_for(self, header: Header) -> deque[Item]:
        """Return the FIFO queue for messages with this header. The caller may add items at either end of the returned
        queue.
        """
        clients = self._levels[header.effective_priority]
        return clients.get_or_add(header.job.client, _UsageOrder).get_or_add((header.job, header.stage), deque)

    def next_queue(self) -> deque[Item] | None:
        """Return the FIFO queue to serve next, or None if all are empty."""
        while self._levels:
            starving = self._skipped and [level for level, turns in self._skipped.items() if turns >= MAX_SKIPPED_TURNS]
            level = max(starving or self._levels)
            clients = self._levels[level]
            while (jobs := clients.first()) is not None:
                if (queue := jobs.first()) is not None:
                    return queue
            del self._levels[level]
            self._skipped.pop(level, None)
        return None

    def record_served(self, header: Header, cost: float) -> None:
        """Record that messages with this header were taken from the FIFO queue that `next_queue` returned, and charge
        `cost` to their client and job.
        """
        self.charge(header, cost)
        self._skipped.pop(header.effective_priority, None)
        for level in self._levels:
            if level < header.effective_priority:
                self._skipped[level] = self._skipped.get(level, 0) + 1

    def charge(self, header: Header, cost: float) -> None:
        """Add `cost` to the usage of the header's client and job, if they have queued messages."""
        clients = self._levels.get(header.effective_priority)
        jobs = None if clients is None else clients.charge(header.job.client, cost)
        if jobs is not None:
            jobs.charge((header.job, header.stage), cost)

    def remove(self, should_remove: Callable[[Item], bool]) -> None:
        """Remove the items for which `should_remove` is true."""
        for queue in self._queues():
            kept = list(filterfalse(should_remove, queue))
            queue.clear()
            queue.extend(kept)

    def _queues(self) -> Iterator[deque[Item]]:
        return (queue for clients in self._levels.values() for jobs in clients for queue in jobs)


class _UsageOrder(Generic[Member]):
    """A set of clients or of job queues, ordered by how much capacity each has used. A new member starts with the
    average usage of the existing members.
    """

    def __init__(self) -> None:
        self._members: dict[Hashable, Member] = {}
        self._used: dict[Hashable, float] = {}
        self._heap: list[tuple[float, int, Hashable]] = []
        """A heap with one entry for each client or job that this object orders by usage. The usage in an entry may be
        out of date, and is corrected by `next_queue`.
        """
        self._virtual_time = 0.0
        self._tie_breakers = count()

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def get_or_add(self, key: Hashable, make: Callable[[], Member]) -> Member:
        member = self._members.get(key)
        if member is None:
            member = self._members[key] = make()
            self._used[key] = self._virtual_time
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
                self._virtual_time = max(self._virtual_time, used)
                return self._members[key]
        return None

    def charge(self, key: Hashable, cost: float) -> Member | None:
        member = self._members.get(key)
        if member is not None:
            # `_virtual_time` is the usage that each member would have if capacity were shared perfectly evenly. A
            # member whose usage is below `_virtual_time` is treated as being at `_virtual_time`. Otherwise a member
            # that waited behind one long message would build up enough credit to block new members for just as long.
            before, step = max(self._used[key], self._virtual_time), cost / len(self._members)
            self._virtual_time += step
            # Advancing `_virtual_time` takes credit away from the member that is next in line. Add the same amount to
            # this member's usage, so that their order stays fair.
            others_used = [self._used[other] for _, _, other in self._heap[:3] if other != key]
            lost_credit = max(0.0, self._virtual_time - min(others_used)) if others_used else 0.0
            self._used[key] = before + cost + min(step, lost_credit)
        return member

    def _entry(self, key: Hashable) -> tuple[float, int, Hashable]:
        return self._used[key], next(self._tie_breakers), key
