"""Inspects and adjusts TCP connections that ZeroMQ owns, through their file descriptors.

ZeroMQ may already have closed a descriptor, and its number may have been reused. Each function therefore takes this
process's listening port, and ignores a descriptor that is not a connection to that port.
"""

from __future__ import annotations

import socket as sockets
import struct
import sys
from typing import Callable, Final, TypeVar

HAS_RECEIVED_COUNTER: Final = sys.platform == "linux"

_RECEIVED: Final = struct.Struct("@128xQ")
"""The position and format of the field `tcpi_bytes_received` in Linux's `struct tcp_info`."""
_SO_BUF_LOCK: Final = 72
"""The socket option SO_BUF_LOCK, which Python does not define. Linux versions before 5.15 lack this option, so they
cannot re-enable automatic buffer tuning.
"""

_T = TypeVar("_T")


def hang_up(descriptor: int, port: int) -> None:
    """Shut down the connection. ZeroMQ notices and closes the descriptor."""
    _with_connection(descriptor, port, lambda connection: connection.shutdown(sockets.SHUT_RDWR))


def received(descriptor: int, port: int) -> int:
    """Return the number of bytes received, or 0 if the connection is closed or the system is not Linux."""

    def read_counter(connection: sockets.socket) -> int:
        if sys.platform != "linux":
            return 0
        return int(_RECEIVED.unpack(connection.getsockopt(sockets.IPPROTO_TCP, sockets.TCP_INFO, _RECEIVED.size))[0])

    return _with_connection(descriptor, port, read_counter) or 0


def shrink_buffer(descriptor: int, port: int, size: int) -> int:
    """Shrink the receive buffer to `size` bytes, or to the system's minimum. Return the previous size."""

    def change(connection: sockets.socket) -> int:
        previous = connection.getsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF) // 2  # Linux reports twice the size
        connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, size)
        return previous

    return _with_connection(descriptor, port, change) or size


def restore_buffer(descriptor: int, port: int, size: int) -> None:
    """Undo `shrink_buffer`: restore the buffer to `size` bytes and re-enable automatic tuning."""

    def change(connection: sockets.socket) -> None:
        connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, size)
        connection.setsockopt(sockets.SOL_SOCKET, _SO_BUF_LOCK, 0)

    _with_connection(descriptor, port, change)


def _with_connection(descriptor: int, port: int, action: Callable[[sockets.socket], _T]) -> _T | None:
    """Call `action` with the connection and return its result, or None if the connection is already closed."""
    try:
        connection = sockets.socket(fileno=descriptor)
    except OSError:  # closed, or not a socket
        return None
    try:
        is_ours = connection.family in (sockets.AF_INET, sockets.AF_INET6) and connection.getsockname()[1] == port
        return action(connection) if is_ours else None
    except OSError:
        return None
    finally:
        connection.detach()
