"""Who gets in at a ROUTER that listens, while the process runs out of descriptors.

ZeroMQ cannot accept a connection without one, and tries again without a pause: one core is busy with it for as long as
that lasts. To unbind ends the connections that are up, too. So the port stays open, and who comes when nearly all
descriptors are in use is hung up on at once, which makes room for the next one. Dialers try again by themselves.

Where the process itself uses up the rest, one that was kept back takes their place.
"""

from __future__ import annotations

import asyncio
import logging
import os
from typing import Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from palm.net.system.descriptors import Watcher
from palm.net.zmq import tcp
from palm.net.zmq.receive_throttle import ReceiveThrottle
from palm.ports.transport import TransportCounters

_HANDSHAKE_FAILED: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)

SILENT_S: Final = 60.0
"""From one error in the log to the next."""

LOOK_S: Final = 1.0
"""How often it is looked what the process has left."""


class Listener:
    """Watches who connects to `socket`, which its maker has bound and closes after this."""

    def __init__(
        self, socket: zmq.Socket[bytes], descriptors: Watcher, counters: TransportCounters, newcomers: ReceiveThrottle
    ) -> None:
        self._socket = socket
        self._newcomers = newcomers
        self._descriptors = descriptors
        self._counters = counters
        self._loop = asyncio.get_running_loop()
        self._silent_until = 0.0
        self._has_failed = False
        """The last event was a failed handshake: the end of that connection comes next."""
        self.connections: set[int] = set()
        """Descriptors of those that are up, or on the way to it."""
        # Not ACCEPT_FAILED: it comes without end, and ZeroMQ's I/O thread waits until each is read.
        self._monitor = socket.get_monitor_socket(zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | _HANDSHAKE_FAILED)
        self._monitor_fd = self._monitor.fileno()
        self._spare_fd = -1
        """Kept back; -1 where it is in use."""
        self._loop.add_reader(self._monitor_fd, self._hear)
        self._look()
        self._hear()

    def close(self) -> None:
        self._timer.cancel()
        self._give_spare()
        self._loop.remove_reader(self._monitor_fd)
        self._socket.disable_monitor()
        self._monitor.close(0)

    def _hear(self) -> None:
        """Read to the end each time: the monitor's descriptor is edge-triggered."""
        while int(self._monitor.get(zmq.EVENTS)) & zmq.POLLIN:
            event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))
            if event["event"] == zmq.EVENT_DISCONNECTED:
                self.connections.discard(event["value"])
                self._newcomers.left(event["value"])
                self._counters.ended_connections += not self._has_failed
                self._has_failed = False
                continue
            if event["event"] & _HANDSHAKE_FAILED:
                self._counters.failed_handshakes += 1
                self._has_failed = True
                continue
            self.connections.add(event["value"])
            self._newcomers.came(event["value"])
            if not self._descriptors.record(event["value"]) or self._spare_fd < 0:
                self._counters.refused_connections += 1
                self._say()
                tcp.hang_up(event["value"], int(event["endpoint"].rpartition(b":")[2]))

    def _look(self) -> None:
        """Whether the process has descriptors left: what it opens itself is not heard of here."""
        self._timer = self._loop.call_later(LOOK_S, self._look)
        try:
            free = os.dup(self._monitor_fd)
        except OSError:
            self._give_spare()
            return
        if self._descriptors.record(free) and self._spare_fd < 0:
            self._spare_fd = free
        else:
            os.close(free)

    def _give_spare(self) -> None:
        if self._spare_fd >= 0:
            os.close(self._spare_fd)
            self._spare_fd = -1

    def _say(self) -> None:
        if self._loop.time() >= self._silent_until:
            self._silent_until = self._loop.time() + SILENT_S
            logging.getLogger("palm").error(
                "no descriptor is left for who wants to connect: nobody new comes in until some are free "
                "(raise `ulimit -n`)"
            )
