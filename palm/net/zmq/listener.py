"""Monitors the connections of a listening ROUTER socket, and rejects new connections when file descriptors run low.

If accept() fails for lack of descriptors, ZeroMQ retries in a busy loop that occupies a core. Unbinding the socket
would stop the retries, but would also close the established connections. The listening port therefore stays open, and
when nearly all descriptors are in use, each new connection is closed immediately to free its descriptor. The rejected
peers reconnect automatically. One spare descriptor is reserved in case other code in the process uses up all the
others.
"""

from __future__ import annotations

import asyncio
import logging
import os
from typing import Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from palm.net.system.descriptors import DescriptorMonitor
from palm.net.zmq import tcp
from palm.net.zmq.receive_throttle import ReceiveThrottle
from palm.ports.transport import TransportCounters

_HANDSHAKE_FAILED: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)

LOG_INTERVAL_S: Final = 60.0
"""Minimum interval between log messages about rejected connections."""

POLL_INTERVAL_S: Final = 1.0
"""How often to check whether the process has free descriptors."""

IDLE_POLL_INTERVAL_S: Final = 10.0
"""The interval between checks of the number of free file descriptors. This interval is used while the listener has no
connections and the process is far from its descriptor limit.
"""


class Listener:
    """Tracks the connections that a listening socket has accepted. The caller binds `socket`, and must close it after
    closing this object.
    """

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        descriptors: DescriptorMonitor,
        counters: TransportCounters,
        throttle: ReceiveThrottle,
    ) -> None:
        self._socket = socket
        self._throttle = throttle
        self._descriptors = descriptors
        self._counters = counters
        self._loop = asyncio.get_running_loop()
        self._silent_until = 0.0
        self._has_failed = False
        """Whether the last event from ZeroMQ's socket monitor was a failed handshake. After a failed handshake, the
        monitor's next event reports that the same connection was closed.
        """
        self.connections: set[int] = set()
        """The descriptors of connections that are established or in the handshake."""
        # ACCEPT_FAILED is not monitored: it repeats endlessly, and ZeroMQ's I/O thread blocks until each event is read.
        self._monitor = socket.get_monitor_socket(zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | _HANDSHAKE_FAILED)
        self._monitor_fd = self._monitor.fileno()
        self._spare_fd = -1
        """A spare file descriptor, which is closed to free a descriptor when the process has run out. The value is -1
        while the spare is closed.
        """
        self._is_polling_slowly = False
        self._loop.add_reader(self._monitor_fd, self._read_monitor)
        self._poll_descriptors()
        self._read_monitor()

    def close(self) -> None:
        self._timer.cancel()
        self._release_spare()
        self._loop.remove_reader(self._monitor_fd)
        self._socket.disable_monitor()
        self._monitor.close(0)

    def _read_monitor(self) -> None:
        """Read all pending events from ZeroMQ's socket monitor. The monitor's file descriptor is edge-triggered, so an
        event that is left unread would not be signalled again.
        """
        while int(self._monitor.get(zmq.EVENTS)) & zmq.POLLIN:
            event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))
            if event["event"] == zmq.EVENT_DISCONNECTED:
                self.connections.discard(event["value"])
                self._throttle.on_disconnected(event["value"])
                self._counters.ended_connections += not self._has_failed
                self._has_failed = False
                continue
            if event["event"] & _HANDSHAKE_FAILED:
                self._counters.failed_handshakes += 1
                self._has_failed = True
                continue
            self.connections.add(event["value"])
            self._throttle.on_connected(event["value"])
            if self._is_polling_slowly:
                self._timer.cancel()
                self._schedule_poll(slowly=False)
            if not self._descriptors.record(event["value"]) or self._spare_fd < 0:
                self._counters.refused_connections += 1
                self._log_rejection()
                tcp.hang_up(event["value"], int(event["endpoint"].rpartition(b":")[2]))

    def _poll_descriptors(self) -> None:
        """Check periodically whether this process has run out of file descriptors. Polling is needed because ZeroMQ's
        socket monitor does not report descriptors that other code opens.
        """
        try:
            free = os.dup(self._monitor_fd)
        except OSError:
            self._release_spare()
            self._schedule_poll(slowly=False)
            return
        has_enough = self._descriptors.record(free)
        if has_enough and self._spare_fd < 0:
            self._spare_fd = free
        else:
            os.close(free)
        self._schedule_poll(slowly=has_enough and not self.connections)

    def _schedule_poll(self, *, slowly: bool) -> None:
        self._is_polling_slowly = slowly
        self._timer = self._loop.call_later(IDLE_POLL_INTERVAL_S if slowly else POLL_INTERVAL_S, self._poll_descriptors)

    def _release_spare(self) -> None:
        if self._spare_fd >= 0:
            os.close(self._spare_fd)
            self._spare_fd = -1

    def _log_rejection(self) -> None:
        if self._loop.time() >= self._silent_until:
            self._silent_until = self._loop.time() + LOG_INTERVAL_S
            logging.getLogger("palm").error(
                "out of file descriptors: rejecting new connections until some are free (raise `ulimit -n`)"
            )
