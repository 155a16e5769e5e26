"""Reads whole frames from a ZeroMQ socket, and tolerates malformed messages.

ZeroMQ delivers a message one part at a time, and a message can have any number of parts. The reader always tracks
whether the next part starts a new message. Without this tracking, one peer's malformed message could make the reader
miss the start of another peer's message. The reader would then mistake that message's routing ID for frame data.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Any, Callable, Final

import zmq

from palm.net.zmq.receive_throttle import ReceiveThrottle
from palm.ports.transport import Arrival, Arrived, Frame, Peer, TransportCounters
from palm.wire.fragments import MIN_PART_BYTES
from palm.wire.frame import MAX_ENVELOPE_BYTES

MAX_SKIPPED_PARTS: Final = 2048
"""Maximum number of ZeroMQ message parts that one `read` call discards from invalid messages. Discarding this many
takes about 2 ms, which does not noticeably delay timers.
"""
READ_BYTES: Final = 64 * 1024
"""The default for the number of bytes after which a `read` call stops. 64 KiB can hold up to 2,000 messages, which
take tens of milliseconds to handle.
"""
MAX_CACHED_IDS: Final = 4096
"""Maximum size of the cache of valid ZeroMQ routing IDs. The cache is cleared when it is full, because an attacker
could send millions of different IDs.
"""
_PEER: Final = re.compile(rb"[A-Za-z0-9_-]{16,64}")
_NOBLOCK: Final = int(zmq.NOBLOCK)
_RCVMORE: Final = int(zmq.RCVMORE)
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)


class FrameReader:
    """Reads frames from a ZeroMQ socket. If `dialed` is a peer ID, the socket is a DEALER that is connected to that
    peer. If `dialed` is None, the socket is a ROUTER.
    """

    __slots__ = (
        "_counters",
        "_dialed",
        "_get",
        "_known",
        "_max_bytes",
        "_read_bytes",
        "_throttle",
        "_recv",
        "_recv_id",
        "_sender",
        "_skip_left",
        "_skipping",
        "was_emptied",
    )

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        counters: TransportCounters,
        max_bytes: int,
        dialed: Peer | None = None,
        sender: Callable[[zmq.Frame], Peer | None] | None = None,
        throttle: ReceiveThrottle | None = None,
        read_bytes: int = READ_BYTES,
    ) -> None:
        """Create the reader. `max_bytes` limits the size of a whole frame, since libzmq only limits single message
        parts.

        `sender` is a function that identifies the peer from a message's routing ID and connection metadata; by default
        the routing ID is the peer ID. `throttle` is notified of each connection's first message, and of each oversized
        message part. A part is oversized if no release of PALM would send a part that large.
        """
        self._recv: Callable[..., bytes] = socket.recv
        self._recv_id: Callable[..., Any] = socket.recv if sender is None else partial(socket.recv, copy=False)
        self._sender: Callable[[Any], Peer | None] = sender or self._peer_for_id
        self._get: Callable[[int], int] = socket.get  # type: ignore[assignment]  # only used for int options
        self._counters = counters
        self._dialed = dialed
        self._max_bytes = max_bytes
        self._read_bytes = read_bytes
        self._known: dict[bytes, Peer] = {}
        self._throttle = throttle or ReceiveThrottle(0)
        self._skipping = False
        self._skip_left = 0
        self.was_emptied = False
        """Whether the last `read` emptied the socket. The socket's file descriptor is edge-triggered, so it signals new
        messages only after the socket has been emptied.
        """

    def read(self, limit: int) -> list[Arrival]:
        """Read up to `limit` available messages, stopping after `read_bytes` bytes, and return them in order, grouped
        by peer.

        Invalid messages are dropped and counted. Receiving fewer than `limit` messages does not mean that the socket is
        empty. Unless `was_emptied` is true afterwards, the caller must check the socket's `zmq.EVENTS` for more.
        """
        frames_of: dict[Peer, list[Frame]] = {}
        self._skip_left = MAX_SKIPPED_PARTS
        self.was_emptied = False
        enough = self._counters.bytes_received + self._read_bytes
        try:
            while limit and self._counters.bytes_received < enough and (not self._skipping or self._skip()):
                limit -= 1
                peer = self._dialed or self._sender(self._recv_id(_NOBLOCK))
                if peer is None:
                    self._drop()
                    continue
                frame = self._frame()
                if frame is None:
                    self._drop()
                elif (frames := frames_of.get(peer)) is not None:
                    frames.append(frame)
                else:
                    if not frames_of and not self._get(_EVENTS) & _POLLIN:  # cheaper than zmq.Again
                        self.was_emptied = True
                        return [Arrived(peer, [frame])]
                    frames_of[peer] = [frame]
        except zmq.Again:  # empty; never in mid-message, since ZeroMQ delivers messages atomically
            self.was_emptied = True
        return [Arrived(peer, frames) for peer, frames in frames_of.items()]

    def _peer_for_id(self, routing_id: bytes) -> Peer | None:
        known = self._known.get(routing_id)
        if known is None and _PEER.fullmatch(routing_id):
            if len(self._known) >= MAX_CACHED_IDS:
                self._known.clear()
            known = self._known[routing_id] = Peer(routing_id.decode("ascii"))
        return known

    def _frame(self) -> Frame | None:
        """Read the current message and reassemble its payload. Return None if it is not a valid frame."""
        part = self._recv(_NOBLOCK, False)
        if len(part) > MAX_ENVELOPE_BYTES:  # copying or even freeing it here would stall the event loop
            self._throttle.on_oversized_part(int(part.get(zmq.SRCFD)))  # type: ignore[attr-defined]  # a zmq.Frame
            held = [part]
            del part
            with suppress(RuntimeError):  # if no thread can be started, it is freed here
                Thread(target=held.clear, name="palm-free", daemon=True).start()
            return None
        envelope = part.bytes  # type: ignore[attr-defined]  # a zmq.Frame
        if self._throttle.throttled:
            self._throttle.on_first_frame(int(part.get(zmq.SRCFD)), envelope)  # type: ignore[attr-defined]  # a zmq.Frame
        counters = self._counters
        if not part.more:  # type: ignore[attr-defined]  # a zmq.Frame
            counters.bytes_received += len(envelope)
            counters.frames_received += 1
            return (envelope,)
        payload = self._payload(self._max_bytes - len(envelope))
        if payload is None:
            return None
        counters.bytes_received += len(envelope) + len(payload)
        counters.frames_received += 1
        return (envelope, payload)

    def _payload(self, max_bytes: int) -> bytes | None:
        """Read a frame's payload, copying it only once even if it is split over several ZeroMQ message parts. The read
        never has to wait for a part, because ZeroMQ delivers all parts of a message together.
        """
        parts: list[Any] = [self._recv(_NOBLOCK, False)]
        size = len(parts[0])
        while parts[-1].more:
            if len(parts[-1]) < MIN_PART_BYTES or size > max_bytes:
                return None
            parts.append(self._recv(_NOBLOCK, False))
            size += len(parts[-1])
        return b"".join(parts) if size <= max_bytes or len(parts) == 1 else None

    def _drop(self) -> None:
        self._counters.bad_frames += 1
        self._skipping = True

    def _skip(self) -> bool:
        """Discard the remaining parts of an invalid message. Return False if the limit of `MAX_SKIPPED_PARTS` per read
        is reached first.
        """
        while self._get(_RCVMORE):
            if not self._skip_left:
                return False
            self._skip_left -= 1
            self._recv(_NOBLOCK, copy=False)
        self._skipping = False
        return True
