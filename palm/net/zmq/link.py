"""One dialed peer: a DEALER socket that reconnects by itself, and the frames that wait until it is up.

A link holds frames in order while ZeroMQ takes none, each for at most the connect timeout; the socket's monitor tells
whether nobody is there or the peer does not read. It never loses what it holds: the owner gets it back.
"""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import count
from typing import Callable, Final, Literal

import zmq
from zmq.utils.monitor import parse_monitor_message

from palm.core.peers.address import without_key
from palm.net.zmq.channel import ZmqChannel
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.options import Context, TransportSettings, set_common, set_dialing, set_guarded
from palm.net.zmq.port_probe import nobody_listens
from palm.net.zmq.reader import FrameReader
from palm.net.zmq.unsent import Unsent
from palm.ports.transport import Address, Frame, Peer, Sink, TransportCounters
from palm.wire.fragments import Fragmenter, joins

GIVE_BACK_TOGETHER_S: Final = 0.02
"""Frames whose time ends within this period are given back together. So they come late by up to this much, and never
early."""

_monitors = count()
"""Each monitor needs a new name in the process, as ZeroMQ keeps the name of a closed one for a while."""

_BROKEN: Final = zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED

GiveBack = Callable[[Peer, list[Frame], Literal["unreachable", "full"]], None]


