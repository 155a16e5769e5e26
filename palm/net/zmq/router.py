"""The ZeroMQ ROUTER socket on which a server instance accepts connections.

Without security, the listener trusts the routing ID that a peer sends. A secure ("guarded") listener derives the peer
ID from the key that the connection authenticated with. A secure listener also checks cluster membership for every
message, so a revoked peer is cut off even on an established connection. On a secure listener, ZeroMQ chooses the
routing IDs instead of the peers. A reply to a peer is sent over the connection on which that peer last sent a message.
"""

from __future__ import annotations

from typing import Callable, Final, Literal

import zmq

from palm.core.peers.address import with_key
from palm.net.system import forks
from palm.net.system.descriptors import DescriptorMonitor
from palm.net.zmq.backpressure import Backpressure
from palm.net.zmq.channel import ZmqChannel
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.listener import Listener
from palm.net.zmq.options import Context, TransportSettings, set_common, set_listening
from palm.net.zmq.reader import FrameReader
from palm.net.zmq.receive_throttle import ReceiveThrottle
from palm.net.zmq.send_backlog import SendBacklog
from palm.ports.transport import Address, Frame, MayJoin, Peer, Sink, TransportCounters
from palm.wire.fragments import Fragmenter

_ID_PART: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
MAX_ROUTES: Final = 4096
"""When the socket's per-peer tables reach this many entries, stale entries are removed."""


