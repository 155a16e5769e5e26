"""Proxies for tests. `LinkProxy` adds faults and counters to the proxy of real runs, and `Proxy` runs one on its own
thread, for blocking tests.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import TypeVar

from palm.testbed import proxy as base

T = TypeVar("T")


class LinkProxy(base.Proxy):
    """A proxy that can also refuse, stall and throttle connections, and that counts its traffic."""

    def __init__(self, target: str) -> None:
        super().__init__(target)
        self._is_refusing = self._is_stalled = False
        self.limit_bytes: int | None = None
        self.rate: int | None = None
        """The bandwidth limit for each direction of each connection, in bytes per second, or None."""
        self.connections = 0
        self.bytes_to_server = 0
        self.cuts_by_limit = 0
        self.held_bytes = 0
        """The number of bytes that arrived while their connection was stalled or held."""

    @property
    def open_connections(self) -> int:
        return len(self._open)

    def cut(self, *, refuse: bool = False) -> int:
        """Reset all connections. If `refuse` is true, new connections are also reset until `resume` is called."""
        self._is_refusing = refuse
        return super().cut()

    def stall(self, *, new_too: bool = True) -> None:
        """Stop forwarding without closing connections.

        If `new_too` is false, connections that are opened later work normally, and the current connections stay stalled
        permanently.
        """
        self._is_stalled = new_too
        if not new_too:
            self.hold_requests(break_after_s=inf)
            self.hold_answers()

    def hold_answers(self, *, break_after_s: float = inf) -> None:
        super().hold_answers(break_after_s=break_after_s)

    def resume(self) -> None:
        """Undo `cut(refuse=True)` and `stall()`, and forward the buffered data."""
        self._is_refusing = self._is_stalled = False
        for connection in self._open:
            connection.changed.set()

    def limit(self, size_bytes: int | None) -> None:
        """Reset each connection once it has carried `size_bytes` to the client. Pass None to remove the limit."""
        self.limit_bytes = size_bytes

    def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self._add(connection := _LinkConnection(self, reader, writer))
        if self._is_refusing:
            connection.reset()


class _LinkConnection(base.Connection):
    _proxy: LinkProxy
    _bytes_to_client = 0

    def _buffer(self, direction: base.Direction, data: bytes, arrived_at: float) -> None:
        if self._is_blocked(direction):
            self._proxy.held_bytes += len(data)
        if direction.chunks:
            arrived_at = max(arrived_at, direction.chunks[-1][0])
        if self._proxy.rate:
            arrived_at += len(data) / self._proxy.rate
        super()._buffer(direction, data, arrived_at)

    async def _next_due(self, direction: base.Direction) -> bytes:
        proxy, data = self._proxy, await super()._next_due(direction)
        if direction is self.to_server:
            proxy.bytes_to_server += len(data)
        elif data:
            self._bytes_to_client += len(data)
            if proxy.limit_bytes is not None and self._bytes_to_client >= proxy.limit_bytes:
                proxy.cuts_by_limit += 1
                raise ConnectionResetError
        return data

    def _is_blocked(self, direction: base.Direction) -> bool:
        return self._proxy._is_stalled or super()._is_blocked(direction)


class Proxy:
    """A `LinkProxy` whose methods can be called from any other thread. Each takes effect before it returns."""

    def __init__(self, target: str) -> None:
        self._inner = LinkProxy(target)
        self.endpoint = self._inner.endpoint
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name=f"proxy to {target}", daemon=True)
        self._thread.start()
        self._call(self._inner.start)

    @property
    def connections(self) -> int:
        return self._inner.connections

    @property
    def bytes_to_server(self) -> int:
        return self._inner.bytes_to_server

    @property
    def cuts_by_limit(self) -> int:
        return self._inner.cuts_by_limit

    @property
    def held_bytes(self) -> int:
        return self._inner.held_bytes

    def cut(self, *, refuse: bool = False) -> None:
        self._call(lambda: self._inner.cut(refuse=refuse))

    def stall(self, *, new_too: bool = True) -> None:
        self._call(lambda: self._inner.stall(new_too=new_too))

    def hold_answers(self) -> None:
        self._call(self._inner.hold_answers)

    def resume(self) -> None:
        self._call(self._inner.resume)

    def limit(self, size_bytes: int | None) -> None:
        self._call(lambda: self._inner.limit(size_bytes))

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._inner.aclose(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _call(self, action: Callable[[], T]) -> T:
        async def run() -> T:
            return action()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result()


@contextmanager
def proxy_to(target: str) -> Iterator[Proxy]:
    proxy = Proxy(target)
    try:
        yield proxy
    finally:
        proxy.close()
