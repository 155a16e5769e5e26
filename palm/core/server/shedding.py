"""Load shedding: rejects a call on arrival if the calls ahead of it will take longer than its deadline allows.

Each client does the same for its own queue. This module handles overload that no single client can see, in which many
clients each have a few calls at the instance.
"""

from __future__ import annotations

from typing import Mapping

from msgspec import Struct

from palm.core.message import Header, Peer
from palm.core.scheduling.throughput import Throughput, calls_ahead


class _Calls(Struct):
    """The waiting and running calls that share a route, stage and priority."""

    total: int = 0
    by_client: dict[Peer, int] = {}
    throughput: Throughput | None = None
    """The rate at which these calls finish. It is measured only while some of them are waiting."""


class Shedder:
    """Counts an instance's calls and predicts their waiting time, for load shedding.

    `slots` says how many messages of each function the instance runs at once; 0 means no limit.
    """

    def __init__(self, slots: Mapping[str, int]) -> None:
        self.workers = 1
        """For the leader of a parallel server: how many instances run its messages."""
        self._slots = slots
        self._flows: dict[int, _Calls] = {}

    def excessive_wait(self, header: Header, remaining: int, now: int) -> int | None:
        """Return how long a new call would take (ns) if that is more than `remaining`, or else None."""
        calls = self._flows.get(header.flow)
        if calls is None or calls.throughput is None:
            return None
        ahead = calls_ahead(calls.by_client, calls.total, header.job.client) + 1
        return calls.throughput.excessive_wait(ahead, remaining, now, is_new=True)

    def count(self, header: Header, change: int, now: int, ran: int = 0) -> None:
        """Record that `change` calls have arrived, or have ended if it is negative. `ran` counts those that were
        executed.
        """
        slots = self._slots.get(header.target.function, 0) * self.workers
        if not slots:
            return
        calls = self._flows.get(header.flow) or self._flows.setdefault(header.flow, _Calls())
        calls.total += change
        if own := calls.by_client.pop(header.job.client, 0) + change:
            calls.by_client[header.job.client] = own
        if not calls.total:
            del self._flows[header.flow]
        elif calls.total <= slots:
            calls.throughput = None
        elif calls.throughput is None:
            calls.throughput = Throughput(now)
        else:
            calls.throughput.record(ran, now)
