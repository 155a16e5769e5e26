"""The sockets that the template has open. Its forks share them, so one could read an answer meant for a sibling."""

from __future__ import annotations

import ctypes
import os
import socket
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from palm.process.preload.telemetry import export_fds

_UNSPECIFIED_ADDRESS = bytes(16)

_SENDER_OPTIONS = {
    socket.SOL_SOCKET: "SO_BROADCAST SO_RCVBUF SO_SNDBUF SO_RCVTIMEO SO_SNDTIMEO",
    socket.IPPROTO_IP: "IP_TOS IP_TTL IP_MULTICAST_IF IP_MULTICAST_LOOP IP_MULTICAST_TTL",
    socket.IPPROTO_IPV6: "IPV6_V6ONLY IPV6_TCLASS IPV6_UNICAST_HOPS IPV6_MULTICAST_IF IPV6_MULTICAST_HOPS",
}
"""The options that a renewed socket keeps, by level. Some of them exist only on Linux."""
_MAX_OPTION_BYTES = 16


def socket_hazards(own_fds: Collection[int]) -> Iterator[str]:
    """Describe the sockets that rule out a fork, which are all but `own_fds`, OpenTelemetry's and datagram clients."""
    inodes = _socket_inodes()
    exporting = export_fds()
    for fd in _unexpected(inodes, {*own_fds, *exporting}):
        with _borrowed(fd) as found:
            description = _describe(found)  # first, because the test changes a client's port
            if not _is_unreachable(found) and not _is_udp_client(found):
                yield description


def renew_udp_clients() -> None:
    """Replace each UDP socket that the program has not bound, so that no earlier fork receives its answers."""
    for fd in _unexpected(_socket_inodes(), ()):
        with suppress(OSError), _borrowed(fd) as found:  # an exporter may just have closed its connection
            if _is_udp_client(found):
                _renew(fd, found)


def _is_udp_client(found: socket.socket) -> bool:
    """Whether Linux has chosen the socket's address and port, if it has any. It forgets these on a disconnect."""
    if found.type != socket.SOCK_DGRAM or found.family not in (socket.AF_INET, socket.AF_INET6):
        return False
    if sys.platform == "linux" and found.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, _MAX_OPTION_BYTES):
        return False
    peer = _peer_of(found)
    ctypes.CDLL(None).connect(found.fileno(), _UNSPECIFIED_ADDRESS, len(_UNSPECIFIED_ADDRESS))
    is_unbound = found.getsockname()[:2] in (("0.0.0.0", 0), ("::", 0))
    if peer is not None:
        found.connect(peer)
    return is_unbound


def _renew(fd: int, old: socket.socket) -> None:
    with socket.socket(old.family, old.type, old.proto) as new:
        _copy_options(old, new)
        if (peer := _peer_of(old)) is not None:
            new.connect(peer)
        os.set_blocking(new.fileno(), os.get_blocking(fd))
        os.dup2(new.fileno(), fd, inheritable=os.get_inheritable(fd))


def _peer_of(found: socket.socket) -> Any:
    try:
        return found.getpeername()
    except OSError:  # it is not connected
        return None


def _copy_options(old: socket.socket, new: socket.socket) -> None:
    for level, names in _SENDER_OPTIONS.items():
        for option in (getattr(socket, name) for name in names.split()):
            with suppress(OSError):  # it belongs to the other family
                value = old.getsockopt(level, option, _MAX_OPTION_BYTES)
                if value != new.getsockopt(level, option, _MAX_OPTION_BYTES):
                    new.setsockopt(level, option, value)


def _socket_inodes() -> dict[int, int]:
    inodes = {}
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the descriptor of the listing itself
            if stat.S_ISSOCK((status := os.fstat(fd)).st_mode):
                inodes[fd] = status.st_ino
    return inodes


def _unexpected(inodes: dict[int, int], expected_fds: Collection[int]) -> list[int]:
    # Under systemd, stdout is a socket, and a logging library may have duplicated it.
    expected = {inodes.get(fd) for fd in (0, 1, 2, *expected_fds)}
    current = _socket_inodes()  # an exporter may have closed its connection since the first listing
    return [fd for fd, inode in inodes.items() if inode not in expected and current.get(fd) == inode]


@contextmanager
def _borrowed(fd: int) -> Iterator[socket.socket]:
    was_blocking = os.get_blocking(fd)
    with socket.socket(fileno=os.dup(fd)) as copy:
        os.set_blocking(fd, was_blocking)  # `socket.setdefaulttimeout` makes a new object change it
        yield copy


def _is_unreachable(found: socket.socket) -> bool:
    """Whether this is a Unix datagram socket without a name, and not half of a pair, like that of `syslog`."""
    if (found.family, found.type) != (socket.AF_UNIX, socket.SOCK_DGRAM) or found.getsockname():
        return False
    return bool(_peer_of(found) != "")


def _describe(found: socket.socket) -> str:
    for relation, get_address in ("connected", found.getpeername), ("bound", found.getsockname):
        with suppress(OSError):
            match get_address():
                case (host, port, *_) if port:
                    return f"a socket {relation} to {host} port {port}"
                case str(path) if path:
                    return f"a socket {relation} to {path}"
    return "a socket without an address" + ("" if found.type == socket.SOCK_DGRAM else " (an event loop has two)")
