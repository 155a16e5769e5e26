"""The transport port: whole frames between peers, with ZeroMQ's observable rules and no memory.

Two adapters implement it, `palm.net.zmq.transport` (ROUTER and DEALER sockets) and `palm.sim.transport` (a simulated
network that carries the same bytes); `tests.conformance.ports.transport` is the executable half of this text.

A *peer* is one life of one process: a random id, new at each start. A node that serves binds; a node that wants to talk
to it dials with `connect(peer, address)`. A link works in both directions: whoever was dialed may `send` to the dialer
by the dialer's id once a frame from it has arrived. Nothing is promised about delivery: a frame that was taken by
`send` may still be lost when a link breaks; within one link's life, frames arrive once and in order. Acknowledgement is
the business of the layers above.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable, ClassVar, Literal, Mapping, Protocol, Sequence

from palm.core.message import Address, Frame, Peer

__all__ = [
    "Address",
    "Arrival",
    "Arrived",
    "Frame",
    "Gone",
    "GuardedTransport",
    "MayJoin",
    "Peer",
    "Sink",
    "Transport",
    "TransportCounters",
    "Undeliverable",
]


@dataclass(frozen=True, slots=True)
class Arrived:
    """Frames from one peer, in the order it sent them."""

    peer: Peer
    frames: Sequence[Frame]


@dataclass(frozen=True, slots=True)
class Undeliverable:
    """`frames` sent to `peer` were given back, unsent, oldest first: they certainly did not arrive.

    `reason`: "unknown" (never dialed, and never heard of), "unreachable" (dialed, but no connection within the connect
    timeout, or it was lost with frames still held), "full" (the high-water mark: the peer does not read), "closed".
    """

    peer: Peer
    frames: Sequence[Frame]
    reason: Literal["unknown", "unreachable", "full", "closed"]


@dataclass(frozen=True, slots=True)
class Gone:
    """Nobody listens at the address of `peer`: its host refuses connections there. Said once for each loss of a link.

    `was_up`: a link to it was lost a moment ago, so its process has ended. Else nobody can say whether it ever lived.
    A frozen peer, a cut network and a host without power refuse nothing, and make no such word.
    """

    peer: Peer
    was_up: bool
    frames: ClassVar[tuple[Frame, ...]] = ()


Arrival = Arrived | Undeliverable | Gone

LinkState = Literal["none", "down", "up", "moving"]
"""Of a link that was dialed: "none" where there is none, "up" from the handshake until its loss is noticed; "moving"
while it goes on by a former address, and the present one does not answer yet."""

Sink = Callable[[list[Arrival]], None]

MayJoin = Callable[[Peer], bool]
"""Whether a peer may talk to this node. Called for each message, so it must be quick."""


@dataclass(slots=True)
class TransportCounters:
    """Totals since `start`. They may be read at any time."""

    frames_sent: int = 0
    frames_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    bad_frames: int = 0
    """Messages that were dropped unread: they had not one or two parts, or their routing id was not a Peer."""
    undeliverable: int = 0
    unread_frames: int = 0
    """Those of `undeliverable` whose peer did not read, or not fast enough."""
    slowed_connections: int = 0
    """How often a connection was slowed down, as it brought more than was read."""
    failed_handshakes: int = 0
    """Incoming connections that ended before the handshake: silent ones, and other protocols."""
    refused_connections: int = 0
    """Connections that ended because there were no descriptors left."""
    ended_connections: int = 0
    """Incoming connections that ended after the handshake. The peer has left, or has sent more than a frame may have:
    ZeroMQ does not say which."""


class Transport(Protocol):
    """Belongs to the host's thread: no method may be called from another one. No method blocks."""

    peer: Peer
    """This node's own id, sent as the routing id of every link it dials."""
    counters: TransportCounters

    def start(self, sink: Sink) -> None:
        """Begin. `sink` is called on the host's thread with all that was ready at one moment (at most `drain` frames,
        so that timers get their turn); never from inside `send`: what `send` cannot do comes through `sink` later."""
        ...

    def bind(self) -> Address:
        """Accept links; the address for others to dial. Raises OSError when the address is taken or not ours."""
        ...

    def connect(self, peer: Peer, address: Address) -> None:
        """Dial. Returns at once; whether anybody is there is not known yet. Reconnects by itself until `disconnect`.
        Dialing a peer twice with one address does nothing; with another address replaces the link: one that is up
        carries frames until the new one is, too."""
        ...

    def disconnect(self, peer: Peer) -> None:
        """Drop the link dialed to `peer`, with what it still holds (no `Undeliverable`: the caller knows)."""
        ...

    def watch(self, peers: Mapping[Peer, Address]) -> None:
        """Be told by `Gone` when one of these peers has ended. For peers that dial this node, and are not dialed. Holds
        a link to each of them that carries nothing. Replaces the peers of the last call."""
        ...

    def send(self, peer: Peer, frame: Frame) -> None:
        """Hand over one frame, or learn through `sink` that it was not taken. Uses the dialed link where there is one,
        else the link by which the peer dialed us. While a dialed link is not yet up, up to `hold_frames` frames wait
        (in order) for at most the connect timeout; where the peer is `Gone` they come back at once, unless the
        transport was made to wait for who is yet to listen. Raises `PayloadTooLarge` over `max_frame_bytes`."""
        ...

    def link_state(self, peer: Peer) -> LinkState:
        """The state of the link that was dialed to `peer`. Heartbeats below the frames keep it true within about 2 s,
        whatever code runs at both ends. So a peer whose link is up and which does not answer is alive, but stuck."""
        ...

    async def aclose(self, linger_s: float = 0.0) -> None:
        """Flush what the links hold for at most `linger_s`, then let go of everything. Idempotent."""
        ...


class GuardedTransport(Transport, Protocol):
    """A transport that can check who its peers are, and refuse strangers."""

    def guard(self, may_join: MayJoin | None) -> Address:
        """Accept links only from peers that prove their id by the key that it is derived from, and that `may_join`
        accepts. With None, accept links from anybody, without proof.

        `may_join` is asked all the time: a peer that it accepts later gets in by itself, and one that it refuses later
        is neither heard nor answered, also on links that are up.

        Before `bind` this decides how to listen. After it, the node listens at a new address, which is returned. Links
        to the former address go on until `shut`. The address of a guarded listener contains its public key, so that
        whoever dials it talks to nobody else.
        """
        ...

    @property
    def former_links(self) -> int:
        """Number of links that are still up to the address before the last `guard` or `shut`."""
        ...

    async def shut(self) -> Address:
        """Stop to listen at the former address, and end its links. Returns the address for others to dial from now on.

        This is another address if the node was told its port, as the former listener had that port until now. Links to
        the address in between go on until the next `shut`.
        """
        ...
