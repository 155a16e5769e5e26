"""A loopback TCP proxy that injects faults: it can reset, refuse, stall, delay or throttle connections.

When a scenario has connection faults, a proxy is placed between each process and its peers or etcd. The proxy sees only
bytes, so faults that affect single messages are injected by `palm.real.shim` instead.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

MAX_BUFFERED_BYTES = 1 << 20
"""The proxy buffers up to this many bytes in each direction of a connection and then stops reading, like a full TCP
window.
"""
BACKLOG = 1024
_CHUNK_BYTES = 1 << 18


class Proxy:
    """Forwards connections from `endpoint` to `target` (host:port).

    `endpoint` is bound immediately, and connections made before `start` is called wait in the listen backlog. Use the
    proxy only on the event loop on which `start` was called.
    """

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self.target = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._server: asyncio.Task[asyncio.Server] | None = None
        self._open: set[_Connection] = set()
        self._refusing = False
        self._stalled = False
        self.limit_bytes: int | None = None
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
        self._server = asyncio.create_task(asyncio.start_server(self._serve, sock=self._listener))

    @property
    def open_connections(self) -> int:
        return len(self._open)

    def cut(self, *, refuse: bool = False) -> int:
        """Reset all connections and return how many there were. If `refuse` is true, new connections are also reset
        until `resume` is called.
        """
        self._refusing = refuse
        broken, self._open = self._open, set()
        for connection in broken:
            connection.reset()
        return len(broken)

    def stall(self, *, new_too: bool = True) -> None:
        """Stop forwarding without closing connections.

        If `new_too` is false, connections that are opened later work normally, and the current connections stay stalled
        permanently.
        """
        self._stalled = new_too
        for connection in self._open:
            connection.is_stalled = True
            if not new_too:
                connection.to_server.is_held = connection.to_client.is_held = True

    def hold_answers(self, *, break_after_s: float | None = None) -> None:
        """Stop forwarding data to the client on the current connections. Data from the client still reaches the server.

        If `break_after_s` is given, each connection is reset that many seconds after its first response is withheld.
        """
        for connection in self._open:
            connection.break_after_s = break_after_s
            connection.to_client.is_held = True

    def hold_requests(self, *, break_after_s: float) -> None:
        """Stop forwarding data to the server on the current connections. Each connection is reset `break_after_s`
        seconds after its first request is withheld.
        """
        for connection in self._open:
            connection.break_after_s = break_after_s
            connection.to_server.is_held = True

    def lag(self, seconds: float) -> None:
        """Delay all data to the client by `seconds`. A value of 0 ends the delay, and forwards the delayed data
        immediately.
        """
        self.lag_s = seconds
        for connection in self._open:
            connection.changed.set()

    def resume(self) -> None:
        """Undo `cut(refuse=True)` and `stall()`, and forward the buffered data."""
        self._refusing = self._stalled = False
        for connection in self._open:
            connection.is_stalled = False
            connection.changed.set()

    def limit(self, size_bytes: int | None) -> None:
        """Reset each connection once it has carried `size_bytes` to the client. Pass None to remove the limit."""
        self.limit_bytes = size_bytes

    async def aclose(self) -> None:
        """Close the proxy and all its connections. A proxy that was never started can be closed too."""
        if self._server is None:
            self._listener.close()
            return
        server = await self._server
        server.close()
        tasks = [connection.task for connection in self._open]
        self.cut(refuse=True)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        connection = _Connection(self, reader, writer, is_stalled=self._stalled)
        self._open.add(connection)
        connection.task.add_done_callback(lambda _: self._open.discard(connection))
        if self._refusing:
            connection.reset()


@dataclass(slots=True)
class _Direction:
    """The data that has arrived from one end of a connection and has not been forwarded yet."""

    chunks: deque[tuple[float, bytes]] = field(default_factory=deque)
    """Each chunk with its time of arrival. An empty chunk is the end of the stream."""
    buffered_bytes: int = 0
    is_held: bool = False
    """Whether forwarding has stopped for good."""


class _Connection:
    """One connection through the proxy. In each direction, one task receives the data and another forwards it."""

    def __init__(
        self, proxy: Proxy, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_stalled: bool
    ) -> None:
        self.to_server = _Direction()
        self.to_client = _Direction()
        self.is_stalled = is_stalled
        self.break_after_s: float | None = None
        self.changed = asyncio.Event()
        """Set whenever a waiting task may be able to continue."""
        self._proxy = proxy
        self._writers = [writer]
        self._loop = asyncio.get_running_loop()
        self.task = self._loop.create_task(self._run(reader, writer))

    def reset(self) -> None:
        """Reset both ends and discard buffered data. Does nothing if the connection is already closed."""
        self.task.cancel()
        for writer in self._writers:
            if not writer.is_closing():
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                writer.transport.abort()

    async def _run(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._receive(client_reader, self.to_server))
                await self._wait_until(lambda: not self._is_blocked(self.to_server))
                server_reader, server_writer = await asyncio.open_connection(*self._proxy.target)
                self._writers.append(server_writer)
                group.create_task(self._receive(server_reader, self.to_client))
                group.create_task(self._forward(self.to_server, server_writer))
                group.create_task(self._forward(self.to_client, client_writer))
        except* OSError:  # the target is down, or one end has reset the connection
            self.reset()
        finally:
            for writer in self._writers:
                writer.close()

    async def _receive(self, reader: asyncio.StreamReader, direction: _Direction) -> None:
        proxy, arrived_at = self._proxy, 0.0
        while data := await reader.read(_CHUNK_BYTES):
            arrived_at = max(arrived_at, self._loop.time()) + (len(data) / proxy.rate if proxy.rate else 0)
            if self._is_blocked(direction):
                proxy.held_bytes += len(data)
                if self.break_after_s is not None:
                    self._loop.call_later(self.break_after_s, self.reset)
            elif self._lag_s(direction):
                proxy.late_bytes += len(data)
            direction.chunks.append((arrived_at, data))
            direction.buffered_bytes += len(data)
            self.changed.set()
            await self._wait_until(lambda: direction.buffered_bytes <= MAX_BUFFERED_BYTES)
        direction.chunks.append((-inf, b""))
        self.changed.set()

    async def _forward(self, direction: _Direction, writer: asyncio.StreamWriter) -> None:
        proxy, carried_bytes = self._proxy, 0
        while data := await self._next_due(direction):
            carried_bytes += len(data)
            if direction is self.to_server:
                proxy.bytes_to_server += len(data)
            else:
                proxy.bytes_to_client += len(data)
                if proxy.limit_bytes is not None and carried_bytes >= proxy.limit_bytes:
                    proxy.cuts_by_limit += 1
                    raise ConnectionResetError
            writer.write(data)
            await writer.drain()
        writer.write_eof()

    async def _next_due(self, direction: _Direction) -> bytes:
        """Remove and return the direction's first chunk, once no fault holds it back."""
        while True:
            await self._wait_until(lambda: bool(direction.chunks) and not self._is_blocked(direction))
            due_at = direction.chunks[0][0] + self._lag_s(direction)
            if due_at <= self._loop.time():
                break
            self.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due_at):
                    await self.changed.wait()
        _, data = direction.chunks.popleft()
        direction.buffered_bytes -= len(data)
        self.changed.set()
        return data

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self.changed.clear()
            await self.changed.wait()

    def _is_blocked(self, direction: _Direction) -> bool:
        return self.is_stalled or direction.is_held

    def _lag_s(self, direction: _Direction) -> float:
        return self._proxy.lag_s if direction is self.to_client else 0.0