class RouterSocket:
    """A ROUTER socket that listens on `port`, or on a free port if `port` is 0.

    `guard` holds this process's key pair and a function that checks whether a peer belongs to the cluster. If `guard`
    is None, the socket accepts any peer. Raises OSError if the address cannot be bound.
    """

    def __init__(
        self,
        context: Context,
        settings: TransportSettings,
        counters: TransportCounters,
        sink: Sink,
        descriptors: DescriptorMonitor,
        port: int,
        guard: tuple[KeyPair, MayJoin] | None,
    ) -> None:
        keys = None if guard is None else guard[0]
        self._may_join: MayJoin | None = None if guard is None else guard[1]
        self._settings = settings
        self._key = "" if keys is None else keys.key
        self._routes: dict[Peer, bytes] = {}
        self._sweep_at = MAX_ROUTES
        self._send_state: dict[Peer, tuple[SendBacklog, Fragmenter]] = {}
        """Maps each peer to an estimate of the bytes queued for the peer, and to the `Fragmenter` that splits large
        payloads sent to the peer.
        """
        self._socket = context.socket(zmq.ROUTER)
        set_common(self._socket, settings, is_encrypted=keys is not None)
        set_listening(self._socket)
        if keys is not None:
            self._socket.set(zmq.ROUTER_HANDOVER, 0)  # no connection may take over another's routing ID
            keys.guard_listener(self._socket)
        if ":" in settings.bind_host:
            self._socket.set(zmq.IPV6, 1)  # with "::", this accepts IPv4 too
        try:
            self.address = self._bind(port)
        except OSError:
            self._socket.close(0)
            raise
        throttle = ReceiveThrottle(self.port)
        self._listener = Listener(self._socket, descriptors, counters, throttle)
        sender: Callable[[zmq.Frame], Peer | None] | None = None if guard is None else self._sender
        reader = FrameReader(
            self._socket,
            counters,
            settings.max_frame_bytes,
            sender=sender,
            throttle=throttle,
            read_bytes=settings.read_bytes,
        )
        pressure = Backpressure(self.port, self._listener.connections, counters)
        self.channel = ZmqChannel(self._socket, reader, settings.drain, sink, pressure.after_read)

    def try_send_small(self, peer: Peer, envelope: bytes, size: int) -> bool:
        """Try to send a small frame that consists of one ZeroMQ message part, and return whether it was sent. The frame
        is not sent if it needs a send confirmation from ZeroMQ, which PALM requests for some frames to estimate the
        size of ZeroMQ's send queue. If this method returns False, the caller must use `send` instead.
        """
        state = self._send_state.get(peer)
        if self._may_join is None:
            route: bytes | None = peer.encode()
        else:
            route = self._routes.get(peer) if self._may_join(peer) else None
        if state is None or route is None:
            return False
        return state[0].try_add_small(size) and self.channel.try_send_small(route, envelope)

    def send(self, peer: Peer, frame: Frame, frame_bytes: int) -> Literal["unknown", "full"] | None:
        """Send a frame to `peer`. Return None on success, or the reason why the socket did not accept the frame."""
        state = self._send_state.get(peer)
        is_member = self._may_join is None or self._may_join(peer)
        route = peer.encode("ascii") if self._may_join is None else self._routes.get(peer)
        if route is None or not is_member:
            return "unknown"
        if state is not None and not state[0].has_room(frame_bytes):
            return "full"
        refusal = self._send_routing_id(route)
        if refusal is not None:
            return refusal
        if state is None:
            if len(self._send_state) >= MAX_ROUTES:
                self._send_state.clear()
            state = self._send_state[peer] = SendBacklog(self._settings.high_water_bytes), Fragmenter()
        # Once ZeroMQ has accepted the routing ID, it accepts the rest of the message. If the connection breaks in
        # between, the frame is lost.
        taken = self.channel.try_send(frame, *state)
        assert taken, "a ROUTER that took the routing id refused the message"
        return None

    def _send_routing_id(self, route: bytes) -> Literal["unknown", "full"] | None:
        """Start an outgoing message by sending its routing ID. Return None if the rest of the message can now be sent,
        and otherwise the reason for the failure.
        """
        try:
            self._socket.send(route, _ID_PART)
        except zmq.ZMQError as refusal:
            if refusal.errno not in (zmq.EHOSTUNREACH, zmq.EAGAIN):
                raise
            self.channel.check_events_later()
            return "full" if refusal.errno == zmq.EAGAIN else "unknown"
        return None

    @property
    def connections(self) -> int:
        return len(self._listener.connections)

    def close(self, linger_ms: int = 0) -> None:
        self._listener.close()
        self.channel.close(linger_ms)

    def _bind(self, port: int) -> Address:
        endpoint = f"tcp://{_bracketed(self._settings.bind_host)}:{port or '*'}"
        try:
            self._socket.bind(endpoint)
        except zmq.ZMQError as refusal:
            raise OSError(refusal.errno, f"cannot listen on {endpoint}: {refusal.strerror}") from refusal
        taken = self._socket.get_string(zmq.LAST_ENDPOINT).rpartition(":")[2]
        self.port = int(taken)
        forks.register_addresses(self.port)
        return with_key(
            _advertised_address(self._settings.advertise_host or self._settings.bind_host, taken), self._key
        )

    def _sender(self, routing_id: zmq.Frame) -> Peer | None:
        """Return the authenticated sender of the message that starts with `routing_id`. Return None if the sender is
        not a member of the cluster.
        """
        peer = Peer(str(routing_id.get("User-Id")))
        if self._may_join is None or not self._may_join(peer):
            return None
        if peer not in self._routes and len(self._routes) >= self._sweep_at:
            self._routes = {member: route for member, route in self._routes.items() if self._may_join(member)}
            self._sweep_at = max(MAX_ROUTES, 2 * len(self._routes))
        self._routes[peer] = routing_id.bytes
        return peer


def _advertised_address(host: str, port: str) -> Address:
    """Return the address that peers connect to. If `host` includes a port number, that number is used instead of
    `port`. This supports setups with port forwarding.
    """
    if host.startswith("[") or host.count(":") == 1:
        named, colon, other = host.rpartition(":")
        host, port = (named, other) if colon and other.isdecimal() else (host, port)
    return f"tcp://{_bracketed(host)}:{port}"


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host and not host.startswith("[") else host
