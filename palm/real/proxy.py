"""A loopback TCP proxy that injects faults: it can reset, refuse, stall, delay or throttle connections.

When a scenario has connection faults, a proxy is placed between each process and its peers or etcd. The proxy sees only
bytes, so faults that affect single messages are injected by `palm.real.shim` instead.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import deque
from typing import cast

MAX_BUFFERED_BYTES = 1 << 20
"""The proxy buffers up to this many bytes in each direction of a connection and then stops reading, like a full TCP
window.
"""
BACKLOG = 1024


class Proxy:
    """Forwards connections from `endpoint` to `target` (host:port).

    `endpoint` is bound immediately, and connections made before `start` is called wait in the listen backlog. Use the
    proxy only on the event loop on which `start` was called.
    """

    def __init__(self, target: str) -> None:
        self._host, _, port = target.rpartition(":")
        self._port = int(port)
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._server: asyncio.Task[asyncio.Server] | None = None
        self._open: dict[_Connection, None] = {}
        self._refusing = False
        self._stalled = False
        self._limit: int | None = None
        self.lag_s = 0.0
        self.rate: int | None = None
        """The bandwidth limit for each direction of each connection, in bytes per second, or None."""
        self.connections = 0
        self.bytes_to_client = 0
        self.bytes_to_server = 0
        self.cuts_by_limit = 0
        self.held_bytes = 0
        """The number of bytes that arrived while their connection was stalled."""
        self.late_bytes = 0
        """The number of bytes that were delayed by `lag`."""

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        listening = self._loop.create_server(lambda: _Connection(self).to_server, sock=self._listener)
        self._server = self._loop.create_task(listening)

    @property
    def open_connections(self) -> int:
        return len(self._open)

    def cut(self, *, refuse: bool = False) -> int:
        """Reset all connections and return how many there were. If `refuse` is true, new connections are also reset
        until `resume` is called.
        """
        self._refusing = refuse
        broken = list(self._open)
        for connection in broken:
            connection.reset()
        return len(broken)

    def stall(self, *, new_too: bool = True) -> None:
        """Stop forwarding without closing connections.

        If `new_too` is false, connections that are opened later work normally, and the current connections stay stalled
        permanently.
        """
        self._stalled = new_too
        for connection in list(self._open):
            connection.to_server.block(forever=not new_too)
            connection.to_client.block(forever=not new_too)

    def hold_answers(self, *, break_after_s: float | None = None) -> None:
        """Stop forwarding data to the client on the current connections. Data from the client still reaches the server.

        If `break_after_s` is given, each connection is reset that many seconds after its first response is withheld.
        """
        for connection in list(self._open):
            connection.break_after_s = break_after_s
            connection.to_client.block(forever=True)

    def hold_requests(self, *, break_after_s: float) -> None:
        """Stop forwarding data to the server on the current connections. Each connection is reset `break_after_s`
        seconds after its first request is withheld.
        """
        for connection in list(self._open):
            connection.break_after_s = break_after_s
            connection.to_server.block(forever=True)

    def lag(self, seconds: float) -> None:
        """Delay all data to the client by `seconds`. A value of 0 ends the delay, and forwards the delayed data
        immediately.
        """
        self.lag_s = seconds
        for connection in list(self._open):
            connection.to_client.forward_due()

    def resume(self) -> None:
        """Undo `cut(refuse=True)` and `stall()`, and forward the buffered data."""
        self._refusing = self._stalled = False
        for connection in list(self._open):
            connection.open()

    def limit(self, size_bytes: int | None) -> None:
        """Reset each connection once it has carried `size_bytes` to the client. Pass None to remove the limit."""
        self._limit = size_bytes

    async def aclose(self) -> None:
        """Close the proxy and all its connections. A proxy that was never started can be closed too."""
        if self._server is None:
            self._listener.close()
            return
        server = await self._server
        server.close()
        self.cut(refuse=True)
        await asyncio.sleep(0)  # aborted transports notify their protocols in the next iteration

    # -- called by connections ----------------------------------------------------------------------------------------

    def _on_connected(self, connection: _Connection) -> None:
        self.connections += 1
        self._open[connection] = None
        if self._refusing:
            connection.reset()
            return
        if self._stalled:
            connection.to_server.block()
            connection.to_client.block()
        connection.dialing = self._loop.create_task(self._dial(connection))

    async def _dial(self, connection: _Connection) -> None:
        await connection.to_server.opened.wait()
        try:
            await self._loop.create_connection(lambda: connection.to_client, self._host, self._port)
        except OSError:
            connection.reset()  # the target is down; the client sees an ordinary reset
            return
        connection.join()

    def _on_closed(self, connection: _Connection) -> None:
        self._open.pop(connection, None)


class _Connection:
    """One connection through the proxy, with its two directions."""

    def __init__(self, proxy: Proxy) -> None:
        self.proxy = proxy
        self.to_server = _Direction(self, to_client=False)
        self.to_client = _Direction(self, to_client=True)
        self.dialing: asyncio.Task[None] | None = None
        self.break_after_s: float | None = None

    def join(self) -> None:
        """Start forwarding data between the client and the server, once both sockets are connected."""
        self.to_server.sink, self.to_client.sink = self.to_client.source, self.to_server.source
        self.to_server.forward_due()
        self.to_client.forward_due()

    def open(self) -> None:
        self.to_server.unblock()
        self.to_client.unblock()

    def other(self, direction: _Direction) -> _Direction:
        return self.to_client if direction is self.to_server else self.to_server

    def on_data_withheld(self) -> None:
        """Called when the proxy receives data and withholds it. If the fault also asks for a reset of the connection,
        schedule that reset.
        """
        if self.break_after_s is not None:
            self.proxy._loop.call_later(self.break_after_s, self.reset)
            self.break_after_s = None

    def close(self) -> None:
        """Close the connection after both directions have ended normally."""
        self.proxy._on_closed(self)
        for direction in (self.to_server, self.to_client):
            if direction.source is not None:
                direction.source.close()

    def reset(self) -> None:
        """Reset both ends and discard buffered data. Does nothing if the connection is already closed."""
        self.proxy._on_closed(self)
        if self.dialing is not None and self.dialing is not asyncio.current_task():
            self.dialing.cancel()
        for direction in (self.to_server, self.to_client):
            direction.discard_buffer()
            if direction.source is not None and not direction.is_closed:
                raw = direction.source.get_extra_info("socket")
                if raw is not None and raw.fileno() >= 0:
                    raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                direction.source.abort()


class _Direction(asyncio.Protocol):
    """One direction of a proxied connection, implemented as the asyncio protocol of the source socket.

    Data is forwarded immediately, unless an injected fault delays it. Delayed data is buffered until the delay has
    passed.
    """

    def __init__(self, connection: _Connection, *, to_client: bool) -> None:
        self.source: asyncio.Transport | None = None
        self.sink: asyncio.Transport | None = None
        self.opened = asyncio.Event()
        self.opened.set()
        self.is_closed = False
        """Whether the source socket has closed."""
        self._connection = connection
        self._to_client = to_client
        self._forever = False
        self._waiting: deque[tuple[float, bytes]] = deque()
        self._waiting_bytes = 0
        self._is_full = False
        self._ended = False
        self._sent_eof = False
        self._carried = 0
        self._timer: asyncio.TimerHandle | None = None
        self._busy_until = 0.0

    # -- faults -------------------------------------------------------------------------------------------------------

    def block(self, *, forever: bool = False) -> None:
        self.opened.clear()
        self._forever = self._forever or forever

    def unblock(self) -> None:
        if not self._forever:
            self.opened.set()
            self.forward_due()

    def discard_buffer(self) -> None:
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()

    # -- asyncio.Protocol ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.source = cast(asyncio.Transport, transport)  # always true for a stream
        if not self._to_client:
            self._connection.proxy._on_connected(self._connection)

    def data_received(self, data: bytes) -> None:
        proxy = self._connection.proxy
        lag_s = proxy.lag_s if self._to_client else 0.0
        arrived_at = proxy._loop.time()
        if proxy.rate is not None:
            arrived_at = self._busy_until = max(arrived_at, self._busy_until) + len(data) / proxy.rate
        if not self.opened.is_set():
            proxy.held_bytes += len(data)
            self._connection.on_data_withheld()
        elif lag_s:
            proxy.late_bytes += len(data)
        elif not self._waiting and self.sink is not None and proxy.rate is None:
            self._forward(data)
            return
        self._waiting.append((arrived_at, data))
        self._waiting_bytes += len(data)
        if self._waiting_bytes > MAX_BUFFERED_BYTES and self.source is not None:
            self._is_full = True
            self.source.pause_reading()
        self.forward_due()

    def eof_received(self) -> bool:
        self._ended = True
        self.forward_due()
        return True  # keep the other direction open

    def connection_lost(self, error: Exception | None) -> None:
        self.is_closed = True
        if error is not None:
            self._connection.reset()

    def pause_writing(self) -> None:
        other = self._connection.other(self)
        if other.source is not None and not other.is_closed:
            other.source.pause_reading()

    def resume_writing(self) -> None:
        other = self._connection.other(self)
        if other.source is not None and not other.is_closed and not other._is_full:
            other.source.resume_reading()

    # -- forwarding ---------------------------------------------------------------------------------------------------

    def forward_due(self) -> None:
        """Forward the buffered data whose injected delay has elapsed."""
        proxy = self._connection.proxy
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self.opened.is_set() or self.sink is None:
            return
        lag_s = proxy.lag_s if self._to_client else 0.0
        while self._waiting:
            arrived_at, data = self._waiting[0]
            if arrived_at + lag_s > proxy._loop.time():
                self._timer = proxy._loop.call_at(arrived_at + lag_s, self.forward_due)
                return
            self._waiting.popleft()
            self._waiting_bytes -= len(data)
            self._forward(data)
        if self._ended:
            self._forward_eof(self.sink)
        elif self._is_full and self.source is not None:
            self._is_full = False
            self.source.resume_reading()

    def _forward_eof(self, sink: asyncio.Transport) -> None:
        """Forward the EOF after the last data. Close the connection once both directions have ended."""
        if not self._sent_eof and not sink.is_closing():
            self._sent_eof = True
            try:
                sink.write_eof()
            except OSError:
                self._connection.reset()  # that end has already closed, but its protocol has not been notified yet
                return
            if self._connection.other(self)._sent_eof:
                self._connection.close()

    def _forward(self, data: bytes) -> None:
        assert self.sink is not None, "the caller has checked"
        proxy, limit = self._connection.proxy, self._connection.proxy._limit
        self._carried += len(data)
        if self._to_client:
            proxy.bytes_to_client += len(data)
            if limit is not None and self._carried >= limit:
                proxy.cuts_by_limit += 1
                self._connection.reset()
                return
        else:
            proxy.bytes_to_server += len(data)
        self.sink.write(data)
