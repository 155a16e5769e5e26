"""After a stranger has sent a part of tens of MiB, newcomers have a small receive buffer until they speak as PALM does.

Each such part keeps ZeroMQ's only thread busy for some 40 ms, and takes as much memory. Its sender is cut off after the
first one and comes again: the next one does not get through, and ZeroMQ ends that connection after 1.5 s.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from palm.errors import BadFrame
from palm.net.zmq import tcp
from palm.wire.frame import unpack

WARY_S: Final = 60.0
"""After the last such part. What comes right behind a newcomer's first words may be some 0.4 s late in that time."""
LEAST_BYTES: Final = 4096
"""Larger than a greeting. In 1.5 s a few MiB pass at most."""


class ReceiveThrottle:
    """Of the listener at `port`. Connections are told apart by their descriptors, which ZeroMQ owns."""

    def __init__(self, port: int) -> None:
        self.unheard: dict[int, int] = {}
        """Those with a small buffer, and the former size of each."""
        self._port = port
        self._wary_until = 0.0

    def beware_of(self, connection: int) -> None:
        """It has brought such a part."""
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
