"""Counts the round trips to a real PostgreSQL server. In the simulator, read `SimJournal.round_trips` instead."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit


class RoundTrips:
    """A relay that counts each time a client sends something after the server has said that it is ready for a query.

    Attributes:
        url: The database's URL through the relay.
        requests: The first bytes of each request.
    """

    def __init__(self, url: str) -> None:
        self._server_port = urlsplit(url).port
        self._sockets = [listener := socket.create_server(("127.0.0.1", 0))]
        self.port = listener.getsockname()[1]
        self.url = url.replace(f":{self._server_port}/", f":{self.port}/")
        self.requests: list[bytes] = []
        threading.Thread(target=self._accept, args=[listener], daemon=True).start()

    @property
    def count(self) -> int:
        return len(self.requests)

    def of(self, action: Callable[[], object]) -> int:
        """Return the round trips that `action` takes. Connect first, because that takes some too."""
        before = self.count
        action()
        return self.count - before

    def close(self) -> None:
        for each in self._sockets:
            with each, suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(client := listener.accept()[0])
                self._sockets.append(server := socket.create_connection(("127.0.0.1", self._server_port)))
                last_answer = bytearray()
                for arguments in (client, server, last_answer, False), (server, client, last_answer, True):
                    threading.Thread(target=self._copy, args=arguments, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, last_answer: bytearray, is_server: bool) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 20):
                if is_server:
                    last_answer[:] = (last_answer + data)[-6:]
                elif last_answer.startswith(b"Z\0\0\0\5") and not data.startswith(b"X"):  # X closes the session
                    last_answer.clear()
                    self.requests.append(data[:2000])
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


@contextmanager
def counting_round_trips(url: str) -> Iterator[RoundTrips]:
    round_trips = RoundTrips(url)
    try:
        yield round_trips
    finally:
        round_trips.close()
