"""Drives one ZeroMQ socket from an asyncio loop, without intermediate queues.

A ZeroMQ socket's file descriptor is edge-triggered, and any call on the socket, even a send, can consume the pending
notification. This module therefore checks the socket's `zmq.EVENTS` option after every read and every send, at the
latest in the next loop iteration. The caller is responsible for queueing frames that cannot be sent immediately.
"""

from __future__ import annotations

import asyncio
from time import monotonic_ns
from typing import Callable, Final

import zmq

from palm.net.threads.shared_loop import shared_loop_of
from palm.net.zmq.reader import FrameReader
from palm.net.zmq.send_backlog import SendBacklog
from palm.ports.transport import Frame, Sink
from palm.wire.fragments import PART_BYTES, Fragmenter

MAX_COPY_BYTES: Final = 128 * 1024
"""ZeroMQ message parts up to this size are copied when they are sent, and larger parts are sent zero-copy. Compared
with copying, zero-copy sending is 40 % slower for a part of 100 B and 55 % faster for a part of 1 MB. A batch of small
messages is smaller than this threshold, and is therefore copied.
"""
_NOBLOCK: Final = int(zmq.NOBLOCK)
_MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_POLLOUT: Final = int(zmq.POLLOUT)


class ZmqChannel:
    """Reads from and writes to one ZeroMQ socket on the event loop.

    The caller binds or connects `socket`, and the channel closes it. If the `on_writable` callback is set, it is called
    when the socket can accept frames again.
    """

    __slots__ = (
        "_after_read",
        "_drain",
        "_fd",
        "_get",
        "_check_scheduled",
        "_loop",
        "_read_soon",
        "_readers",
        "_schedule_read",
        "_reader",
        "_send",
        "_sent",
        "_sink",
        "closed",
        "on_writable",
        "socket",
    )

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        reader: FrameReader,
        drain: int,
        sink: Sink,
        after_read: Callable[[bool], None] | None = None,
    ) -> None:
        """Attach the socket to the event loop. `after_read` is called after each read, with True if the socket was
        emptied.
        """
        self.socket = socket
        self.closed = False
        self.on_writable: Callable[[], None] | None = None
        self._reader = reader
        self._drain = drain
        self._sink = sink
        self._after_read = after_read
        self._loop = asyncio.get_running_loop()
        self._check_scheduled = False
        self._read_soon = False
        self._sent = False
        self._get: Callable[[int], int] = socket.get  # type: ignore[assignment]  # EVENTS is an int
        self._send: Callable[[bytes, int], object] = super(zmq.Socket, socket).send  # skips a wrapper in Python
        self._fd = socket.fileno()
        shared = shared_loop_of(self._loop)
        self._readers = shared or self._loop
        self._schedule_read = self._loop.call_soon if shared is None else shared.read_soon
        self._readers.add_reader(self._fd, self._on_readable)
        self.check_events_later()

    def try_send(self, frame: Frame, backlog: SendBacklog, fragmenter: Fragmenter) -> bool:
        """Send `frame` without blocking. The `fragmenter` argument splits a large payload into parts. The frame's size
        is added to `backlog`, which estimates the number of queued bytes.

        Returns False if the socket cannot accept the frame now. A frame is sent either completely or not at all.
        """
        head, size = frame[0], sum(map(len, frame))
        is_tracked = backlog.needs_tracking(size)
        try:
            if len(frame) == 1:
                tracker = self._send_last(head, is_tracked)
            else:
                self.socket.send(head, _MORE, len(head) <= MAX_COPY_BYTES)
                # From here on, zmq.Again means that the connection broke in mid-message and ZeroMQ discarded the first
                # part.
                payload = frame[1]
                if len(payload) <= PART_BYTES:
                    tracker = self._send_last(payload, is_tracked)
                else:
                    tracker = self._send_in_parts(payload, fragmenter, is_tracked)
        except zmq.Again:
            self.check_events_later()
            return False
        backlog.add(size, tracker)
        self._sent = True
        if not self._check_scheduled:
            # Check for incoming data now, because an extra event loop iteration would take longer than sending a single
            # message does.
            if self.on_writable is not None:
                self.check_events_later()
            elif self._get(_EVENTS) & _POLLIN and not self._read_soon:
                self._read_soon = True
                self._schedule_read(self._read)
        return True

    def try_send_small(self, routing_id: bytes, envelope: bytes) -> bool:
        """Send a frame that consists of one small ZeroMQ message part, and return False if the socket cannot accept it.
        Pass the peer's `routing_id` for a ROUTER socket, and `b""` for a DEALER socket.
        """
        try:
            if routing_id:
                self._send(routing_id, _MORE)
            self._send(envelope, _NOBLOCK)
        except zmq.ZMQError:
            return False
        self._sent = True
        if not self._check_scheduled and not self._read_soon and self._get(_EVENTS) & _POLLIN:
            self._read_soon = True
            self._schedule_read(self._read)
        return True

    def _send_last(self, part: bytes, is_tracked: bool) -> zmq.MessageTracker | None:
        if not is_tracked:
            self.socket.send(part, _NOBLOCK, len(part) <= MAX_COPY_BYTES)
            return None
        # Use zero-copy however small the part is, because a copied message cannot be tracked.
        return self.socket.send(zmq.Frame(part, track=True, copy=False), _NOBLOCK, copy=False, track=True)

    def _send_in_parts(self, payload: bytes, fragmenter: Fragmenter, is_tracked: bool) -> zmq.MessageTracker | None:
        send = self.socket.send
        *others, last = fragmenter.cut(payload, monotonic_ns())
        track = fragmenter.needs_probe  # tracking costs 70 us, so do it only when needed
        try:
            trackers = [send(part, _MORE, copy=False, track=track) for part in others]
        except zmq.Again:
            # After a failed send, ZeroMQ discards all parts until the end of the message, so send an empty final part.
            send(b"", _NOBLOCK)
            raise
        trackers.append(send(last, _NOBLOCK, copy=False, track=track or is_tracked))
        first = trackers[0]
        fragmenter.sent(len(payload), lambda: first.done)
        return trackers[-1] if is_tracked else None

    def check_events_later(self) -> None:
        """Schedule a check of the socket's `zmq.EVENTS` option to run after the current callback. The check is needed
        because any call on the socket can consume the edge-triggered notification that the socket is ready.
        """
        if not self._check_scheduled:
            self._check_scheduled = True
            self._loop.call_soon(self._check_events)

    def close(self, linger_ms: int = 0) -> None:
        if self.closed:
            return
        self.closed = True
        self._readers.remove_reader(self._fd)
        self.socket.close(linger_ms)

    def _read(self) -> None:
        self._read_soon = False
        self._on_readable()

    def _on_readable(self) -> None:
        # If a read is already scheduled, wait for it. Otherwise each notification would start another series of reads,
        # and timers would never get to run.
        if self._read_soon or self.closed:
            return
        self._check_scheduled = True  # sends made by the sink are checked below
        self._sent = False
        try:
            arrivals = self._reader.read(self._drain)
            if self._after_read is not None:
                self._after_read(self._reader.was_emptied)
            if arrivals:
                self._sink(arrivals)
        finally:
            if self._sent or not self._reader.was_emptied or self.on_writable is not None:
                self._check_events()
            else:
                self._check_scheduled = False

    def _check_events(self) -> None:
        if self.closed:
            return
        self._check_scheduled = True  # sends from here on are checked by the loop below
        events = self._get(_EVENTS)
        while self.on_writable is not None and events & _POLLOUT:
            self.on_writable()
            events = self._get(_EVENTS)
        self._check_scheduled = False
        if events & _POLLIN and not self._read_soon:
            self._read_soon = True
            self._schedule_read(self._read)
