"""The proxy in front of a real service, which can partition its clients from the service as a network would.

Nothing is refused or lost. Data and the end of a connection wait in the proxy. New connections wait in the client's
kernel, which repeats its SYN: the proxy fills its accept queue, and Linux drops a SYN that finds the queue full.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from palm.testbed.proxy import BACKLOG, Connection, Direction, Proxy, send_reset

_SO_MEMINFO = 55
_MEMINFO = struct.Struct("9I")
"""The counters of a Linux socket. The last is the number of packets that it has dropped."""


@dataclass(slots=True)
class Gate:
    """The number of cuts in force on one direction, and of the chunks of data that cuts have held there so far."""

    cuts: int = 0
    held: int = 0


class CuttableProxy(Proxy):
    """A proxy that obeys two gates. Call `apply_cuts` after changing their `cuts`."""

    def __init__(self, target: str, own_port: int, requests: Gate, replies: Gate) -> None:
        super().__init__(target, own_port)
        self.requests = requests
        self.replies = replies
        self._listener.setblocking(False)
        self._plug: socket.socket | None = None
        """The connection that fills the accept queue while requests are cut."""
        self._opening: set[asyncio.Task[None]] = set()
        self._dropped_syns = 0
        self._half_open: list[asyncio.StreamWriter] = []
        """The clients whose reset waits for the cut of the replies to end."""

    @property
    def is_listening(self) -> bool:
        return self._listener.fileno() >= 0

    def start(self) -> CuttableProxy:
        asyncio.get_running_loop().add_reader(self._listener, self._accept_queued)
        self.apply_cuts()
        return self

    def apply_cuts(self) -> None:
        if not self.is_listening:
            return
        if not self.replies.cuts:
            self._send_held_resets()
        if self.requests.cuts and self._plug is None:
            self._stop_accepting()
        elif not self.requests.cuts and self._plug is not None:
            self._resume_accepting(self._plug)
        for connection in self._open:
            connection.changed.set()

    def count_dropped_syns(self) -> int:
        """Return how often an attempt to connect has been made to wait."""
        with suppress(OSError):  # the proxy is closed
            counters = self._listener.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
            self._dropped_syns = _MEMINFO.unpack(counters)[-1]
        return self._dropped_syns

    def reset_client(self, client: asyncio.StreamWriter) -> None:
        """Reset the client's side of a connection as soon as the replies are not cut."""
        if self.replies.cuts and self.is_listening and not client.is_closing():
            self.replies.held += 1
            self._half_open.append(client)
        else:
            send_reset(client)

    def close_port(self) -> None:
        if self.is_listening:
            self.count_dropped_syns()
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
        if self._plug is not None:
            self._plug.close()

    async def aclose(self) -> None:
        self.close_port()
        self._send_held_resets()
        tasks = [*self._opening, *(connection.task for connection in self._open)]
        self.cut()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _send_held_resets(self) -> None:
        while self._half_open:
            send_reset(self._half_open.pop())

    def _stop_accepting(self) -> None:
        self._accept_queued()
        asyncio.get_running_loop().remove_reader(self._listener)
        self._listener.listen(0)  # which leaves room for one connection
        self._plug = socket.socket()
        self._plug.setblocking(False)
        self._plug.connect_ex(self._listener.getsockname())

    def _resume_accepting(self, plug: socket.socket) -> None:
        self._listener.listen(BACKLOG)
        self._accept_queued()
        plug.close()
        self._plug = None
        asyncio.get_running_loop().add_reader(self._listener, self._accept_queued)

    def _accept_queued(self) -> None:
        with suppress(OSError):  # the queue is empty
            for _ in range(BACKLOG):
                client, address = self._listener.accept()
                if self._plug is not None and address == self._plug.getsockname():
                    client.close()
                    continue
                task = asyncio.create_task(self._open_streams(client))
                self._opening.add(task)
                task.add_done_callback(self._opening.discard)

    async def _open_streams(self, client: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=client)
        self._add(_CuttableConnection(self, reader, writer))


class _CuttableConnection(Connection):
    _proxy: CuttableProxy

    def reset(self) -> None:
        """Reset the service's side now, and leave the client's side to the proxy."""
        if self._writers:
            self._proxy.reset_client(self._writers.pop(0))
        super().reset()
        self._writers.clear()

    async def _receive(self, reader: asyncio.StreamReader, direction: Direction) -> None:
        async with self._holding_reset(direction):
            await super()._receive(reader, direction)
        self._count_if_held(direction)

    async def _forward(self, direction: Direction, writer: asyncio.StreamWriter) -> None:
        opposite = self.to_client if direction is self.to_server else self.to_server
        async with self._holding_reset(opposite):
            await super()._forward(direction, writer)

    @asynccontextmanager
    async def _holding_reset(self, direction: Direction) -> AsyncIterator[None]:
        """During a cut, keep the sender's failure from the receiver. PostgreSQL would free the session's locks."""
        try:
            yield
        except OSError:
            self._count_if_held(direction)
            await self._wait_until(lambda: not self._is_blocked(direction))
            raise

    def _buffer(self, direction: Direction, data: bytes, arrived_at: float) -> None:
        self._count_if_held(direction)
        super()._buffer(direction, data, arrived_at)

    def _count_if_held(self, direction: Direction) -> None:
        if self._is_blocked(direction):
            self._gate_of(direction).held += 1

    def _is_blocked(self, direction: Direction) -> bool:
        return self._gate_of(direction).cuts > 0

    def _gate_of(self, direction: Direction) -> Gate:
        return self._proxy.requests if direction is self.to_server else self._proxy.replies
