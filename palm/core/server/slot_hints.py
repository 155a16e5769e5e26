"""The instance's half of moving a queued call: decides which clients to tell about queued calls and free slots.

`palm.core.client.moves` describes the protocol. `palm.runtime.queue_observer` feeds this state machine with the state
of one run queue, and has its hints sent.
"""

from __future__ import annotations

from collections import defaultdict
from heapq import nlargest
from typing import Mapping, NamedTuple

from palm.core.bounded import put_bounded
from palm.core.control import FreeSlots, Queued, WatchSlots
from palm.core.event import HintDue
from palm.core.message import Peer

MIN_WAIT_NS = 10_000_000
"""Shorter waits are not reported, because the CPU time of a move would be significant beside them."""

MOVE_NS = 3_000_000
"""The time that a move should take, besides its two round trips."""

MAX_WATCHERS = 1_024
"""How many requests for a slot are remembered. A client repeats one that has been dropped."""


class CallId(NamedTuple):
    """Identifies a call. `number` is that of the client's job which carries it."""

    client: Peer
    number: int
    sequence: int


class SlotHints:
    """Produces the `Queued` and `FreeSlots` hints of one run queue."""

    def __init__(self) -> None:
        self.watchers: dict[tuple[Peer, int], WatchSlots] = {}
        """The unanswered requests by client and flow, oldest first."""
        self._reported: set[CallId] = set()
        """The calls that their clients believe to be queued."""
        self._offers = 0
        """How many watchers were told at once in the latest round, or 0 if a slot has been taken since."""
        self._offered_slots = 0
        self._answers_due_at = 0
        """When the calls of those watchers should have arrived."""

    @property
    def deadline(self) -> int | None:
        """When `offer` must be called, even if the queue has not changed."""
        return self._answers_due_at if self._offers and self.watchers else None

    def report(self, is_queued: Mapping[CallId, bool], wait_ns: int) -> list[HintDue]:
        """Report each queued call once, and again when it has begun. `wait_ns` is the expected wait for a slot.

        A call that is no longer listed needs no hint, because its client gets the call or its outcome.
        """
        self._reported.intersection_update(is_queued)
        changes: dict[tuple[Peer, int, int], list[int]] = defaultdict(list)
        for call, waits in is_queued.items():
            if waits and call not in self._reported and wait_ns >= MIN_WAIT_NS:
                self._reported.add(call)
                changes[call.client, call.number, wait_ns // 1_000].append(call.sequence)
            elif not waits and call in self._reported:
                self._reported.remove(call)
                changes[call.client, call.number, 0].append(call.sequence)
        return [
            HintDue(client, Queued(number, tuple(sequences), wait_us))
            for (client, number, wait_us), sequences in changes.items()
        ]

    def watch(self, client: Peer, request: WatchSlots) -> None:
        put_bounded(self.watchers, (client, request.flow), request, MAX_WATCHERS)

    def offer(self, free: int, now: int) -> list[HintDue]:
        """Answer one watcher for each free slot, and twice as many each time that none of their calls arrives.

        If all were answered at once, they would all move their calls here. One at a time would be slow, because most
        watchers have since found another slot. Higher priorities go first, and then older requests.
        """
        is_due = now >= self._answers_due_at
        if not free or (is_due and free < self._offered_slots):
            self._offers = 0
        if not free or not self.watchers or (self._offers and not is_due):
            return []
        chosen = nlargest(max(free, 2 * self._offers), self.watchers, key=lambda key: self.watchers[key].priority)
        trip_us = max([self.watchers.pop(key).trip_us for key in chosen])
        self._offers, self._offered_slots = len(chosen), free
        self._answers_due_at = now + MOVE_NS + 2 * trip_us * 1_000
        return [HintDue(client, FreeSlots(flow, free)) for client, flow in chosen]
