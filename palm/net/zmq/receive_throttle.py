"""Defends against oversized messages from unknown peers by throttling new connections.

A part of tens of MiB occupies ZeroMQ's only I/O thread for about 40 ms, and uses that much memory. After one arrives,
its connection is throttled, and new connections get a small receive buffer until they send a valid PALM frame. If the
sender reconnects, its next oversized part cannot get through, and ZeroMQ closes the connection after 1.5 s.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from palm.errors import BadFrame
from palm.net.zmq import tcp
from palm.wire.frame import unpack

WARY_S: Final = 60.0
"""How long new connections are throttled after the last oversized part. In that time, data that directly follows a
connection's first frame may be delayed by about 0.4 s.
"""
LEAST_BYTES: Final = 4096
"""The receive buffer of a throttled connection. It fits a Hello, but lets only a few MiB through in 1.5 s."""


class ReceiveThrottle:
    """Throttles new connections to the listener at `port`. They are identified by their descriptors, which ZeroMQ
    owns.
    """

    def __init__(self, port: int) -> None:
        self.unheard: dict[int, int] = {}
        """The throttled connections and their previous buffer sizes."""
        self._port = port
        self._wary_until = 0.0

    def beware_of(self, connection: int) -> None:
        """Throttle a connection that has sent an oversized part, and start throttling new ones."""
        self._wary_until = monotonic() + WARY_S
        tcp.narrow(connection, self._port, 1)

    def came(self, connection: int) -> None:
        if monotonic() < self._wary_until:
            self.unheard[connection] = tcp.narrow(connection, self._port, LEAST_BYTES)

    def left(self, connection: int) -> None:
        self.unheard.pop(connection, None)

    def spoke(self, connection: int, envelope: bytes) -> None:
        if connection in self.unheard:
            try:
                unpack(envelope)
            except BadFrame:
                return
            tcp.widen(connection, self._port, self.unheard.pop(connection))
