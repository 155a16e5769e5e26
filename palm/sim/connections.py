"""Simulates how connections are established, break and reconnect.

A connection that is down is retried every 100 ms. Meanwhile, frames for the peer are queued until the connect timeout
expires. When a connection breaks, the data in transit is lost.

A connection breaks when the process at one end crashes or closes the connection. The process at the other end notices
the break after the network delay, but not before receiving the data that was already sent.

A connection also breaks when it is silent for longer than ZeroMQ's heartbeat timeout (a random 1.5 to 2 s). A
connection goes silent during a partition, while its peer is frozen, and while a single large message part is being
transferred.

To reduce the number of simulation events, the simulator does not schedule connection attempts that are certain to fail.
A failed connection is only re-evaluated when a network fault ends, a process starts listening or a frozen process
resumes. Once the peer is reachable again, the next connection attempt happens when the connection's 100 ms retry timer
would have fired.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import count
from operator import itemgetter
from typing import Literal, Protocol

from palm.core.peers.address import without_key
from palm.ports.host import Timer
from palm.ports.transport import Address, Frame, Peer
from palm.sim.draws import DrawKey
from palm.sim.endpoint import TransportSettings
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Network, Pipe
from palm.sim.process import Process
from palm.wire.fragments import PART_BYTES, Fragmenter

RETRY_NS = 100_000_000
SILENCE_LOW_NS, SILENCE_HIGH_NS = 1_500_000_000, 2_000_000_000
"""The shortest and longest time (ns) that ZeroMQ takes to drop a connection on which nothing arrives. These bounds
assume the socket options HEARTBEAT_IVL = 500 ms and HEARTBEAT_TIMEOUT = 1500 ms.
"""
FIRST_PORT = 20_000


class Endpoint(Protocol):
    """One end of a connection: the parts of a `SimTransport` that connections and listeners use."""

    process: Process
    settings: TransportSettings
    label: str
    peer: Peer

    def admits(self, peer: Peer, address: Address) -> bool: ...
    def on_connection(self, connection: Connection) -> None: ...
    def close_connections_to(self, address: Address) -> None: ...
    def forget(self, peer: Peer, connection: Connection) -> None: ...
    def on_frames(self, peer: Peer, frames: list[Frame], pipe: Pipe[Frame], incoming: Connection | None) -> None: ...
    def send_through(self, pipe: Pipe[Frame], frame: Frame, size: int) -> None: ...
    def return_undeliverable(self, peer: Peer, frames: list[Frame], reason: Literal["unreachable"]) -> None: ...
    def report_gone(self, peer: Peer, was_up: bool) -> None: ...


class Fabric:
    """Tracks all listening addresses and connections of one simulation."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.kernel = network.kernel
        self.bound: dict[Address, Endpoint] = {}
        """A map from each address in use to the transport that listens there. In secure mode, each address in this map
        includes the listener's public key.
        """
        self._bound_without_key: dict[Address, Endpoint] = {}
        """A map from each address in use to the transport that listens at that address. If an address includes a public
        key, the public key is removed before the address is stored.
        """
        self._ports: dict[str, Iterator[int]] = defaultdict(partial(count, FIRST_PORT))
        self._connections: dict[Connection, None] = {}
        self._dialing: dict[Address, dict[Connection, None]] = {}
        self.orders_peers = False
        """Whether peer ids sort in the order in which their processes started. The order of ids matters because the
        load balancer uses it to choose between equally loaded instances.
        """
        self._peers = 0
        self.changed_at: int | None = None
        """The time of the latest call of `changed`."""
        network.on_change(self, self.changed)

    @property
    def connections(self) -> int:
        """The number of outgoing connections that processes have opened and not yet closed."""
        return len(self._connections)

    def peer_id(self, random_bits: int) -> str:
        """Format 128 random bits as the id that identifies a new process on the network."""
        self._peers += 1
        digits = f"{random_bits:032x}"
        return f"{self._peers % 256:02x}{digits[2:]}" if self.orders_peers else digits

    def changed(self) -> None:
        """Re-evaluate every connection after a network fault has started or ended, or a process has frozen or
        resumed.
        """
        self.changed_at = self.network.kernel.now
        for connection in list(self._connections):
            connection.reevaluate()

    def reset(self, ends: Ends) -> int:
        """Break all connections between the hosts that `ends` selects, as a TCP reset does, and return the number of
        broken connections.
        """
        broken = 0
        for connection in list(self._connections):
            listener = connection.listener
            if connection.state == "up" and listener is not None:
                source, target = connection.dialer.process.machine, listener.process.machine
                if source != target and self.network.selects(replace(ends, both=True), source, target):
                    connection.reset()
                    broken += 1
        return broken

    def refuses(self, machine: str, address: Address) -> bool:
        """Return whether a connection from host `machine` to `address` would be refused. A connection is refused if the
        destination host is up but no process listens at the address.
        """
        address, _ = without_key(address)
        target = address.removeprefix("sim://").partition(":")[0]
        return (
            address not in self._bound_without_key
            and self.network.has_host(target)
            and self.network.is_connected(machine, target)
        )

    def reserve(self, machine: str) -> Address:
        """Allocate an address with an unused port on the machine named `machine`."""
        return f"sim://{machine}:{next(self._ports[machine])}"

    def bind(self, transport: Endpoint, address: Address) -> None:
        """Register `transport` as the listener at `address`, and raise OSError if the address is already in use."""
        plain, _ = without_key(address)
        if plain in self._bound_without_key:
            raise OSError(f"{address} is in use by {self._bound_without_key[plain].label}")
        self.bound[address] = self._bound_without_key[plain] = transport
        for connection in list(self._dialing.get(address, ())):
            connection.reevaluate()

    def unbind(self, address: Address) -> None:
        self.bound.pop(address, None)
        self._bound_without_key.pop(without_key(address)[0], None)

    def add(self, connection: Connection) -> None:
        self._connections[connection] = None
        self._dialing.setdefault(connection.address, {})[connection] = None

    def remove(self, connection: Connection) -> None:
        del self._connections[connection], self._dialing[connection.address][connection]
        if not self._dialing[connection.address]:
            del self._dialing[connection.address]


