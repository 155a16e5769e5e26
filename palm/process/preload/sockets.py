"""The sockets that the template has open. Its forks share them, so one could read an answer meant for a sibling."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

from palm.process.preload.telemetry import export_fds


def socket_hazards(own_fd: int) -> Iterator[str]:
    """Describe the sockets that rule out a fork, which are all but `own_fd`, datagram sockets and OpenTelemetry's."""
    inodes = _socket_inodes()
    exporting = export_fds()
    for fd in _unexpected(inodes, {own_fd, *exporting}):
        with _borrowed(fd) as found:
            if found.type != socket.SOCK_DGRAM:
                yield _describe(found)


def datagram_warnings(sender_fds: Collection[int]) -> Iterator[str]:
    """Describe the datagram sockets that may receive. Even one without a port may later wait for an answer."""
    for fd in _unexpected(_socket_inodes(), sender_fds):
        with _borrowed(fd) as found:
            if found.type == socket.SOCK_DGRAM and not _is_unreachable(found):
                yield f"{_describe(found)}, so the workers of --preload take each other's incoming datagrams, if any"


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
    """Whether this is a Unix socket without a name, and not half of a pair, like that of the `syslog` module."""
    if found.family != socket.AF_UNIX or found.getsockname():
        return False
    try:
        return bool(found.getpeername())
    except OSError:  # it is not connected
        return True


def _describe(found: socket.socket) -> str:
    for relation, get_address in ("connected", found.getpeername), ("bound", found.getsockname):
        with suppress(OSError):
            match get_address():
                case (host, port, *_) if port:
                    return f"a socket {relation} to {host} port {port}"
                case str(path) if path:
                    return f"a socket {relation} to {path}"
    return "a socket without an address" + ("" if found.type == socket.SOCK_DGRAM else " (an event loop has two)")
