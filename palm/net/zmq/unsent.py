"""Estimates how many bytes for one peer ZeroMQ has not sent yet.

ZeroMQ's own limit counts messages, which may have 100 bytes or 64 MiB. ZeroMQ only tells whether it has finished with a
given part, and to ask costs about 70 us. So the last part of one frame in many is a mark: when it has left, everything
before it has, too.
"""

from __future__ import annotations

from collections import deque
from time import monotonic_ns
from typing import Final

import zmq

from palm.core.limits import STANDING_BYTES, STANDING_NS

MARKS: Final = 128
"""In a full queue: its size is known to a 128th, and a frame. A 128th is less than `STANDING_BYTES`: what is behind the
last mark never seems to leave."""


LESS_PATIENT: Final = 20
"""Where more than twice `STANDING_BYTES` wait, a peer has so many times less time: a quick function makes 60 MiB of
results in `STANDING_NS`. On a link that needs longer for a mark, what waits lasts until the peer is heard again."""


class Unsent:
    """At most `most_bytes`, which is several times the largest frame. Little more than `STANDING_BYTES` if nothing
    leaves."""

    __slots__ = ("_left", "_marked", "_marks", "_most", "_stands_since", "_taken")

    def __init__(self, most_bytes: int) -> None:
        self._most = most_bytes
        self._taken = 0
        """Bytes given to ZeroMQ so far."""
        self._left = 0
        """Those of them that are known to have left: 0 <= _left <= _taken."""
        self._marked = 0
        """`_taken` at the last mark."""
        self._marks: deque[tuple[int, zmq.MessageTracker]] = deque()
        """Marks not known to have left, each with `_taken` at its end."""
        self._stands_since: int | None = None
        """Since when more than `STANDING_BYTES` wait and nothing has left (ns). None: less waits."""

    def has_room(self, frame_bytes: int, held_bytes: int = 0) -> bool:
        """Whether there is room for a frame, beside those that wait on the link."""
        more_bytes = frame_bytes + held_bytes
        if self._taken - self._left <= STANDING_BYTES and self._taken - self._left + more_bytes <= self._most:
            self._stands_since = None
            return True
        left_before = self._left
        while self._marks and self._marks[0][1].done:
            self._left, _ = self._marks.popleft()
        unsent = self._taken - self._left
        if unsent <= STANDING_BYTES:
            self._stands_since = None
        elif self._stands_since is None or self._left > left_before:
            self._stands_since = monotonic_ns()
        elif monotonic_ns() - self._stands_since >= STANDING_NS // (LESS_PATIENT if unsent > 2 * STANDING_BYTES else 1):
            return False
        return unsent + more_bytes <= self._most

    def wants_mark(self, frame_bytes: int) -> bool:
        """Whether the last part of the next frame should be a mark."""
        return self._taken + frame_bytes - self._marked >= self._most // MARKS

    def took(self, frame_bytes: int, mark: zmq.MessageTracker | None) -> None:
        self._taken += frame_bytes
        if mark is not None:
            self._marked = self._taken
            self._marks.append((self._taken, mark))
