"""Reads and changes the TCP connections that ZeroMQ owns, by their descriptors.

ZeroMQ may have closed a connection meanwhile, and its number may belong to another one. So only connections to `port`,
where this process listens, are changed.
"""

from __future__ import annotations

import socket as sockets
import struct
import sys
from typing import Callable, Final, TypeVar

TELLS_RECEIVED: Final = sys.platform == "linux"

_RECEIVED: Final = struct.Struct("@128xQ")
"""`tcpi_bytes_received` in `struct tcp_info`."""
_SO_BUF_LOCK: Final = 72
"""Python has no name for this option. Linux before 5.15 does not have it: there a buffer keeps the size that it was
given."""

_T = TypeVar("_T")


def hang_up(descriptor: int, port: int) -> None:
    """End the connection. ZeroMQ notices this and closes the descriptor."""
    _with(descriptor, port, lambda connection: connection.shutdown(sockets.SHUT_RDWR))


def received(descriptor: int, port: int) -> int:
    """Number of bytes that have come. 0 if the connection has ended, and on systems other than Linux."""

    def ask(connection: sockets.socket) -> int:
        if sys.platform != "linux":
            return 0
        return int(_RECEIVED.unpack(connection.getsockopt(sockets.IPPROTO_TCP, sockets.TCP_INFO, _RECEIVED.size))[0])

    return _with(descriptor, port, ask) or 0


def narrow(descriptor: int, port: int, size: int) -> int:
    """Make the receive buffer `size` bytes large, or as small as the system allows. Returns the former size."""

    def change(connection: sockets.socket) -> int:
        former = connection.getsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF) // 2  # Linux tells twice the size
        connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, size)
        return former

    return _with(descriptor, port, change) or size


def widen(descriptor: int, port: int, size: int) -> None:
    """Undo `narrow`: `size` bytes, and more if the system wants."""

    def change(connection: sockets.socket) -> None:
        connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, size)
        connection.setsockopt(sockets.SOL_SOCKET, _SO_BUF_LOCK, 0)

    _with(descriptor, port, change)


def _with(descriptor: int, port: int, do: Callable[[sockets.socket], _T]) -> _T | None:
    """The result of `do`, or None if the connection has ended meanwhile."""
    try:
        connection = sockets.socket(fileno=descriptor)
    except OSError:  # closed, or no socket
        return None
    try:
        is_ours = connection.family in (sockets.AF_INET, sockets.AF_INET6) and connection.getsockname()[1] == port
        return do(connection) if is_ours else None
    except OSError:
        return None
    finally:
        connection.detach()
