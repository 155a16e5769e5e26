"""Asks the operating system about the real process's sockets, given only their descriptors."""

from __future__ import annotations

import _socket
import posix  # the sandbox patches `os`
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from palm.ports.transport import DIALED_PORTS

_TCP_COUNTERS = struct.Struct("136xI16xI")
"""The fields `tcpi_segs_out` and `tcpi_data_segs_out` of Linux's `struct tcp_info`."""


def peer_of(descriptor: int) -> str:
    """Return the address at the other end of a socket, or "" if it has no name or belongs to a real PALM client.

    Raises `OSError` if the socket is not connected.
    """
    with _probed(descriptor) as probe:
        peer = probe.getpeername()
        if probe.family in (_socket.AF_INET, _socket.AF_INET6):
            return "" if str(peer[1]) in DIALED_PORTS.values() else f"{peer[0]}:{peer[1]}"
        return peer if isinstance(peer, str) else ""


def local_port_of(descriptor: int) -> int | None:
    with _probed(descriptor) as probe:
        return probe.getsockname()[1] if probe.family in (_socket.AF_INET, _socket.AF_INET6) else None


def is_listening(descriptor: int) -> bool:
    with _probed(descriptor) as probe:
        return bool(probe.getsockopt(_socket.SOL_SOCKET, _socket.SO_ACCEPTCONN))


def count_sent_segments(descriptor: int) -> int | None:
    """Return how many TCP segments with data a socket has sent, or None if the system does not count them."""
    if sys.platform == "linux":
        with suppress(OSError, struct.error), _probed(descriptor) as probe:
            info = probe.getsockopt(_socket.IPPROTO_TCP, _socket.TCP_INFO, _TCP_COUNTERS.size)
            segments, with_data = _TCP_COUNTERS.unpack(info)
            return with_data if segments else None
    return None


@contextmanager
def _probed(descriptor: int) -> Iterator[_socket.socket]:
    is_blocking = posix.get_blocking(descriptor)
    probe = _socket.socket(fileno=descriptor)
    try:
        yield probe
    finally:
        probe.detach()
        posix.set_blocking(descriptor, is_blocking)
