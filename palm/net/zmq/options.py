"""The transport's settings and its ZeroMQ socket options, each with the reason why it is needed."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from typing import Final

import zmq

from palm.core.limits import MAX_FRAME_BYTES, QUEUED_BYTES
from palm.errors import BadRequest
from palm.net.zmq.reader import READ_BYTES

WILDCARDS: Final = ("*", "0.0.0.0", "::")

CURVE_BYTES: Final = 64
"""The number of bytes allowed for the encryption overhead of each ZeroMQ message part."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """The listening address and limits of a `ZmqTransport`. The defaults suit a cluster on a local network."""

    bind_host: str = "127.0.0.1"
    """The local address to listen on, or 0.0.0.0 for all. The default is loopback, so that nothing is exposed by
    accident.
    """
    bind_port: int = 0
    """The port to listen on. Usually 0, which lets the system choose a free one."""
    advertise_host: str | None = None
    """The host that peers connect to, or None to use `bind_host`. Prefer an IP address to a host name. ZeroMQ resolves
    host names on the thread that also answers heartbeats, so a slow lookup delays the heartbeats.
    """
    connect_timeout_s: float = 2.0
    """How long a frame may wait for its connection to be established. The default is longer than the 1.5 s that
    heartbeats need to detect a frozen peer.
    """
    hold_when_refused: bool = False
    """Whether frames stay queued even if the peer refuses the connection. Servers listen before they register their
    address, so a refusal normally means that the peer has exited.
    """
    hold_frames: int = 1024
    """Maximum number of frames queued for one outgoing connection. The default is large enough for all the frames that
    a client sends while its first connection is still being established.
    """
    drain: int = 64
    """Maximum number of frames that are read from a socket before the event loop runs its timers again. Handling 64
    frames of 128 messages each takes a few milliseconds.
    """
    max_frame_bytes: int = MAX_FRAME_BYTES
    """Maximum size of a frame in bytes, summed over all of its ZeroMQ message parts."""
    high_water_frames: int = 4096
    """Maximum number of frames queued inside ZeroMQ for each peer. PALM's flow control normally stops a sender before
    this limit is reached.
    """
    high_water_bytes: int = QUEUED_BYTES
    """Maximum number of bytes queued for each peer, counting both ZeroMQ's internal queue and PALM's own send queue."""
    read_bytes: int = READ_BYTES
    """Like `drain`, but a number of bytes."""

    def __post_init__(self) -> None:
        if self.bind_host in WILDCARDS and self.advertise_host is None:
            raise BadRequest(
                f"bind_host {self.bind_host!r} is a wildcard that peers cannot connect to (set advertise_host, too)"
            )


class Context(zmq.Context[zmq.Socket[bytes]]):
    """A ZeroMQ context that is terminated only by an explicit call to `term`, never by garbage collection."""

    def __del__(self) -> None:
        # pyzmq would terminate a leaked context here, after it has lost track of its sockets. term() would then block
        # forever inside whatever triggered the garbage collection. Leaking an I/O thread is less harmful.
        if not self.closed:
            warnings.warn(
                f"{self!r} was garbage-collected, but its transport was never closed", ResourceWarning, stacklevel=1
            )


def new_context() -> Context:
    """Create a ZeroMQ context. Each transport has its own context and I/O thread, so that transports can be closed
    independently.
    """
    context = Context(io_threads=1)
    # The default limit of 1,023 sockets allows only 341 outgoing connections, because each needs a DEALER socket and
    # two monitor sockets.
    context.set(zmq.MAX_SOCKETS, 8192)
    return context


def set_common(socket: zmq.Socket[bytes], settings: TransportSettings, *, is_encrypted: bool) -> None:
    """Set the options that every socket needs before it binds or connects."""
    socket.set(zmq.LINGER, 0)  # otherwise terminating the context waits forever for a dead peer
    socket.set(zmq.HANDSHAKE_IVL, 2000)  # by default a silent TCP connection is kept for 30 s
    # Without ZMTP heartbeats a frozen or partitioned peer is never detected. With these settings it takes 2 s.
    socket.set(zmq.HEARTBEAT_IVL, 500)
    socket.set(zmq.HEARTBEAT_TIMEOUT, 1500)
    socket.set(zmq.HEARTBEAT_TTL, 2000)
    socket.set(zmq.TCP_KEEPALIVE, 1)  # a fallback for the heartbeats; the system's default of 2 h is fine
    # Unlimited by default; applies to each part.
    socket.set(zmq.MAXMSGSIZE, settings.max_frame_bytes + (CURVE_BYTES if is_encrypted else 0))
    # The default of 1,000 frames is too low: flow control allows 1,000 messages in flight, each possibly in its own
    # frame.
    socket.set(zmq.SNDHWM, settings.high_water_frames)
    # No receive high-water mark. On reaching one, libzmq stops reading, misses the heartbeat replies and closes the
    # connection. The next heartbeat on that connection then aborts the process (`!_io_error`).
    socket.set(zmq.RCVHWM, 0)


def set_listening(router: zmq.Socket[bytes]) -> None:
    router.set(zmq.ROUTER_MANDATORY, 1)  # otherwise frames for an unknown peer are dropped silently
    # A listener that resumes after being frozen sees its peers' new connections before their old ones close. Without
    # this option, ZeroMQ permanently discards everything on the new connections, although they appear to be up. That
    # happened in 8 of 15 freezes without the option, and in none with it. The drawback is that anyone who knows a live
    # peer's ID can receive that peer's replies. Secure listeners avoid this by not letting peers choose their IDs.
    router.set(zmq.ROUTER_HANDOVER, 1)
    router.set(zmq.BACKLOG, 1024)  # default 100; hundreds of servers may reconnect at once after an outage


def set_dialing(dealer: zmq.Socket[bytes]) -> None:
    dealer.set(zmq.IMMEDIATE, 1)  # otherwise frames for an unreachable address queue up unnoticed
    dealer.set(zmq.RECONNECT_IVL, 100)
    dealer.set(zmq.RECONNECT_IVL_MAX, 5000)  # exponential backoff, since hundreds may dial one dead address
    dealer.set(zmq.CONNECT_TIMEOUT, 2000)  # otherwise a SYN lost in a partition blocks for two minutes
