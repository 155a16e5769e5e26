"""One ZeroMQ socket on an asyncio loop: arrivals straight to the sink, frames straight to the socket.

The file descriptor of a ZeroMQ socket is edge-triggered: it tells once that something has changed, and any call on the
socket, a send too, may take that signal away. So after each read and after each send EVENTS is looked at again, at the
latest when the loop turns. Knows nothing of peers that are not there: what cannot be sent now is the caller's.
"""

from __future__ import annotations

import asyncio
from time import monotonic_ns
from typing import Callable, Final

import zmq

from palm.net.zmq.reader import FrameReader
from palm.net.zmq.unsent import Unsent
from palm.ports.transport import Frame, Sink
from palm.wire.fragments import PART_BYTES, Fragmenter

COPY_UP_TO: Final = 128 * 1024
"""Below it, sharing a part with the I/O thread costs more than copying it (40 % at 100 B; it wins 55 % at 1 MB). Frames
of small messages are below it."""
_NOBLOCK: Final = int(zmq.NOBLOCK)
_MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_POLLOUT: Final = int(zmq.POLLOUT)


class ZmqChannel:
    """Owns `socket`, which its maker binds or connects. `on_writable`, when set, is called once it may take frames."""

    __slots__ = (
        "_after_read",
        "_drain",
        "_fd",
        "_get",
        "_look_soon",
        "_loop",
        "_read_soon",
        "_reader",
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
        """`after_read` hears after each read whether nothing was left."""
        self.socket = socket
        self.closed = False
        self.on_writable: Callable[[], None] | None = None
        self._reader = reader
        self._drain = drain
        self._sink = sink
        self._after_read = after_read
        self._loop = asyncio.get_running_loop()
        self._look_soon = False
        self._read_soon = False
        self._sent = False
        self._get: Callable[[int], int] = socket.get  # type: ignore[assignment]  # EVENTS is an int
        self._fd = socket.fileno()
        self._loop.add_reader(self._fd, self._signalled)
        self.look_later()

    def try_send(self, frame: Frame, unsent: Unsent, fragmenter: Fragmenter | None = None) -> bool:
        """Hand `frame` over, its payload in the parts that `fragmenter` makes of it. False when the socket takes none
        now: then nothing of it has gone. `unsent` counts what is taken."""
        head, size = frame[0], sum(map(len, frame))
        marked = unsent.wants_mark(size)
        try:
            if len(frame) == 1:
                mark = self._send_last(head, marked)
            else:
                self.socket.send(head, _MORE, len(head) <= COPY_UP_TO)
                # Again here: the link broke between the parts, and ZeroMQ has taken the first one back.
                payload = frame[1]
                if fragmenter is None or len(payload) <= PART_BYTES:
                    mark = self._send_last(payload, marked)
                else:
                    mark = self._send_in_parts(payload, fragmenter, marked)
        except zmq.Again:
            self.look_later()
            return False
        unsent.took(size, mark)
        self._sent = True
        if not self._look_soon:
            # At once: a turn of the loop for it would cost a lone message more than its sending.
            if self.on_writable is not None:
                self.look_later()
            elif self._get(_EVENTS) & _POLLIN and not self._read_soon:
                self._read_soon = True
                self._loop.call_soon(self._read)
        return True

    def _send_last(self, part: bytes, marked: bool) -> zmq.MessageTracker | None:
        if not marked:
            self.socket.send(part, _NOBLOCK, len(part) <= COPY_UP_TO)
            return None
        # Shared, however small it is: of a copy nobody hears when it has left.
        return self.socket.send(zmq.Frame(part, track=True, copy=False), _NOBLOCK, copy=False, track=True)

    def _send_in_parts(self, payload: bytes, fragmenter: Fragmenter, marked: bool) -> zmq.MessageTracker | None:
        send = self.socket.send
        *others, last = fragmenter.cut(payload, monotonic_ns())
        track = fragmenter.needs_probe  # 70 us each, so not all of them
        try:
            trackers = [send(part, _MORE, copy=False, track=track) for part in others]
        except zmq.Again:
            # ZeroMQ swallows what follows up to the end of the message: this is the end.
            send(b"", _NOBLOCK)
            raise
        trackers.append(send(last, _NOBLOCK, copy=False, track=track or marked))
        first = trackers[0]
        fragmenter.sent(len(payload), lambda: first.done)
        return trackers[-1] if marked else None

    def look_later(self) -> None:
        """See to what a call on the socket may have left unsignalled, once the present callback is over."""
        if not self._look_soon:
            self._look_soon = True
            self._loop.call_soon(self._look)

    def close(self, linger_ms: int = 0) -> None:
        if self.closed:
            return
        self.closed = True
        self._loop.remove_reader(self._fd)
        self.socket.close(linger_ms)

    def _signalled(self) -> None:
        if not self._read_soon:  # else each signal would start one more chain of reads, and timers would starve
            self._read()

    def _read(self) -> None:
        self._read_soon = False
        if self.closed:
            return
        self._look_soon = True  # sends from inside the sink are looked after below
        self._sent = False
        try:
            arrivals = self._reader.read(self._drain)
            if self._after_read is not None:
                self._after_read(self._reader.was_dry)
            if arrivals:
                self._sink(arrivals)
        finally:
            if self._sent or not self._reader.was_dry or self.on_writable is not None:
                self._look()
            else:
                self._look_soon = False

    def _look(self) -> None:
        if self.closed:
            return
        self._look_soon = True  # sends from here on are looked after by the loop below
        events = self._get(_EVENTS)
        while self.on_writable is not None and events & _POLLOUT:
            self.on_writable()
            events = self._get(_EVENTS)
        self._look_soon = False
        if events & _POLLIN and not self._read_soon:
            self._read_soon = True
            self._loop.call_soon(self._read)