class Connection:
    """A simulated outgoing connection to one peer.

    Like a ZeroMQ socket, the connection queues frames while it is down, and reconnects after each break until the
    connecting process closes it.
    """

    __slots__ = (
        "_attempt",
        "_retry_origin",
        "_fragmenter_back",
        "_fragmenter_out",
        "_expiry",
        "_fabric",
        "_has_reported_gone",
        "_is_refusal_pending",
        "_key",
        "_incarnation",
        "_silence",
        "_was_up",
        "address",
        "back",
        "dialer",
        "held",
        "listener",
        "on_up",
        "out",
        "peer",
        "state",
    )

    def __init__(self, fabric: Fabric, dialer: Endpoint, peer: Peer, address: Address, ordinal: int | str) -> None:
        self._fabric = fabric
        self.dialer = dialer
        self.peer = peer
        self.address = address
        self.state: Literal["down", "connecting", "up", "dropped"] = "down"
        self.listener: Endpoint | None = None
        self.out: Pipe[Frame] | None = None
        self.back: Pipe[Frame] | None = None
        self.on_up: Callable[[], None] = lambda: None
        """A callback that runs when the connection is established, before queued frames are sent."""
        self.held: list[tuple[int, Frame]] = []
        """The frames that are queued until the connection is established. Each frame is stored with its deadline, which
        is measured on the clock of the connecting process.
        """
        self._fragmenter_out = Fragmenter()
        self._fragmenter_back = Fragmenter()
        self._key = DrawKey(fabric.kernel.seed, f"{dialer.label}>{address}#{ordinal}")
        self._incarnation = 0
        self._was_up = False
        self._is_refusal_pending = False
        self._has_reported_gone = False
        """Whether the connecting process has been notified that the connection was refused. A refusal is reported only
        once per outage.
        """
        self._retry_origin = fabric.kernel.now
        self._attempt: Timer | None = None
        self._silence: Timer | None = None
        self._expiry: Timer | None = None
        fabric.add(self)
        self._try_connect()

    # -- the dialer's side ---------------------------------------------------------------------------------------

    @property
    def is_refused(self) -> bool:
        """Whether the connection is refused because no process listens at the peer's address. Frames sent on a refused
        connection should fail instead of being queued.
        """
        return self._has_reported_gone and not self.dialer.settings.hold_when_refused

    def hold(self, frame: Frame, frame_bytes: int) -> bool:
        """Queue a frame until the connection is established, or return False if the queue is full."""
        settings = self.dialer.settings
        held_bytes = sum(len(part) for _, held in self.held for part in held)
        if len(self.held) >= settings.hold_frames or held_bytes + frame_bytes > settings.high_water_bytes:
            return False
        process = self.dialer.process
        deadline = process.now() + round(settings.connect_timeout_s * NANOSECONDS)
        self.held.append((deadline, frame))
        if self._expiry is None:
            self._expiry = process.call_at(deadline, self._expire)
        return True

    def inherit(self, old: Connection) -> None:
        """Take over the queued frames of an older connection to the same peer, which is being closed."""
        self.held, old.held = old.held, self.held
        if self.held and self._expiry is None:
            self._expiry = self.dialer.process.call_at(self.held[0][0], self._expire)
        old.close()

    @property
    def is_up(self) -> bool:
        return self.state == "up"

    def release(self) -> list[tuple[int, Frame]]:
        """Remove and return the queued frames, so that another connection can send them.

        After this call, this connection no longer notifies its process when the peer refuses a connection attempt.
        """
        self._has_reported_gone = True
        held, self.held = self.held, []
        return held

    def close(self) -> None:
        """Close the connection and discard its queued frames. The peer notices that the connection has closed after one
        network delay.
        """
        if self.state == "dropped":
            return
        was_up = self.state == "up"
        self.state = "dropped"
        self._fabric.remove(self)
        for timer in (self._attempt, self._silence, self._expiry):
            if timer is not None:
                timer.cancel()
        self.held.clear()
        if was_up:
            assert self.listener is not None and self.out is not None, "an up connection has a listener and pipes"
            self._hang_up(self.out, self.back, partial(self._notify_listener, self.listener, self.out))

    def _expire(self) -> None:
        self._expiry = None
        now = self.dialer.process.now()
        expired = bisect_right(self.held, now, key=itemgetter(0))
        if expired:
            self.dialer.return_undeliverable(self.peer, [frame for _, frame in self.held[:expired]], "unreachable")
            del self.held[:expired]
        if self.held:
            self._expiry = self.dialer.process.call_at(self.held[0][0], self._expire)

    # -- connecting ---------------------------------------------------------------------------------------------------

    def reevaluate(self) -> None:
        """Re-evaluate this connection after a network change, and schedule a timeout or a reconnect if one is due."""
        if self.state == "up":
            if self._is_silent():
                if self._silence is None:
                    kernel = self._fabric.kernel
                    self._silence = kernel.call_at(kernel.now + self._silence_timeout_ns, self._on_silence_timeout)
            elif self._silence is not None:
                self._silence.cancel()
                self._silence = None
        elif self.state == "down" and self._attempt is None and self._reachable() is not None:
            self._schedule_retry()

    def _schedule_retry(self) -> None:
        kernel = self._fabric.kernel
        ticks = (kernel.now - self._retry_origin) // RETRY_NS + 1
        self._attempt = kernel.call_at(self._retry_origin + ticks * RETRY_NS, self._try_connect)

    def _reachable(self) -> Endpoint | None:
        listener = self._fabric.bound.get(self.address)
        if listener is None or listener.process.frozen or self.dialer.process.frozen:
            return None
        source, target = self.dialer.process.machine, listener.process.machine
        return listener if self._fabric.network.is_connected(source, target) else None

    def _try_connect(self) -> None:
        self._attempt = None
        listener = self._reachable()
        if listener is None:
            self.state = "down"
            self._count_partition_hit()
            self._check_refused()
            return
        self.state = "connecting"
        self._incarnation += 1
        self._attempt = self._after_round_trip(listener.process.machine, partial(self._on_handshake, listener))

    def _after_round_trip(self, target: str, callback: Callable[[], None]) -> Timer:
        source, network, kernel = self.dialer.process.machine, self._fabric.network, self._fabric.kernel
        outbound_draw, return_draw, _, _ = self._key.four(self._incarnation)
        round_trip_ns = network.path(source, target).link.delay.sample(outbound_draw)
        round_trip_ns += network.path(target, source).link.delay.sample(return_draw)
        return kernel.call_at(kernel.now + round_trip_ns, callback)

    def _on_handshake(self, listener: Endpoint) -> None:
        self._attempt = None
        if self._reachable() is not listener:
            self.state = "down"
            self._count_partition_hit()
            if self._reachable() is not None:
                self._schedule_retry()
            return
        if not listener.admits(self.dialer.peer, self.address):
            self.state = "down"
            self._schedule_retry()  # the listener may accept this peer by then
            return
        network, name = self._fabric.network, f"{self.dialer.label}>{self.address}#{self._incarnation}"
        source = (self.dialer.process.machine, self.dialer.label)
        target = (listener.process.machine, listener.label)
        self.state = "up"
        self._was_up, self._has_reported_gone = True, False
        self.listener = listener
        self.out = network.pipe(source, target, f"{name}/out", partial(self._deliver_to_listener, listener))
        self.back = network.pipe(target, source, f"{name}/back", self._deliver_to_dialer)
        self.out.on_transfer = partial(self._on_transfer, self._incarnation, self._fragmenter_out)
        self.back.on_transfer = partial(self._on_transfer, self._incarnation, self._fragmenter_back)
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        listener.on_connection(self)
        self.on_up()
        held, self.held = self.held, []
        for _, frame in held:
            self.dialer.send_through(self.out, frame, sum(map(len, frame)))

    def _check_refused(self) -> None:
        """If no process is listening at the peer's address, report a refused connection after one network round
        trip.
        """
        source = self.dialer.process.machine
        if self._is_refusal_pending or self._has_reported_gone or not self._fabric.refuses(source, self.address):
            return
        self._is_refusal_pending = True
        target = without_key(self.address)[0].removeprefix("sim://").partition(":")[0]
        self._after_round_trip(target, self._on_refused)

    def _on_refused(self) -> None:
        self._is_refusal_pending = False
        if self.state == "down":
            self._has_reported_gone = True
            if self.held and self.is_refused:
                held, self.held = self.held, []
                self.dialer.return_undeliverable(self.peer, [frame for _, frame in held], "unreachable")
            was_up, self._was_up = self._was_up, False
            self.dialer.report_gone(self.peer, was_up)

    def _count_partition_hit(self) -> None:
        listener = self._fabric.bound.get(self.address)
        if listener is not None:
            self._fabric.network.count_partition_hit(self.dialer.process.machine, listener.process.machine)

    # -- delivery -----------------------------------------------------------------------------------------------------

    def _deliver_to_listener(self, listener: Endpoint, frames: list[Frame]) -> None:
        assert self.out is not None, "frames arrive on a pipe that was made"
        listener.on_frames(self.dialer.peer, frames, self.out, self)

    def _deliver_to_dialer(self, frames: list[Frame]) -> None:
        assert self.back is not None, "frames arrive on a pipe that was made"
        self.dialer.on_frames(self.peer, frames, self.back, None)

    # -- breaking ------------------------------------------------------------------------------------------------

    def _is_silent(self) -> bool:
        assert self.listener is not None, "an up connection has a listener"
        source, target = self.dialer.process, self.listener.process
        return source.frozen or target.frozen or not self._fabric.network.is_connected(source.machine, target.machine)

    @property
    def _silence_timeout_ns(self) -> int:
        """How long the connection can be silent before it breaks (ns)."""
        return round(SILENCE_LOW_NS + self._key.unit(self._incarnation) * (SILENCE_HIGH_NS - SILENCE_LOW_NS))

    def _on_transfer(self, incarnation: int, fragmenter: Fragmenter, frame: Frame, begins: int, rate: int) -> None:
        """Check a large frame as its transfer starts, and break the connection if the transfer will outlast ZeroMQ's
        heartbeat timeout.

        libzmq resets its heartbeat timeout only when a message part has arrived completely. A connection times out if a
        single part of a ZeroMQ message takes longer to transfer than the heartbeat timeout.
        """
        kernel, parts = self._fabric.kernel, fragmenter.cut(frame[-1], self._fabric.kernel.now)
        largest_part_bytes = max(len(part) for part in (frame[0], *parts))
        if largest_part_bytes * NANOSECONDS // rate > self._silence_timeout_ns:
            kernel.call_at(begins + self._silence_timeout_ns, partial(self._on_transfer_timeout, incarnation))
        if len(frame[-1]) > PART_BYTES:
            first_part_sent_at = begins + len(parts[0]) * NANOSECONDS // rate
            fragmenter.sent(len(frame[-1]), lambda: kernel.now >= first_part_sent_at)

    def _on_transfer_timeout(self, incarnation: int) -> None:
        if self.state == "up" and incarnation == self._incarnation:
            self.reset()

    def _on_silence_timeout(self) -> None:
        self._silence = None
        self._count_partition_hit()
        self.reset()

    def reset(self) -> None:
        """Break the connection so that both ends notice immediately. Data in transit is lost."""
        assert self.listener is not None and self.out is not None, "an up connection has a listener and pipes"
        self._notify_listener(self.listener, self.out)
        self._on_disconnect(self._incarnation)

    def drop_silently(self) -> None:
        """Make the connection drop all data silently, so that both ends only notice when their heartbeats time out."""
        for pipe in (self.out, self.back):
            if pipe is not None and self.state == "up":
                pipe.closed = True

    def listener_closed(self) -> None:
        """React when the peer stops listening or crashes. The connecting process notices that the connection is broken
        after the data in transit has arrived.
        """
        if self.state == "up":
            self._hang_up(self.back, self.out, partial(self._on_disconnect, self._incarnation))

    def _hang_up(self, outgoing: Pipe[Frame] | None, incoming: Pipe[Frame] | None, notify: Callable[[], None]) -> None:
        assert outgoing is not None and incoming is not None, "an up connection has two pipes"
        incoming.closed = True
        if self._fabric.network.is_connected(outgoing.path.src, outgoing.path.dst):
            outgoing.call_after_delivery(notify, outgoing.path.link.delay.sample(self._key.unit(self._incarnation)))
        else:
            self._fabric.kernel.call_at(self._fabric.kernel.now + SILENCE_HIGH_NS, notify)

    def _on_disconnect(self, incarnation: int) -> None:
        if self.state != "up" or incarnation != self._incarnation:
            return
        self.drop_silently()
        self.state = "down"
        if self._silence is not None:
            self._silence.cancel()
            self._silence = None
        self._retry_origin = self._fabric.kernel.now
        self._attempt = self._fabric.kernel.call_at(self._retry_origin + RETRY_NS, self._try_connect)
        self._check_refused()

    def _notify_listener(self, listener: Endpoint, out: Pipe[Frame]) -> None:
        out.closed = True
        listener.forget(self.dialer.peer, self)