class ZmqLink:
    """Dials `address` at once. `give_back` gets frames that could not be sent. `on_empty` is called when no frame waits
    any more. `on_gone` is called when nobody listens there, with whether the link was up until then."""

    def __init__(
        self,
        *,
        context: Context,
        keys: KeyPair,
        me: Peer,
        peer: Peer,
        address: Address,
        settings: TransportSettings,
        counters: TransportCounters,
        sink: Sink,
        give_back: GiveBack,
        on_empty: Callable[[], None],
        on_gone: Callable[[Peer, bool], None],
    ) -> None:
        self.peer = peer
        self.address = address
        self.held: deque[tuple[float, Frame]] = deque()
        """Frames that wait, the oldest first, each with the loop time at which it is given back."""
        self._held_bytes = 0
        self._unsent = Unsent(settings.high_water_bytes)
        self._fragmenter = Fragmenter() if joins(peer) else None
        self._settings = settings
        self._counters = counters
        self._give_back = give_back
        self._on_empty = on_empty
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._up = False
        self._on_gone = on_gone
        self._was_up = False
        self._is_gone = False
        """`on_gone` was called, and there was no link since."""
        self._knocking: asyncio.Task[None] | None = None
        self.on_up: Callable[[], None] = lambda: None
        """Called when a connection has been made."""
        socket = context.socket(zmq.DEALER)
        set_common(socket, settings)
        set_dialing(socket)
        endpoint, key = without_key(address)
        if key:
            set_guarded(socket, settings)
            keys.guard_dialer(socket, key)  # which says who we are, too
        else:
            socket.set(zmq.ROUTING_ID, me.encode("ascii"))
        try:
            self._monitor = socket.get_monitor_socket(
                zmq.EVENT_HANDSHAKE_SUCCEEDED | _BROKEN, f"inproc://monitor-{next(_monitors)}"
            )
        except zmq.ZMQError:
            socket.close(0)  # else the context, and with it the process, never ends
            raise
        self._monitor_fd = self._monitor.fileno()
        self._loop.add_reader(self._monitor_fd, self._hear)
        self._channel = ZmqChannel(
            socket, FrameReader(socket, counters, settings.max_frame_bytes, dialed=peer), settings.drain, sink
        )
        if endpoint.startswith("tcp://["):
            socket.set(zmq.IPV6, 1)
        if endpoint.startswith("tcp://"):
            try:
                socket.connect(endpoint)
            except zmq.ZMQError:  # no address at all: nobody is there, and frames learn that in their time
                pass
        self._hear()

    @property
    def descriptor(self) -> int:
        """The descriptor of its latest connection."""
        return self._monitor_fd

    @property
    def is_up(self) -> bool:
        """There was a handshake, and the connection was not lost since."""
        return self._up

    def send(self, frame: Frame, frame_bytes: int) -> None:
        """Send the frame now, or keep it, or give it back."""
        if not self._unsent.has_room(frame_bytes, self._held_bytes):
            self._give_back(self.peer, [frame], "full")
        elif not self.held and self._channel.try_send(frame, self._unsent, self._fragmenter):
            self._counters.frames_sent += 1
            self._counters.bytes_sent += frame_bytes
        elif self._is_gone and not self._settings.hold_when_refused:
            self._give_back(self.peer, [frame], "unreachable")
        elif len(self.held) < self._settings.hold_frames:
            self.hold(deque([(self._loop.time() + self._settings.connect_timeout_s, frame)]))
        else:
            self._give_back(self.peer, [frame], "full")

    def hold(self, frames: deque[tuple[float, Frame]]) -> None:
        """Keep `frames` behind those that wait, each until its own time. Also takes them over from another link."""
        self.held.extend(frames)
        self._held_bytes += sum(_size(frame) for _, frame in frames)
        if self.held and self._timer is None:
            self._arm()
            self._channel.on_writable = self._flush
            self._channel.look_later()

    def let_go(self) -> deque[tuple[float, Frame]]:
        """The frames that wait, for another link. `on_gone` is not called any more."""
        self._on_gone = lambda peer, was_up: None
        held, self.held = self.held, deque()
        if held:
            self._idle()
        return held

    def close(self, linger_ms: int = 0) -> deque[tuple[float, Frame]]:
        """End the link, and return the frames that wait. `linger_ms`: how long ZeroMQ may still write what it has
        taken."""
        if self._timer is not None:
            self._timer.cancel()
        if self._knocking is not None:
            self._knocking.cancel()
        self._loop.remove_reader(self._monitor_fd)
        if not self._channel.closed:
            self._channel.socket.disable_monitor()
            self._monitor.close(0)
        self._channel.close(linger_ms)
        held, self.held = self.held, deque()
        return held

    def _flush(self) -> None:
        while self.held:
            frame = self.held[0][1]
            if not self._channel.try_send(frame, self._unsent, self._fragmenter):
                return
            self.held.popleft()
            self._held_bytes -= _size(frame)
            self._counters.frames_sent += 1
            self._counters.bytes_sent += _size(frame)
        self._idle()

    def _idle(self) -> None:
        self._held_bytes = 0
        self._channel.on_writable = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._on_empty()

    def _arm(self) -> None:
        self._timer = self._loop.call_at(self.held[0][0] + GIVE_BACK_TOGETHER_S, self._expire)

    def _expire(self) -> None:
        now = self._loop.time()
        late: list[Frame] = []
        while self.held and self.held[0][0] <= now:
            late.append(self.held.popleft()[1])
        if late:
            self._held_bytes -= sum(map(_size, late))
            self._give_back(self.peer, late, "full" if self._up else "unreachable")
        self._timer = None
        if self.held:
            self._arm()
        else:
            self._idle()

    def _hear(self) -> None:
        """Read the monitor until nothing is left, as its descriptor is edge-triggered, too."""
        while int(self._monitor.get(zmq.EVENTS)) & zmq.POLLIN:
            event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))["event"]
            self._up = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
            if self._up:
                self._was_up, self._is_gone = True, False
                self.on_up()
            elif self._knocking is None and not self._is_gone:
                self._knocking = self._loop.create_task(self._knock())

    async def _knock(self) -> None:
        is_gone = await nobody_listens(without_key(self.address)[0])
        self._knocking = None
        if is_gone and not self._up:
            self._is_gone = True
            if self.held and not self._settings.hold_when_refused:
                held, self.held = self.held, deque()
                self._give_back(self.peer, [frame for _, frame in held], "unreachable")
                self._idle()
            was_up, self._was_up = self._was_up, False
            self._on_gone(self.peer, was_up)


def _size(frame: Frame) -> int:
    return sum(map(len, frame))
