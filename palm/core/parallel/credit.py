"""How many messages a worker asks for: enough that it always has work, and no more.

Messages beyond the one that runs wait at the worker, where no idle worker can take them. So a worker asks for what it
will have finished by the time that more can arrive. A slow function or machine thereby asks for less.
"""

from __future__ import annotations

FIRST = 2
"""Before the pace is known: one message to run, and one behind it."""

MAX_CREDIT = 512
HORIZON_NS = 40_000_000
"""A worker asks for this much work (ns) at its recent pace, and for the time that a message to the leader and back
takes."""


class Credit:
    """`least` is for functions whose messages run at the same time: these take long only because they wait for
    others."""

    __slots__ = ("size", "_least", "_service", "_since", "_trip")

    def __init__(self, least: int = 1) -> None:
        self.size = max(FIRST, least)
        """least <= size <= max(least, MOST): how many messages the worker asks for."""
        self._least = least
        self._service: int | None = None
        """The recent time of a message (ns); None before the first."""
        self._since = 0
        """When the present work began, or its last message ended."""
        self._trip = 0
        """The time to the leader and back (ns); 0 before the first answer."""

    def began(self, now: int) -> None:
        """The worker was idle and has work again."""
        self._since = now

    def ended(self, count: int, now: int) -> None:
        """`count` messages have ended."""
        took = max(1, (now - self._since) // count)
        self._service = took if self._service is None else (3 * self._service + took) // 4
        self.size = max(self._least, min(MAX_CREDIT, 1 + (HORIZON_NS + self._trip) // self._service))
        self._since = now

    def took(self, trip: int) -> None:
        """A ping to the leader was answered after `trip` (ns). The shortest recent time counts, as longer ones include
        waiting in queues."""
        self._trip = trip if not self._trip else min(trip, self._trip + self._trip // 8)
