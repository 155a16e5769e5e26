"""Estimates how many bytes ZeroMQ has queued for one peer.

ZeroMQ's high-water mark counts messages, which range from 100 bytes to 64 MiB. It can only report whether it has
finished with a particular part, and tracking a part costs about 70 us. So only the last part of an occasional frame is
tracked, as a *mark*. Once a mark has been sent, so has everything before it.
"""

from __future__ import annotations

from collections import deque
from time import monotonic_ns
from typing import Final

import zmq

from palm.core.limits import STANDING_BYTES, STANDING_NS

MARKS: Final = 128
"""The number of tracked message parts (marks) in a full queue, which gives the queue's size to within 1/128 plus one
frame. The gap between marks must be less than `STANDING_BYTES`, because data after the last mark always counts as
unsent.
"""


STALL_TIMEOUT_DIVISOR: Final = 20
"""The divisor that shortens the stall timeout when more than twice `STANDING_BYTES` are queued.

A fast function can produce 60 MiB of results during the full timeout, `STANDING_NS`. A slow link may then look stalled,
but the queued data keeps it busy until the peer responds again.
"""


class Unsent:
    """Bounds the send queue of one peer.

    The limit is `max_bytes`, which is several times the largest frame. If the queue is stalled, the limit is little
    more than `STANDING_BYTES`.
    """

    __slots__ = ("_left", "_marked", "_marks", "_max_bytes", "_short_bytes", "_stalled_since", "_taken")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._short_bytes = min(max_bytes, STANDING_BYTES)
        self._taken = 0
        """Total bytes passed to ZeroMQ."""
        self._left = 0
        """The part of `_taken` that is known to have been sent."""
        self._marked = 0
        """The value of `_taken` at the last message part whose delivery is tracked."""
        self._marks: deque[tuple[int, zmq.MessageTracker]] = deque()
        """The tracked message parts that are not yet known to have been sent, each with the value of `_taken` at its
        end.
        """
        self._stalled_since: int | None = None
        """Since when (ns) more than `STANDING_BYTES` have been queued without progress, or None if less is queued."""

    def has_room(self, frame_bytes: int, held_bytes: int = 0) -> bool:
        """Whether a frame fits, in addition to the `held_bytes` that are queued on the link."""
        more_bytes = frame_bytes + held_bytes
        if self._taken - self._left <= STANDING_BYTES and self._taken - self._left + more_bytes <= self._max_bytes:
            self._stalled_since = None
            return True
        left_before = self._left
        while self._marks and self._marks[0][1].done:
            self._left, _ = self._marks.popleft()
        unsent = self._taken - self._left
        if unsent <= STANDING_BYTES:
            self._stalled_since = None
        elif self._stalled_since is None or self._left > left_before:
            self._stalled_since = monotonic_ns()
        elif monotonic_ns() - self._stalled_since >= STANDING_NS // (
            STALL_TIMEOUT_DIVISOR if unsent > 2 * STANDING_BYTES else 1
        ):
            return False
        return unsent + more_bytes <= self._max_bytes

    def take_small(self, frame_bytes: int) -> bool:
        """Count a frame and return True if the queue is known to be short and no mark is due. Otherwise do nothing."""
        taken = self._taken + frame_bytes
        if taken - self._left > self._short_bytes or taken - self._marked >= self._max_bytes // MARKS:
            return False
        self._taken, self._stalled_since = taken, None
        return True

    def wants_mark(self, frame_bytes: int) -> bool:
        """Whether ZeroMQ should be asked to report when it has sent the last part of the next frame."""
        return self._taken + frame_bytes - self._marked >= self._max_bytes // MARKS

    def took(self, frame_bytes: int, mark: zmq.MessageTracker | None) -> None:
        self._taken += frame_bytes
        if mark is not None:
            self._marked = self._taken
            self._marks.append((self._taken, mark))
