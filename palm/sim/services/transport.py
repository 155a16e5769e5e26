"""The asyncio transport for a connection to a simulated service."""

from __future__ import annotations

import asyncio
import errno
import ssl
from typing import Any

from palm.sim.kernel import NANOSECONDS
from palm.sim.services.connection import os_error
from palm.sim.services.sockets import SimSocket


def open_transport(
    loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol, sock: SimSocket
) -> tuple[asyncio.Transport, asyncio.Protocol]:
    """Attach a protocol to a connected socket, as `loop.create_connection` does."""
    transport = _Transport(loop, protocol, sock)
    protocol.connection_made(transport)
    return transport, protocol


def upgrade_to_tls(transport: Any, protocol: asyncio.BaseProtocol, context: ssl.SSLContext) -> asyncio.Transport:
    """Do as `loop.start_tls` does, except that the connection stays unencrypted."""
    if not isinstance(transport, _Transport):
        raise TypeError(f"transport {transport!r} is not supported by start_tls()")
    transport.set_protocol(protocol)
    transport.extra["sslcontext"] = context
    return transport


class _Transport(asyncio.Transport):
    def __init__(self, loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol, sock: SimSocket) -> None:
        self.extra: dict[str, Any] = {"socket": sock, "peername": sock.getpeername(), "sockname": sock.getsockname()}
        super().__init__(self.extra)
        self._loop = loop
        self._protocol: Any = protocol
        self._socket = sock
        self._connection = sock.connection
        self._connection.on_readable = self._read_soon
        self._is_closing = self._is_paused = self._is_delayed = self._has_ended = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing or self._connection.is_reset:
            return  # the protocol learns of it by `connection_lost`
        self._connection.send(bytes(data), blocks=False)

    def write_eof(self) -> None:
        """Do nothing. The simulated services do not need an end-of-file signal, because they find the end of a request
        by parsing the request.
        """

    def can_write_eof(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        return 0

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return 0, 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because writes are never buffered."""

    def is_reading(self) -> bool:
        return not (self._is_paused or self._is_closing)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        if self._connection.is_readable:
            self._read_soon()

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._lose(None)

    abort = close

    def _lose(self, error: Exception | None) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._socket.close()
            self._loop.call_soon(self._protocol.connection_lost, error)

    def _read_soon(self) -> None:
        self._loop.call_soon(self._read)

    def _end_delay(self) -> None:
        self._is_delayed = False
        self._read()

    def _read(self) -> None:
        connection = self._connection
        if not self.is_reading() or self._is_delayed:
            return
        if delay_ns := connection.report_replies():
            self._is_delayed = True
            self._loop.call_later(delay_ns / NANOSECONDS, self._end_delay)
        elif connection.received:
            data = bytes(connection.received)
            connection.received.clear()
            self._protocol.data_received(data)
            if connection.is_at_end:
                self._read_soon()
        elif connection.is_reset:
            self._lose(os_error(errno.ECONNRESET))
        elif connection.is_at_end and not self._has_ended:
            self._has_ended = True
            if not self._protocol.eof_received():
                self.close()
