"""An outgoing connection (link) to one peer: a DEALER socket that reconnects automatically, and a queue of frames
waiting to be sent.

When ZeroMQ cannot accept frames, the link queues them in order, each for at most the connect timeout. The link uses
ZeroMQ's socket monitor to distinguish an unreachable peer from a peer that is not reading. Queued frames are never
dropped silently; they are returned to the transport as undeliverable.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from contextlib import suppress
from itertools import count
from socket import AF_INET6, SOCK_STREAM
from typing import Callable, Final, Literal

import zmq
from zmq.utils.monitor import parse_monitor_message

from palm.core.backoff import Backoff
from palm.core.peers.address import without_key
from palm.net.zmq.channel import ZmqChannel
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.options import Context, TransportSettings, set_common, set_dialing
from palm.net.zmq.port_probe import is_refused
from palm.net.zmq.reader import FrameReader
from palm.net.zmq.send_backlog import SendBacklog
from palm.ports.transport import DIALED_PORTS, Address, Frame, Peer, Sink, TransportCounters
from palm.wire.fragments import Fragmenter

LOOKUP_BACKOFF: Final = Backoff(first_ns=100_000_000, max_ns=5_000_000_000)
"""The pause before a host name is looked up again. It matches ZeroMQ's pause between connection attempts."""
_HOST_NAME: Final = re.compile(r"tcp://(?![\d.]+:)([^\[:]+):\d+")

EXPIRY_BATCH_S: Final = 0.02
"""Queued frames whose timeouts fall within this many seconds of each other are reported as undeliverable together. A
frame's timeout may therefore be reported up to this many seconds late, but is never reported early.
"""

_monitors = count()
"""A counter that gives each ZeroMQ socket monitor in this process a unique name. Names cannot be reused, because ZeroMQ
keeps a closed monitor's name reserved for a while.
"""

_BROKEN: Final = zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED

OnUndeliverable = Callable[[Peer, list[Frame], Literal["unreachable", "full"]], None]


