"""Slows down peers that send faster than this process reads, so that little waits here.

ZeroMQ reads and keeps everything that comes, and none of its options limits the bytes. So TCP has to slow the sender:
the connections that bring most get the smallest receive buffer, until this process has caught up.
"""

from __future__ import annotations

from time import monotonic, thread_time
from typing import Collection, Final

from palm.net.zmq import tcp
from palm.ports.transport import TransportCounters

WAITING_BYTES: Final = 12 * 1024 * 1024
"""Slow down connections when this much waits. It is a fifth of what a peer may cost: some more comes meanwhile, and
twice as much may wait to be sent to the peer."""
CAUGHT_UP_BYTES: Final = 9 * 1024 * 1024
"""When less than this waits, all connections go on. It is not much below, as ZeroMQ ends a connection on which no whole
frame comes for 1.5 s."""
MOST_PER_S: Final = 1536 * 1024 * 1024
"""What fast connections bring. The next look comes before the rest of `WAITING_BYTES` can."""
COUNT_S: Final = 1.0
"""How long a count is good for: it misses what ZeroMQ adds to each message."""
LOOK_SHARE: Final = 50
"""With thousands of connections a look takes longer, and there are fewer of them, so that they need 2 % of a core."""


class Backpressure:
    """For the listener at `port`. `connections` are the descriptors of its connections, which ZeroMQ owns."""

    def __init__(self, port: int, connections: Collection[int], counters: TransportCounters) -> None:
        self._port = port
        self._connections = connections
        self._counters = counters
        self._look_at = 0.0
        self._is_behind = False
        """Something was left to read at the last look, and ever since."""
        self._count_until = 0.0
        self._came: dict[int, int] = {}
        """By connection: the bytes that had come when the count began."""
        self._read = 0
        """The bytes that had been read then."""
        self._dropped = 0
        """The messages that had been dropped then. Nobody knows how large such a one was."""
        self._slowed: dict[int, int] = {}
        """Connections with a small buffer, and the former size of each."""

    def after_read(self, was_dry: bool) -> None:
        """`was_dry`: the read has left nothing."""
        if was_dry:
            if self._is_behind:
                self._is_behind = False
                self._begin(self._all_that_came())
                self._let_go()
        elif tcp.TELLS_RECEIVED and (now := monotonic()) >= self._look_at:
            begun = thread_time()
            room = max(0, WAITING_BYTES - self._look(now))
            self._look_at = now + max(room / MOST_PER_S, LOOK_SHARE * (thread_time() - begun))

    def _look(self, now: float) -> int:
        """How much waits. Slows connections down, or lets them go on."""
        came = self._all_that_came()
        if not self._is_behind and (now > self._count_until or self._counters.bad_frames > self._dropped):
            self._begin(came)
        self._is_behind = True
        new = {one: max(0, size - self._came.get(one, 0)) for one, size in came.items()}
        total = sum(new.values())
        waiting = total - (self._counters.bytes_received - self._read)
        if waiting < 0:  # what is read now is of connections that have ended
            self._begin(came)
        if waiting < CAUGHT_UP_BYTES:
            self._let_go()
        elif waiting > WAITING_BYTES:
            for one, size in new.items():
                if size * len(new) >= total and one not in self._slowed:
                    self._slowed[one] = tcp.narrow(one, self._port, 1)
                    self._counters.slowed_connections += 1
        return waiting

    def _all_that_came(self) -> dict[int, int]:
        return {one: tcp.received(one, self._port) for one in self._connections}

    def _begin(self, came: dict[int, int]) -> None:
        """Count from here on, as if nothing waited."""
        self._came, self._count_until = came, monotonic() + COUNT_S
        self._read, self._dropped = self._counters.bytes_received, self._counters.bad_frames

    def _let_go(self) -> None:
        for one, size in self._slowed.items():
            tcp.widen(one, self._port, size)
        self._slowed.clear()
