"""A loopback TCP proxy that injects faults: it can reset connections, and withhold or delay their data.

When a scenario has connection faults, a proxy is placed between each process and its peers, etcd or a service. The
proxy sees only bytes, so faults that affect single messages are injected by `palm.testbed.shim` instead.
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

    def __init__(self, target: str, own_port: int = 0) -> None:
        host, _, port = target.rpartition(":")
        self.target = host, int(port)
        # An earlier proxy on a given port may still be closing.
        self._listener = socket.create_server(("127.0.0.1", own_port), backlog=BACKLOG, reuse_port=own_port != 0)
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._open: set[Connection] = set()
        self.lag_s = 0.0
        self.late_bytes = 0
        """The number of bytes that were delayed by `lag`."""
        self.answer_delay_s = 0.0
        """The delay of data to the client. Unlike with `lag`, data keeps the delay that applied when it arrived."""
        self.delayed_answers = 0
        self.is_resetting = False
        """Whether each new connection is reset at once."""
        self.accepted = 0

    def start(self) -> Proxy:
        self._server = asyncio.create_task(asyncio.start_server(self._serve, sock=self._listener))
        return self

    def cut(self) -> int:
        """Reset all connections and return how many there were."""
        broken, self._open = self._open, set()
        for connection in broken:
            connection.reset()
        return len(broken)

    def hold_answers(self, *, break_after_s: float) -> None:
        """Stop forwarding data to the client on the current connections. Data from the client still reaches the server.

        Each connection is reset `break_after_s` seconds after its first response is withheld.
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

    async def aclose(self) -> None:
        """Close a started proxy and all its connections."""
        server = await self._server
        server.close()
        tasks = [connection.task for connection in self._open]
        self.cut()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._add(Connection(self, reader, writer))

    def _add(self, connection: Connection) -> None:
        self.accepted += 1
        self._open.add(connection)
        connection.task.add_done_callback(lambda _: self._open.discard(connection))
        is_closed = self._listener.fileno() < 0  # it was accepted just before `aclose`
        if is_closed or self.is_resetting:
            connection.reset()


@dataclass(slots=True)
class Direction:
    """The data that has arrived from one end of a connection and has not been forwarded yet."""

    chunks: deque[tuple[float, bytes]] = field(default_factory=deque)
    """Each chunk with its time of arrival. An empty chunk is the end of the stream."""
    buffered_bytes: int = 0
    is_held: bool = False
    """Whether forwarding has stopped for good."""


class Connection:
    """One connection through the proxy. In each direction, one task receives the data and another forwards it."""

    def __init__(self, proxy: Proxy, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.to_server = Direction()
        self.to_client = Direction()
        self.break_after_s = inf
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
            send_reset(writer)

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

    async def _receive(self, reader: asyncio.StreamReader, direction: Direction) -> None:
        while data := await reader.read(_CHUNK_BYTES):
            self._buffer(direction, data, self._loop.time())
            await self._wait_until(lambda: direction.buffered_bytes <= MAX_BUFFERED_BYTES)
        direction.chunks.append((-inf, b""))
        self.changed.set()

    def _buffer(self, direction: Direction, data: bytes, arrived_at: float) -> None:
        if direction.is_held:
            self._loop.call_later(self.break_after_s, self.reset)
        elif self._lag_s(direction):
            self._proxy.late_bytes += len(data)
        if direction is self.to_client and self._proxy.answer_delay_s:
            arrived_at += self._proxy.answer_delay_s
            if not direction.chunks:  # otherwise it continues an answer that is still waiting
                self._proxy.delayed_answers += 1
        direction.chunks.append((arrived_at, data))
        direction.buffered_bytes += len(data)
        self.changed.set()

    async def _forward(self, direction: Direction, writer: asyncio.StreamWriter) -> None:
        while data := await self._next_due(direction):
            writer.write(data)
            await writer.drain()
        writer.write_eof()

    async def _next_due(self, direction: Direction) -> bytes:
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

    def _is_blocked(self, direction: Direction) -> bool:
        return direction.is_held

    def _lag_s(self, direction: Direction) -> float:
        return self._proxy.lag_s if direction is self.to_client else 0.0


def send_reset(writer: asyncio.StreamWriter) -> None:
    """End a connection with a TCP reset, unless it is already closed."""
    if not writer.is_closing():
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