class ZmqLink:
    """An outgoing connection to one peer, which starts connecting as soon as it is created.

    The `on_undeliverable` callback receives frames that could not be sent. `on_empty` is called when the send queue
    becomes empty. `on_gone` is called when the peer's host refuses connections; it receives the peer and a flag that
    says whether the connection had been established before.
    """

    def __init__(
        self,
        *,
        context: Context,
        keys: KeyPair,
        routing_id: Peer,
        peer: Peer,
        address: Address,
        settings: TransportSettings,
        counters: TransportCounters,
        sink: Sink,
        on_undeliverable: OnUndeliverable,
        on_empty: Callable[[], None],
        on_gone: Callable[[Peer, bool], None],
    ) -> None:
        self.peer = peer
        self.address = address
        self.queue: deque[tuple[float, Frame]] = deque()
        """The queued frames, oldest first. Each frame is stored with its deadline on the event loop's clock."""
        self._queued_bytes = 0
        self._backlog = SendBacklog(settings.high_water_bytes)
        self._fragmenter = Fragmenter()
        self._settings = settings
        self._counters = counters
        self._on_undeliverable = on_undeliverable
        self._on_empty = on_empty
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self.is_up = False
        """Whether the handshake has completed and the connection has not been lost since."""
        self._on_gone = on_gone
        self._was_up = False
        self._is_gone = False
        """Whether `on_gone` has been called since the connection was last established."""
        self._probe_task: asyncio.Task[None] | None = None
        self.on_up: Callable[[], None] = lambda: None
        """Called when a connection is established."""
        endpoint, key = without_key(address)
        socket = context.socket(zmq.DEALER)
        set_common(socket, settings, is_encrypted=bool(key))
        set_dialing(socket)
        if key:
            keys.guard_dialer(socket, key)  # the key also identifies us
        else:
            socket.set(zmq.ROUTING_ID, routing_id.encode("ascii"))
        try:
            self._monitor = socket.get_monitor_socket(
                zmq.EVENT_HANDSHAKE_SUCCEEDED | _BROKEN, f"inproc://monitor-{next(_monitors)}"
            )
        except zmq.ZMQError:
            socket.close(0)  # otherwise the context, and so the process, could never terminate
            raise
        self.descriptor = self._monitor.fileno()
        """The link's most recently opened file descriptor."""
        self._loop.add_reader(self.descriptor, self._read_monitor)
        reader = FrameReader(socket, counters, settings.max_frame_bytes, dialed=peer, read_bytes=settings.read_bytes)
        self._channel = ZmqChannel(socket, reader, settings.drain, sink)
        self._is_ipv6 = endpoint.startswith("tcp://[")
        socket.set(zmq.IPV6, self._is_ipv6)
        name = _HOST_NAME.fullmatch(endpoint)
        self._lookup = name and self._loop.create_task(self._use_ipv6_if_needed(endpoint, name[1]))
        if endpoint.startswith("tcp://"):
            DIALED_PORTS[id(self)] = endpoint.rpartition(":")[2]
            with suppress(zmq.ZMQError):  # invalid address: treat it as unreachable, and let frames time out
                socket.connect(endpoint)
        self._read_monitor()

    def try_send_small(self, peer: Peer, envelope: bytes, size: int) -> bool:
        """Try to send a small frame that consists of one ZeroMQ message part, and return whether it was sent. The frame
        is not sent if it would have to wait in a queue. The frame is also not sent if it needs a send confirmation from
        ZeroMQ, which PALM requests for some frames to estimate the size of ZeroMQ's send queue. If this method returns
        False, the caller must use `send` instead.
        """
        return not self.queue and self._backlog.try_add_small(size) and self._channel.try_send_small(b"", envelope)

    def send(self, frame: Frame, frame_bytes: int) -> None:
        """Send a frame, or queue it if the socket is not ready. A frame that can be neither sent nor queued is passed
        to the `on_undeliverable` callback.
        """
        if not self._backlog.has_room(frame_bytes, self._queued_bytes):
            self._on_undeliverable(self.peer, [frame], "full")
        elif not self.queue and self._channel.try_send(frame, self._backlog, self._fragmenter):
            self._counters.frames_sent += 1
            self._counters.bytes_sent += frame_bytes
        elif self._is_gone and not self._settings.hold_when_refused:
            self._on_undeliverable(self.peer, [frame], "unreachable")
        elif len(self.queue) < self._settings.hold_frames:
            self.enqueue(deque([(self._loop.time() + self._settings.connect_timeout_s, frame)]))
        else:
            self._on_undeliverable(self.peer, [frame], "full")

    def enqueue(self, frames: deque[tuple[float, Frame]]) -> None:
        """Append frames, each with its own deadline, to the send queue. If this connection replaces an older one, the
        frames may come from the older connection's queue.
        """
        self.queue.extend(frames)
        self._queued_bytes += sum(_size(frame) for _, frame in frames)
        if self.queue and self._timer is None:
            self._start_timer()
            self._channel.on_writable = self._flush
            self._channel.check_events_later()

    def take_queue(self) -> deque[tuple[float, Frame]]:
        """Remove and return the queued frames, so that a replacement connection can send them. The `on_gone` callback
        is not called after this.
        """
        self._on_gone = lambda peer, was_up: None
        queued, self.queue = self.queue, deque()
        if queued:
            self._on_queue_empty()
        return queued

    def close(self, linger_ms: int = 0) -> deque[tuple[float, Frame]]:
        """Close the connection and return the frames that are still queued. ZeroMQ gets `linger_ms` milliseconds to
        send the frames that it has already accepted.
        """
        if self._timer is not None:
            self._timer.cancel()
        for task in filter(None, (self._probe_task, self._lookup)):
            task.cancel()
        self._loop.remove_reader(self.descriptor)
        if not self._channel.closed:
            self._channel.socket.disable_monitor()
            self._monitor.close(0)
        self._channel.close(linger_ms)
        DIALED_PORTS.pop(id(self), None)
        queued, self.queue = self.queue, deque()
        return queued

    def _flush(self) -> None:
        while self.queue:
            frame = self.queue[0][1]
            if not self._channel.try_send(frame, self._backlog, self._fragmenter):
                return
            self.queue.popleft()
            self._queued_bytes -= _size(frame)
            self._counters.frames_sent += 1
            self._counters.bytes_sent += _size(frame)
        self._on_queue_empty()

    def _on_queue_empty(self) -> None:
        self._queued_bytes = 0
        self._channel.on_writable = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._on_empty()

    def _start_timer(self) -> None:
        self._timer = self._loop.call_at(self.queue[0][0] + EXPIRY_BATCH_S, self._expire)

    def _expire(self) -> None:
        now = self._loop.time()
        expired: list[Frame] = []
        while self.queue and self.queue[0][0] <= now:
            expired.append(self.queue.popleft()[1])
        if expired:
            self._queued_bytes -= sum(map(_size, expired))
            self._on_undeliverable(self.peer, expired, "full" if self.is_up else "unreachable")
        self._timer = None
        if self.queue:
            self._start_timer()
        else:
            self._on_queue_empty()

    def _read_monitor(self) -> None:
        """Read all pending events from ZeroMQ's socket monitor. The monitor's file descriptor is edge-triggered, so an
        event that is left unread would not be signalled again.
        """
        while int(self._monitor.get(zmq.EVENTS)) & zmq.POLLIN:
            event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))["event"]
            self.is_up = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
            if self.is_up:
                self._was_up, self._is_gone = True, False
                self.on_up()
            elif self._probe_task is None and not self._is_gone:
                self._probe_task = self._loop.create_task(self._probe_port())

    async def _use_ipv6_if_needed(self, endpoint: str, name: str) -> None:
        """Connect over IPv6 if the name has no IPv4 address.

        ZeroMQ tries only one address of a name. With its IPv6 option that is an IPv6 address if there is one, on which
        a server does not listen by default.
        """
        for failures in count(1):
            with suppress(OSError, ValueError):  # the name of a new pod may not resolve yet
                addresses = await self._loop.getaddrinfo(name, None, type=SOCK_STREAM)
                break
            await asyncio.sleep(LOOKUP_BACKOFF.delay_ns(failures) / 1e9)
        if not self._channel.closed and all(family == AF_INET6 for family, *_ in addresses):
            socket, self._is_ipv6 = self._channel.socket, True
            with suppress(zmq.ZMQError):
                socket.disconnect(endpoint)
                socket.set(zmq.IPV6, 1)
                socket.connect(endpoint)
            self._channel.check_events_later()

    async def _probe_port(self) -> None:
        is_gone = await is_refused(without_key(self.address)[0], self._is_ipv6)
        self._probe_task = None
        if is_gone and not self.is_up:
            self._is_gone = True
            if self.queue and not self._settings.hold_when_refused:
                queued, self.queue = self.queue, deque()
                self._on_undeliverable(self.peer, [frame for _, frame in queued], "unreachable")
                self._on_queue_empty()
            was_up, self._was_up = self._was_up, False
            self._on_gone(self.peer, was_up)


def _size(frame: Frame) -> int:
    return sum(map(len, frame))
