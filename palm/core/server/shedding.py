"""Load shedding: rejects a call on arrival if the calls that are already queued would delay the new call past its
deadline.

Each client also sheds load, but it can see only its own queue of calls. This module handles the overload that arises
when many clients each have a few calls at the same instance.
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
    """The rate at which the calls in this group finish. The rate is measured only while some of the calls are
    queued.
    """


class Shedder:
    """Counts an instance's calls and predicts their waiting time, for load shedding.

    `slots` says how many messages of each function the instance runs at once; 0 means no limit.
    """

    def __init__(self, slots: Mapping[str, int]) -> None:
        self.workers = 1
        """The number of instances that share the work of running the messages that this instance accepts. The number is
        greater than 1 only if this instance is a leader with several workers.
        """
        self._slots = slots
        self._flows: dict[int, _Calls] = {}

    def excessive_wait(self, header: Header, remaining: int, now: int) -> int | None:
        """Return the predicted duration (ns) of a new call if it exceeds `remaining`, the time until the call's
        deadline. Otherwise return None.
        """
        calls = self._flows.get(header.flow)
        if calls is None or calls.throughput is None:
            return None
        ahead = calls_ahead(calls.by_client, calls.total, header.job.client) + 1
        return calls.throughput.excessive_wait(ahead, remaining, now, is_new=True)

    def adjust_count(self, header: Header, change: int, now: int, run_count: int = 0) -> None:
        """Add `change` to the number of unfinished calls: a positive number for calls that have arrived, or a negative
        number for calls that have ended. `run_count` is the number of ended calls for which the function ran.
        """
        slots = self._slots.get(header.target.function, 0) * self.workers
        if not slots:
            return
        calls = self._flows.get(header.flow) or self._flows.setdefault(header.flow, _Calls())
        calls.total += change
        if client_total := calls.by_client.pop(header.job.client, 0) + change:
            calls.by_client[header.job.client] = client_total
        if not calls.total:
            del self._flows[header.flow]
        elif calls.total <= slots:
            calls.throughput = None
        elif calls.throughput is None:
            calls.throughput = Throughput(now)
        else:
            calls.throughput.record(run_count, now)
