"""Subsetting: chooses the few instances of a large server to which one sender is connected.

The instances form a ring, ordered by peer id. A subset is a stretch of that ring. It is as long as the sender has
messages in progress, and it moves along the ring as messages are sent, so that every instance gets its share.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Iterator, Mapping, Sequence

from palm.core.message import Peer
from palm.core.peers.links import Link

MIN_SUBSET = 3
"""The smallest subset: one instance for the current message and two spares. Servers with no more instances than this
are not divided into subsets.
"""

SHRINK_AFTER_NS = 2_000_000_000
"""A subset is halved when it has been larger than necessary for this long."""

SENDS_PER_STEP = 8
"""After this many sends, the subset's oldest idle member is replaced by the next instance on the ring."""

REPLACEMENT_INTERVAL_NS, REPLACEMENT_BURST = 200_000_000, 64
"""The rate limit on connections that are opened to replace a member. Connecting costs as much as several calls."""


class Subset:
    """The instances that get one sender's messages for `function`. This class opens no connections.

    `ring` holds the sorted peer ids of `links`, and the owner keeps both up to date. The first member is the instance
    at or after `start`.
    """

    def __init__(self, function: str, ring: Sequence[Peer], links: Mapping[Peer, Link], start: str) -> None:
        self.members: list[Link] = []
        """The members, oldest first."""
        self.sends = 0
        """The number of sends since the subset last moved along the ring."""
        self.is_exhausted = False
        """True if the last search of the ring found too few instances. The owner clears this to allow a new search."""
        self._function = function
        self._ring = ring
        self._links = links
        self._cursor = start
        """The position on the ring at which the search for the next member begins."""
        self._size = MIN_SUBSET
        self._sized_at = 0
        self._replaceable_at = -REPLACEMENT_BURST * REPLACEMENT_INTERVAL_NS
        """The state of the rate limit (a token bucket): the earliest time of the next replacement."""

    def resize(self, waiting: int, now: int) -> bool:
        """Fit the size to the messages in flight and `waiting` more. Returns True if the subset has to grow."""
        wanted = self._needed_for(waiting)
        grows = wanted > self._size or not self.members
        if wanted >= self._size or now - self._sized_at >= SHRINK_AFTER_NS:
            self._size, self._sized_at = max(wanted, self._size // 2), now
        return grows

    def is_steady(self) -> bool:
        """Whether `refill` has nothing to do for as long as messages succeed and `keeps_members` is true."""
        function = self._function
        return len(self.members) == min(self._size, len(self._ring)) and all(
            self._can_serve(link)
            and link.has_responded
            and not (link.is_failing(function) or link.is_blocked_by_others(function))
            for link in self.members
        )

    def keeps_members(self, now: int) -> bool:
        """Like `resize` for one more message, but returns False instead if the subset has to grow, shrink or move."""
        wanted = self._needed_for(1)
        if self.sends >= SENDS_PER_STEP or wanted > self._size:
            return False
        if wanted == self._size:
            self._sized_at = now
        return now - self._sized_at < SHRINK_AFTER_NS

    def _needed_for(self, waiting: int) -> int:
        return max(MIN_SUBSET, sum([link.destination.out for link in self.members]) + waiting + MIN_SUBSET - 1)

    def refill(self, now: int) -> tuple[list[Link], list[Link]]:
        """Add and remove members until enough of them can take messages. Returns the added and the removed ones.

        A member that holds messages is never removed, because the sender may still want to recall them.
        """
        serving: list[Link] = []
        useless: list[Link] = []
        for link in self.members:
            (serving if self._can_serve(link) and not link.is_late(now) else useless).append(link)
        failing = sum(link.is_failing(self._function) for link in serving)
        # Bad input fails everywhere, so failures can at most double the subset.
        missing = self._size + min(failing, self._size) - len(serving)
        if not serving:
            missing = max(missing, len(self.members))  # many instances may have died together
        added = self._take(missing, now) if missing > 0 else []
        idle = [link for link in serving if not link.destination.out]
        removed = idle[: max(0, -missing)]
        for link in self._due_for_replacement(serving, idle[len(removed) :]):
            if now >= self._replaceable_at and (successor := self._take(1, now, is_replacement=True)):
                added += successor
                removed.append(link)
        if missing <= 0 and all(link.has_responded for link in serving):
            removed += [link for link in useless if not link.destination.out]
        if gone := set(removed):
            self.members = [link for link in self.members if link not in gone]
        return added, removed

    def adopt(self, links: list[Link]) -> None:
        """Begin with these members, because they were in use before the server became large."""
        self.members = links
        if links:
            self._cursor = _after(links[-1].instance.peer)

    def clear(self) -> None:
        """Remove all members. The next subset begins one instance further on, so that rare calls rotate too."""
        if self.members:
            self._cursor = _after(self.members[0].instance.peer)
        self.members, self.sends, self._size = [], 0, MIN_SUBSET

    def _due_for_replacement(self, serving: list[Link], idle: list[Link]) -> list[Link]:
        """Return the idle members that others' long messages have blocked, or else one whose turn is over."""
        blocked = [link for link in idle if link.is_blocked_by_others(self._function)]
        if blocked and len(idle) < len(serving):
            return blocked
        # Wait a little for the oldest member to become idle, or it could be passed over at every step.
        is_due = self.sends >= (SENDS_PER_STEP if idle[:1] == serving[:1] else 2 * SENDS_PER_STEP)
        if is_due and all(link.has_responded for link in serving):
            self.sends = 0
            return blocked[:1] or idle[:1]
        return []

    def _take(self, count: int, now: int, *, is_replacement: bool = False) -> list[Link]:
        """Add up to `count` of the next instances on the ring, and return them."""
        taken: list[Link] = []
        if self.is_exhausted or len(self.members) >= len(self._ring):
            return taken
        for link in self._outsiders():
            if is_replacement and link.is_blocked_by_others(self._function):
                continue
            if is_replacement and not link.is_open:
                earliest = now - REPLACEMENT_BURST * REPLACEMENT_INTERVAL_NS
                self._replaceable_at = max(self._replaceable_at, earliest) + REPLACEMENT_INTERVAL_NS
            taken.append(link)
            self._cursor = _after(link.instance.peer)
            if len(taken) == count:
                break
        self.is_exhausted = len(taken) < count and not is_replacement
        self.members += taken
        return taken

    def _outsiders(self) -> Iterator[Link]:
        ring, members = self._ring, set(self.members)
        first = bisect_left(ring, self._cursor)
        links = (self._links[ring[index % len(ring)]] for index in range(first, first + len(ring)))
        return (link for link in links if link not in members and self._can_serve(link))

    def _can_serve(self, link: Link) -> bool:
        return link.usable and link.instance.has(self._function) and not link.is_unable(self._function)


def _after(peer: Peer) -> str:
    """Return the position on the ring that directly follows the peer."""
    return peer + "\0"
