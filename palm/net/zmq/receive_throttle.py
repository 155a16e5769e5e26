"""Defends against oversized messages from unknown peers by throttling new connections.

A ZeroMQ message part of tens of MiB occupies ZeroMQ's only I/O thread for about 40 ms, and is held in memory in full.
When an oversized part arrives, the connection that carried the part is throttled. Each new connection then gets a small
receive buffer until it has delivered a valid PALM frame. If the sender reconnects, its next oversized part arrives so
slowly that ZeroMQ closes the connection after 1.5 s.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from palm.errors import BadFrame
from palm.net.zmq import tcp
from palm.wire.frame import unpack

THROTTLE_PERIOD_S: Final = 60.0
"""The number of seconds for which new connections stay throttled, counted from the arrival of the last oversized
message part. While new connections are throttled, data that directly follows a connection's first frame may be delayed
by about 0.4 s.
"""
THROTTLED_BUFFER_BYTES: Final = 4096
"""The receive buffer size of a throttled connection. The buffer is large enough for PALM's initial `Hello` message. It
is also so small that a peer can send only a few MiB before ZeroMQ's 1.5 s timeout expires.
"""


class ReceiveThrottle:
    """Throttles new connections to the listening socket at `port`. Connections are identified by their file
    descriptors, which ZeroMQ owns.
    """

    def __init__(self, port: int) -> None:
        self.throttled: dict[int, int] = {}
        """Maps the file descriptor of each throttled connection to its receive buffer size before throttling."""
        self._port = port
        self._throttle_until = 0.0

    def on_oversized_part(self, connection: int) -> None:
        """Throttle a connection that has sent an oversized message part, and start throttling new connections too."""
        self._throttle_until = monotonic() + THROTTLE_PERIOD_S
        tcp.shrink_buffer(connection, self._port, 1)

    def on_connected(self, connection: int) -> None:
        if monotonic() < self._throttle_until:
            self.throttled[connection] = tcp.shrink_buffer(connection, self._port, THROTTLED_BUFFER_BYTES)

    def on_disconnected(self, connection: int) -> None:
        self.throttled.pop(connection, None)

    def on_first_frame(self, connection: int, envelope: bytes) -> None:
        if connection in self.throttled:
            try:
                unpack(envelope)
            except BadFrame:
                return
            tcp.restore_buffer(connection, self._port, self.throttled.pop(connection))
