"""Throttles peers that send faster than this process reads, to bound the memory used by unread messages.

ZeroMQ reads and buffers everything that arrives, and has no option that limits the number of buffered bytes. This
module uses TCP flow control to slow senders down: the busiest connections get the smallest possible receive buffer
until this process has caught up.
"""

from __future__ import annotations

from time import monotonic, thread_time
from typing import Collection, Final

from palm.net.zmq import tcp
from palm.ports.transport import TransportCounters

THROTTLE_ABOVE_BYTES: Final = 12 * 1024 * 1024
"""Connections are throttled when more than this many received bytes are unread. This threshold is one fifth of the
memory that the process may use for one peer (the per-peer memory budget). The rest of the per-peer memory budget covers
data that arrives before throttling takes effect, and data that is queued for sending to the peer (up to twice this
threshold).
"""
RELEASE_BELOW_BYTES: Final = 9 * 1024 * 1024
"""Throttling stops when fewer than this many received bytes are unread. The value is only slightly below
`THROTTLE_ABOVE_BYTES`, so that throttling ends quickly. Long throttling would be harmful, because ZeroMQ closes a
connection on which no complete frame arrives for 1.5 s.
"""
MAX_INBOUND_BYTES_PER_S: Final = 1536 * 1024 * 1024
"""The highest expected rate of incoming data. This rate determines how often the amount of unread data is checked. At
this rate, the amount cannot grow beyond `THROTTLE_ABOVE_BYTES` between two checks.
"""
COUNT_VALID_S: Final = 1.0
"""How many seconds the estimate of unread bytes is trusted before it is reset. The estimate drifts over time, because
it ignores ZeroMQ's framing overhead.
"""
CHECK_INTERVAL_FACTOR: Final = 50
"""A factor that limits the cost of checking for unread data. The interval between checks is at least the CPU time of
one check multiplied by this factor. A factor of 50 limits the checks to 2 % of a core, even with many connections.
"""


class Backpressure:
    """Slows down senders when too much unread data accumulates on the listening socket at `port`. `connections` holds
    the file descriptors of the accepted connections, which ZeroMQ owns.
    """

    def __init__(self, port: int, connections: Collection[int], counters: TransportCounters) -> None:
        self._port = port
        self._connections = connections
        self._counters = counters
        self._next_check = 0.0
        self._is_behind = False
        """Whether the socket has had unread data at all times since the last check of the backlog."""
        self._count_until = 0.0
        self._received_at_start: dict[int, int] = {}
        """Each connection's counter of received bytes, saved at the last reset of the estimate of unread bytes."""
        self._read = 0
        """The value of the counter of bytes read, saved at the last reset of the estimate of unread bytes."""
        self._dropped = 0
        """The value of the counter of dropped invalid messages, saved at the last reset of the estimate of unread
        bytes. A dropped message makes the estimate wrong, because its size is unknown.
        """
        self._throttled: dict[int, int] = {}
        """Maps the file descriptor of each throttled connection to its receive buffer size before throttling."""

    def after_read(self, was_emptied: bool) -> None:
        """Update the throttling after a read. `was_emptied` is true if the read emptied the socket."""
        if was_emptied:
            if self._is_behind:
                self._is_behind = False
                self._restart_count(self._received_by_connection())
                self._release()
        elif tcp.HAS_RECEIVED_COUNTER and (now := monotonic()) >= self._next_check:
            cpu_before = thread_time()
            headroom = max(0, THROTTLE_ABOVE_BYTES - self._check(now))
            self._next_check = now + max(
                headroom / MAX_INBOUND_BYTES_PER_S, CHECK_INTERVAL_FACTOR * (thread_time() - cpu_before)
            )

    def _check(self, now: float) -> int:
        """Estimate the unread bytes, throttle or release connections accordingly, and return the estimate."""
        received = self._received_by_connection()
        if not self._is_behind and (now > self._count_until or self._counters.bad_frames > self._dropped):
            self._restart_count(received)
        self._is_behind = True
        new = {fd: max(0, size - self._received_at_start.get(fd, 0)) for fd, size in received.items()}
        total = sum(new.values())
        unread = total - (self._counters.bytes_received - self._read)
        if unread < 0:  # the data being read came from connections that have closed
            self._restart_count(received)
        if unread < RELEASE_BELOW_BYTES:
            self._release()
        elif unread > THROTTLE_ABOVE_BYTES:
            for fd, size in new.items():
                if size * len(new) >= total and fd not in self._throttled:
                    self._throttled[fd] = tcp.shrink_buffer(fd, self._port, 1)
                    self._counters.slowed_connections += 1
        return unread

    def _received_by_connection(self) -> dict[int, int]:
        return {fd: tcp.received(fd, self._port) for fd in self._connections}

    def _restart_count(self, received: dict[int, int]) -> None:
        """Reset the estimate of unread bytes to zero."""
        self._received_at_start, self._count_until = received, monotonic() + COUNT_VALID_S
        self._read, self._dropped = self._counters.bytes_received, self._counters.bad_frames

    def _release(self) -> None:
        for fd, size in self._throttled.items():
            tcp.restore_buffer(fd, self._port, size)
        self._throttled.clear()
