"""A link to a real PostgreSQL server that stops in the middle of one pipeline."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

from tests.support.round_trips import RoundTrips

_SYNC = b"S\0\0\0\4"
_FLUSH = b"H\0\0\0\4"


class StallingLink(RoundTrips):
    """Withholds the end of the first pipeline that contains `marker`, and keeps the server's side open.

    The client waits like a frozen process, or sees its connection close if it `is_lost`.
    """

    def __init__(self, url: str, marker: bytes | None, *, is_lost: bool) -> None:
        self.marker = marker
        self.has_stalled = threading.Event()
        self._is_lost = is_lost
        self._stalled_client: socket.socket | None = None
        super().__init__(url)

    def cut_stalled_client(self) -> None:
        assert self._stalled_client is not None
        self._stalled_client.shutdown(socket.SHUT_RDWR)

    def _copy(self, source: socket.socket, sink: socket.socket, last_answer: bytearray, is_server: bool) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := source.recv(1 << 20)) and sink is not self._stalled_client:
                if self.marker and self.marker in data and data.endswith(_SYNC):
                    self.marker, self._stalled_client = None, source
                    sink.sendall(data.removesuffix(_SYNC) + _FLUSH)  # or a pooler might keep the statements back
                    return
                sink.sendall(data)
            if sink is not self._stalled_client:
                sink.shutdown(socket.SHUT_WR)
                return
            self.has_stalled.set()  # the server has answered, and so holds the locks
            if self._is_lost:
                self.cut_stalled_client()
