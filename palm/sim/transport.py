"""The simulated implementation of `palm.ports.transport.Transport`, which sends the same bytes as the real transport.

`palm.sim.connections` simulates connecting and disconnecting.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Literal

from palm.core.limits import STALLED_AFTER_NS, STALLED_QUEUE_BYTES
from palm.errors import PayloadTooLarge
from palm.ports.transport import (
    Address,
    Arrival,
    Arrived,
    Frame,
    LinkState,
    MayJoin,
    Peer,
    PeerGone,
    Sink,
    TransportCounters,
    Undeliverable,
)
from palm.runtime.link_handover import OLD_LINK_LINGER_S, LinkHandover
from palm.sim.connections import Connection, Fabric
from palm.sim.endpoint import TransportSettings as TransportSettings
from palm.sim.kernel import NANOSECONDS
from palm.sim.listening import Listening
from palm.sim.network import Pipe
from palm.sim.process import Process
from palm.sim.processor import Processor
from palm.wire.codec import messages_in

POLL_INTERVAL_NS = 1_000_000


class SimTransport:
    """Sends and receives the network frames of one simulated process, implementing `palm.ports.transport.Transport`.

    `listen` is the address to listen on, and defaults to an unused port on the process's machine.
    """

    __slots__ = (
        "_closed",
        "_dialed",
        "_dials",
        "_fabric",
        "_flushing",
        "_reading",
        "_inbox",
        "_incoming",
        "_moving",
        "_served",
        "_sink",
        "_watched",
        "_watches",
        "counters",
        "listening",
        "label",
        "peer",
        "process",
        "settings",
    )

    def __init__(
        self,
        fabric: Fabric,
        process: Process,
        settings: TransportSettings = TransportSettings(),
        listen: Address | None = None,
    ) -> None:
        self.process = process
        self.settings = settings
        self.label = process.label
        self.peer = Peer(fabric.peer_id(process.rng("peer").getrandbits(128)))
        self.counters = TransportCounters()
        self._fabric = fabric
        self.listening = Listening(self, fabric, listen)
        self._moving = LinkHandover(self._move, self._call_after_handover)
        self._sink: Sink | None = None
        self._dialed: dict[Peer, Connection] = {}
        self._watched: dict[Peer, Connection] = {}
        self._dials = 0
        self._watches = 0
        self._incoming: dict[Peer, Connection] = {}
        self._served: dict[Connection, None] = {}
        self._inbox: list[tuple[Arrival, Pipe[Frame] | None]] = []
        self._flushing = False
        self._reading = False
        """Whether received frames are waiting for simulated CPU time before they can be read. While frames are waiting
        for CPU time, newly arrived frames queue behind them.
        """
        self._closed = False

    def start(self, sink: Sink) -> None:
        self._sink = sink
        if self._inbox:
            self._flush_soon()

    def bind(self) -> Address:
        return self.listening.bind()

    def guard(self, may_join: MayJoin | None) -> Address:
        return self.listening.guard(may_join)

    @property
    def previous_links(self) -> int:
        return sum(connection.address == self.listening.previous for connection in self._served)

    async def close_previous_listener(self) -> Address:
        return self.listening.close_previous_listener()

    def connect(self, peer: Peer, address: Address) -> None:
        old = self._dialed.get(peer)
        if self._closed or (old is not None and old.address == address):
            return
        if self._moving.is_connecting(peer, address):
            return
        self._dials += 1
        connection = Connection(self._fabric, self, peer, address, self._dials)
        if old is not None and old.is_up:
            self._moving.begin(peer, connection)
            return
        self._moving.give_up(peer)
        self._dialed[peer] = connection
        if old is not None:
            connection.inherit(old)

    def _move(self, peer: Peer, connection: Connection) -> Connection:
        previous, self._dialed[peer] = self._dialed[peer], connection
        connection.held = previous.release()
        return previous

    def _call_after_handover(self, callback: Callable[[], None]) -> None:
        self.process.call_at(self.process.now() + round(OLD_LINK_LINGER_S * NANOSECONDS), callback)

    def disconnect(self, peer: Peer) -> None:
        self._moving.give_up(peer)
        connection = self._dialed.pop(peer, None)
        if connection is not None:
            connection.close()

    def link_state(self, peer: Peer) -> LinkState:
        if peer in self._moving:
            return "moving"
        connection = self._dialed.get(peer)
        return "none" if connection is None else "up" if connection.state == "up" else "down"

    def watch(self, peers: Mapping[Peer, Address]) -> None:
        if self._closed:
            return
        for peer in [peer for peer, link in self._watched.items() if peers.get(peer) != link.address]:
            self._watched.pop(peer).close()
        for peer, address in peers.items():
            if peer not in self._watched:
                self._watches += 1
                self._watched[peer] = Connection(self._fabric, self, peer, address, f"watch-{self._watches}")

    def send(self, peer: Peer, frame: Frame) -> None:
        size = len(frame[0]) if len(frame) == 1 else sum(map(len, frame))
        if size > self.settings.max_frame_bytes:
            limit = self.settings.max_frame_bytes
            raise PayloadTooLarge(f"frame of {size} bytes exceeds {limit} (raise max_frame_bytes)")
        if self._closed:
            self.return_undeliverable(peer, [frame], "closed")
            return
        connection = self._dialed.get(peer)
        if connection is None:
            connection = self._incoming.get(peer)
            if connection is None or not self.listening.admits(peer, connection.address):
                self.return_undeliverable(peer, [frame], "unknown")
                return
            pipe = connection.back
        elif connection.state == "up":
            pipe = connection.out
        elif connection.is_refused:
            self.return_undeliverable(peer, [frame], "unreachable")
            return
        else:
            if not connection.hold(frame, size):
                self.return_undeliverable(peer, [frame], "full")
            return
        assert pipe is not None, "an up connection has two pipes"
        settings, queued_bytes = self.settings, pipe.in_flight_bytes
        if (
            pipe.in_flight >= settings.high_water_frames
            or queued_bytes + size > settings.high_water_bytes
            or (queued_bytes > STALLED_QUEUE_BYTES and self._fabric.kernel.now - pipe.moved_at >= STALLED_AFTER_NS)
        ):
            self.return_undeliverable(peer, [frame], "full")
        else:
            self.send_through(pipe, frame, size)

    def send_through(self, pipe: Pipe[Frame], frame: Frame, size: int) -> None:
        """Send a frame on an established connection."""
        self.counters.frames_sent += 1
        self.counters.bytes_sent += size
        processor = self.process.processor
        if processor is not None and (cost := _cost(processor, frame)):
            # Send now and charge the CPU cost to the process's next work, so that the order of frames is unchanged.
            processor.compute(cost, lambda: None, is_internal=True)
        pipe.send(frame, frame)

    async def aclose(self, linger_s: float = 0.0) -> None:
        deadline = self.process.now() + round(linger_s * NANOSECONDS)
        while self.process.now() < deadline and any(connection.held for connection in self._dialed.values()):
            await self.process.sleep(POLL_INTERVAL_NS)
        self._close()

    def crash(self) -> None:
        """Handle a crash of the process: close its connections and discard its queued frames."""
        self._inbox.clear()
        self._sink = None
        self._close()

    def suspend(self) -> None:
        """Silently drop all traffic of a suspended process. Peers only notice when their heartbeats time out."""
        for connection in (*self._dialed.values(), *self._watched.values(), *self._served):
            connection.drop_silently()

    def resume(self) -> None:
        """Reset the stale connections of a process that resumes after being suspended. Outgoing connections then
        reconnect automatically.
        """
        for connection in [*self._dialed.values(), *self._watched.values(), *self._served]:
            if connection.state == "up":
                connection.reset()

    def _close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._moving.close()
        self.listening.close()
        dialed, self._dialed = self._dialed, {}
        for connection in dialed.values():
            if connection.held:
                self.return_undeliverable(connection.peer, [frame for _, frame in connection.held], "closed")
            connection.close()
        for connection in self._watched.values():
            connection.close()
        self._watched.clear()
        for connection in list(self._served):
            connection.listener_closed()
        self._served.clear()
        self._incoming.clear()

    # -- from connections ----------------------------------------------------------------------------------------

    def admits(self, peer: Peer, address: Address) -> bool:
        """Return whether `peer` may connect to this transport at `address`."""
        return self.listening.admits(peer, address)

    def on_connection(self, connection: Connection) -> None:
        """Register an incoming connection."""
        self._served[connection] = None

    def on_frames(self, peer: Peer, frames: list[Frame], pipe: Pipe[Frame], incoming: Connection | None) -> None:
        """Accept frames that have arrived from `peer`.

        If the frames arrived on a connection that the peer opened, `incoming` is that connection. Otherwise `incoming`
        is None. The frames may be processed before this method returns, so the caller must do nothing else afterwards.
        """
        if self._closed:
            return
        if incoming is not None:
            if not self.listening.admits(peer, incoming.address):
                pipe.mark_read(len(frames), _size(frames))
                self.counters.bad_frames += len(frames)
                return
            self._incoming[peer] = incoming
        process, sink = self.process, self._sink
        if sink is None or self._flushing or self._reading:
            self._inbox.append((Arrived(peer, frames), pipe))
        elif len(frames) > 1 or process.processor or process.frozen or self._inbox or process.kernel.has_more_now:
            self._inbox.append((Arrived(peer, frames), pipe))
            self._flushing = True
            process.call_next(self._flush)
        else:  # the usual case, in which `_flush` would run next and find only this frame
            frame = frames[0]
            size = len(frame[0]) if len(frame) == 1 else sum(map(len, frame))
            pipe.mark_read(1, size)
            self.counters.frames_received += 1
            self.counters.bytes_received += size
            sink([Arrived(peer, frames)])

    def close_connections_to(self, address: Address) -> None:
        """Close the connections that peers have opened to `address`, one of this transport's listening addresses."""
        for connection in [served for served in self._served if served.address == address]:
            connection.listener_closed()

    def forget(self, peer: Peer, connection: Connection) -> None:
        """Remove an incoming connection that has ended."""
        self._served.pop(connection, None)
        if self._incoming.get(peer) is connection:
            del self._incoming[peer]

    def return_undeliverable(
        self, peer: Peer, frames: list[Frame], reason: Literal["unknown", "unreachable", "full", "closed"]
    ) -> None:
        """Schedule an `Undeliverable` event, which tells the owning process that these frames were not sent."""
        self.counters.undeliverable += len(frames)
        self.counters.unread_frames += len(frames) if reason == "full" else 0
        if self._inbox:
            last, _ = self._inbox[-1]
            if isinstance(last, Undeliverable) and last.peer == peer and last.reason == reason:
                last.frames.extend(frames)  # type: ignore[attr-defined]  # a list created here
                return
        self._post(Undeliverable(peer, list(frames), reason))

    def report_gone(self, peer: Peer, was_up: bool) -> None:
        """Report that the connection to this peer was refused."""
        if peer not in self._moving:  # otherwise the peer has moved to a new address
            self._post(PeerGone(peer, was_up))

    # -- the sink ------------------------------------------------------------------------------------------------

    def _post(self, arrival: Arrival) -> None:
        self._inbox.append((arrival, None))
        if not self._flushing and not self._reading and self._sink is not None:
            self._flush_soon()

    def _flush_soon(self) -> None:
        self._flushing = True
        self.process.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        inbox, self._inbox = self._inbox, []
        arrivals: list[Arrival] = []
        frames_left, counters = self.settings.drain, self.counters
        for index, (arrival, pipe) in enumerate(inbox):
            count = len(arrival.frames)
            if count > frames_left and not isinstance(arrival, PeerGone):
                arrival, rest = _split(arrival, frames_left)
                inbox[index] = rest, pipe
                self._inbox = inbox[index:]
                count = frames_left
            frames_left -= count
            if count == 0 and not isinstance(arrival, PeerGone):
                break
            if pipe is not None:
                count_bytes = _size(arrival.frames)
                pipe.mark_read(count, count_bytes)
                counters.frames_received += count
                counters.bytes_received += count_bytes
            arrivals.append(arrival)
            if self._inbox:
                break
        processor = self.process.processor
        cost = (
            0
            if processor is None
            else sum(_cost(processor, frame) for arrival in arrivals for frame in _received_frames(arrival))
        )
        if cost and processor is not None:
            # The frames are read once PALM's earlier CPU work has finished.
            self._reading = True
            processor.compute(0, partial(self._read, arrivals, processor, cost), is_internal=True)
            return
        if self._inbox:
            self._flush_soon()
        if arrivals and self._sink is not None:
            self._sink(arrivals)

    def _read(self, arrivals: list[Arrival], processor: Processor, cost: int) -> None:
        self._reading = False
        processor.compute(cost, lambda: None, is_internal=True)
        if self._inbox and not self._flushing:
            self._flush_soon()
        if self._sink is not None:
            self._sink(arrivals)


def _size(frames: Sequence[Frame]) -> int:
    return sum(map(len, chain.from_iterable(frames)))


def _received_frames(arrival: Arrival) -> Sequence[Frame]:
    return arrival.frames if isinstance(arrival, Arrived) else ()


def _cost(processor: Processor, frame: Frame) -> int:
    """Return the CPU time (ns) needed to send or receive this frame."""
    costs = processor.costs
    return costs.frame + (costs.message * messages_in(frame) if costs.message else 0)


def _split(arrival: Arrived | Undeliverable, at: int) -> tuple[Arrival, Arrival]:
    """Split a group of received frames into the first `at` frames and the rest."""
    first, rest = list(arrival.frames[:at]), list(arrival.frames[at:])
    if isinstance(arrival, Arrived):
        return Arrived(arrival.peer, first), Arrived(arrival.peer, rest)
    return Undeliverable(arrival.peer, first, arrival.reason), Undeliverable(arrival.peer, rest, arrival.reason)
