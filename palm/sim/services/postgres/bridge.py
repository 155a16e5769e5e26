"""Connects libpq, which uses its socket from C, to a simulated connection.

When libpq first waits for its new socket, it has sent nothing yet. `Bridges` then replaces the descriptor with one end
of a socket pair, and a `Bridge` carries bytes between the other end and the simulated connection.
"""

from __future__ import annotations

import _socket
import asyncio
import os
from collections.abc import Callable
from contextlib import closing, suppress
from select import POLLIN, POLLOUT

from palm.ports.journal import TCP_DEFAULTS
from palm.sim.kernel import NANOSECONDS
from palm.sim.services import sockets
from palm.sim.services.connection import Connection
from palm.sim.services.service import LOOPBACK, Service
from palm.sim.user_code.effects import current_process


class Bridge:
    """Carries the bytes of one libpq connection. `select` and `poll` in user code can wait for it."""

    def __init__(self, descriptor: int, service: Service) -> None:
        self.kernel = service.kernel
        self.on_readable: Callable[[], None] | None = None
        self._descriptor = descriptor
        user_timeout_ns = _user_timeout_ns(descriptor)
        libpq_end, self.peer = _socket.socketpair()
        libpq_end.setblocking(False)
        self.peer.setblocking(False)
        os.dup2(libpq_end.fileno(), descriptor, inheritable=False)
        libpq_end.close()
        self._simulated: Connection | None = None
        try:
            self._simulated = Connection(service, user_timeout_ns=user_timeout_ns)
            self._simulated.on_readable = self._on_data
        except ConnectionRefusedError:
            self.peer.close()

    @property
    def connection(self) -> Bridge:
        return self

    @property
    def is_readable(self) -> bool:
        self._forward_replies()
        return bool(poll_descriptor(self._descriptor, POLLIN, 0))

    def wait(self, events: int, timeout_s: float | None) -> int:
        """Send libpq's output, wait in simulated time for one of the `poll` events, and return those that occurred."""
        self._forward_requests(blocks=True)
        if not events & POLLOUT:
            sockets.wait_readable([self], timeout_s)
        if (delay_ns := self._report_replies()) and (process := current_process()) is not None:
            process.block(delay_ns)
        return events & (POLLOUT | POLLIN * self.is_readable)

    async def wait_async(self, events: int, timeout_s: float) -> int:
        """Do the same as `wait`, without blocking the simulated event loop."""
        self._forward_requests(blocks=False)
        if not events & POLLOUT and not self.is_readable:
            woken = asyncio.Event()
            self.on_readable = woken.set
            timer = asyncio.get_running_loop().call_later(timeout_s, woken.set)
            await woken.wait()
            timer.cancel()
        if delay_ns := self._report_replies():
            await asyncio.sleep(delay_ns / NANOSECONDS)
        return events & (POLLOUT | POLLIN * self.is_readable)

    def drop(self) -> None:
        """Close the simulated connection, because libpq has closed its socket."""
        self.peer.close()
        if self._simulated is not None:
            self._simulated.drop()

    def _forward_requests(self, *, blocks: bool) -> None:
        data = bytearray()
        with suppress(OSError):
            while chunk := self.peer.recv(1 << 16):
                data += chunk
        if data and self._simulated is not None:
            with suppress(ConnectionError):  # libpq sees the end of its socket
                self._simulated.send(bytes(data), blocks=blocks)

    def _forward_replies(self) -> None:
        if (simulated := self._simulated) is not None:
            with suppress(OSError):  # the socket is full or closed
                if simulated.received:
                    del simulated.received[: self.peer.send(simulated.received)]
                if simulated.is_at_end and not simulated.received:
                    self.peer.shutdown(_socket.SHUT_WR)

    def _report_replies(self) -> int:
        return 0 if self._simulated is None else self._simulated.report_replies()

    def _on_data(self) -> None:
        self._forward_replies()
        if self.on_readable is not None:
            self.on_readable()


class Bridges:
    """The bridges of one simulation, by the inode of libpq's socket. Descriptors are reused, so they are not a key."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._bridges: dict[int, Bridge] = {}
        self._hang_ups = sockets.real_poll()
        """Watches the peers of all bridges, so that `drop_closed` takes one system call."""

    def find(self, descriptor: int) -> Bridge | None:
        return self._bridges.get(os.fstat(descriptor).st_ino)

    def take_over(self, descriptor: int, service: Service) -> Bridge | None:
        """Return the bridge of a socket that libpq is connecting, or None if the socket leads to another server."""
        if (bridge := self.find(descriptor)) is not None or not self._leads_to_server(descriptor):
            return bridge
        bridge = Bridge(descriptor, service)
        self._bridges[os.fstat(descriptor).st_ino] = bridge
        if bridge.peer.fileno() >= 0:
            self._hang_ups.register(bridge.peer, 0)
        sockets.register(descriptor, bridge)
        return bridge

    def drop_closed(self) -> None:
        closed = dict(self._hang_ups.poll(0))
        for inode, bridge in list(self._bridges.items()) if closed else ():
            if bridge.peer.fileno() in closed:
                self._hang_ups.unregister(bridge.peer)
                del self._bridges[inode]
                bridge.drop()

    def close(self) -> None:
        for bridge in self._bridges.values():
            bridge.peer.close()

    def _leads_to_server(self, descriptor: int) -> bool:
        poll_descriptor(descriptor, POLLOUT, 1)  # the TCP handshake
        probe = _socket.socket(fileno=os.dup(descriptor))
        try:
            return bool(probe.getpeername() == (LOOPBACK, self._port))
        except OSError:
            return False
        finally:
            probe.close()


def poll_descriptor(descriptor: int, events: int, timeout_s: float | None) -> int:
    """Wait in real time for `poll` events on a real descriptor. A hang-up or an error is always reported."""
    poller = sockets.real_poll()
    poller.register(descriptor, events)
    found = poller.poll(None if timeout_s is None else timeout_s * 1000)
    return found[0][1] if found else 0


def _user_timeout_ns(descriptor: int) -> int:
    """Return the user's `tcp_user_timeout` from libpq's real socket, or 0. Only Linux has that option."""
    if not hasattr(_socket, "TCP_USER_TIMEOUT"):
        return 0
    with closing(_socket.socket(fileno=os.dup(descriptor))) as probe:
        timeout_ms = probe.getsockopt(_socket.IPPROTO_TCP, _socket.TCP_USER_TIMEOUT)
        # Scenarios rely on a journal that waits for the heal in both worlds. Its URL may override the keepalives.
        if timeout_ms == int(TCP_DEFAULTS["tcp_user_timeout"]) and _has_keepalive_settings(probe):
            return 0
    return timeout_ms * 1_000_000


def _has_keepalive_settings(probe: _socket.socket) -> bool:
    options = [getattr(_socket, name) for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT")]  # Linux's names
    with closing(_socket.socket()) as plain:
        return any(
            probe.getsockopt(_socket.IPPROTO_TCP, option) != plain.getsockopt(_socket.IPPROTO_TCP, option)
            for option in options
        )
