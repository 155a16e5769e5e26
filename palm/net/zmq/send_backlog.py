"""Estimates how many bytes ZeroMQ has queued for one peer.

ZeroMQ's high-water mark counts messages rather than bytes, and PALM's messages range from 100 bytes to 64 MiB. ZeroMQ
can only report whether it has finished sending a particular message part, and tracking a part costs about 70
microseconds. This module therefore tracks only the last part of an occasional frame.
Once a tracked part has been sent, everything queued before it has been sent too.
"""

from __future__ import annotations

from collections import deque
from time import monotonic_ns
from typing import Final

import zmq

from palm.core.limits import STALLED_AFTER_NS, STALLED_QUEUE_BYTES

TRACKED_PARTS: Final = 128
"""How many of the message parts in a full send queue are tracked. For a tracked part, ZeroMQ reports when it has sent
the part. With 128 tracked parts, the queue's size is known to within 1/128 of its limit plus one frame. Data after the
last tracked part always counts as unsent. The gap between two tracked parts must therefore be less than
`STALLED_QUEUE_BYTES`, or an empty queue could appear to exceed that limit.
"""


STALL_TIMEOUT_DIVISOR: Final = 20
"""The factor by which the stall timeout is shortened for a long send queue. A send queue normally counts as stalled
after `STALLED_AFTER_NS`. If the queue holds more than twice `STALLED_QUEUE_BYTES`, that timeout is divided by this
number.

The shorter timeout limits memory use, because a fast function can produce 60 MiB of results during the full timeout.
With the shorter timeout, a slow connection may be mistaken for a stalled one. That mistake does not leave the
connection idle, because the data that is already queued keeps the connection busy until the peer responds again.
"""


class SendBacklog:
    """Limits the number of bytes that are queued for sending to one peer.

    The normal limit is `max_bytes`, which is several times the size of the largest frame. If the peer stops reading,
    the limit drops to a little more than `STALLED_QUEUE_BYTES`.
    """

    __slots__ = (
        "_sent_bytes",
        "_tracked_bytes",
        "_trackers",
        "_max_bytes",
        "_short_bytes",
        "_small_until",
        "_stalled_since",
        "_accepted_bytes",
    )

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._short_bytes = min(max_bytes, STALLED_QUEUE_BYTES)
        self._accepted_bytes = 0
        """Total bytes passed to ZeroMQ."""
        self._sent_bytes = 0
        """The total number of bytes that ZeroMQ is known to have sent."""
        self._tracked_bytes = 0
        """The offset at which the most recent tracked message part ends, counted in bytes passed to ZeroMQ. For a
        tracked part, ZeroMQ reports when it has sent the part.
        """
        self._trackers: deque[tuple[int, zmq.MessageTracker]] = deque()
        """The tracked message parts that ZeroMQ has not yet reported as sent. Each part is stored with its end offset
        in the stream of bytes passed to ZeroMQ.
        """
        self._stalled_since: int | None = None
        """The time (ns) at which the queue stopped making progress while it held more than `STALLED_QUEUE_BYTES`. None
        if the queue holds no more than that.
        """
        self._small_until = 0
        """A threshold for the byte counter `_accepted_bytes`. While the counter is below the threshold, frames go
        straight to ZeroMQ: the queue length is not checked, and ZeroMQ is not asked to report when it has sent them.
        """
        self._update_small_limit()

    def has_room(self, frame_bytes: int, queued_bytes: int = 0) -> bool:
        """Return whether the send queue has room for a frame of `frame_bytes`. `queued_bytes` is the number of bytes
        for the same peer that PALM has queued but not yet passed to ZeroMQ.
        """
        more_bytes = frame_bytes + queued_bytes
        if (
            self._accepted_bytes - self._sent_bytes <= STALLED_QUEUE_BYTES
            and self._accepted_bytes - self._sent_bytes + more_bytes <= self._max_bytes
        ):
            self._stalled_since = None
            return True
        sent_before = self._sent_bytes
        while self._trackers and self._trackers[0][1].done:
            self._sent_bytes, _ = self._trackers.popleft()
            self._update_small_limit()
        unsent = self._accepted_bytes - self._sent_bytes
        if unsent <= STALLED_QUEUE_BYTES:
            self._stalled_since = None
        elif self._stalled_since is None or self._sent_bytes > sent_before:
            self._stalled_since = monotonic_ns()
        elif monotonic_ns() - self._stalled_since >= STALLED_AFTER_NS // (
            STALL_TIMEOUT_DIVISOR if unsent > 2 * STALLED_QUEUE_BYTES else 1
        ):
            return False
        return unsent + more_bytes <= self._max_bytes

    def try_add_small(self, frame_bytes: int) -> bool:
        """Add a frame's size to the count of queued bytes, and return True. This fast path applies only if the queue is
        known to be short and the frame need not be tracked (ZeroMQ need not confirm sending it). If the queue may be
        long or the frame must be tracked, this method returns False without counting the frame.
        """
        accepted = self._accepted_bytes + frame_bytes
        if accepted > self._small_until:
            return False
        self._accepted_bytes = accepted
        return True

    def _update_small_limit(self) -> None:
        untracked_until = self._tracked_bytes + self._max_bytes // TRACKED_PARTS - 1
        self._small_until = min(self._sent_bytes + self._short_bytes, untracked_until)

    def needs_tracking(self, frame_bytes: int) -> bool:
        """Whether the next frame should be tracked, which means that ZeroMQ reports when it has sent the frame's last
        part.
        """
        return self._accepted_bytes + frame_bytes - self._tracked_bytes >= self._max_bytes // TRACKED_PARTS

    def add(self, frame_bytes: int, tracker: zmq.MessageTracker | None) -> None:
        self._accepted_bytes += frame_bytes
        if tracker is not None:
            self._tracked_bytes = self._accepted_bytes
            self._trackers.append((self._accepted_bytes, tracker))
            self._update_small_limit()
