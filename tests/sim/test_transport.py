"""The simulated transport under faults. tests/conformance covers its behaviour without them."""

from __future__ import annotations

import pytest

from palm.core.limits import STALLED_QUEUE_BYTES
from palm.ports.transport import Arrival, Arrived, Frame, Peer, Undeliverable
from palm.sim.draws import Fixed
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Hold, Link
from palm.sim.transport import TransportSettings
from palm.sim.world import World
from tests.support.partitions import heal, partition

MS = NANOSECONDS // 1000


class Pair:
    """A server and a client that has dialed it, on separate hosts with a 1 ms link."""

    def __init__(self, settings: TransportSettings = TransportSettings(connect_timeout_s=1.0)) -> None:
        self.world = World(7)
        self.kernel, self.network = self.world.kernel, self.world.network
        self.settings = settings
        self.server, self.client = self.start("server"), self.start("client")
        self.network.link(Ends("*", "*"), Link(Fixed(MS)))
        self.address = self.server.transport.bind()
        self.client.transport.connect(self.server.transport.peer, self.address)
        self.run(0.01)

    def start(self, name: str, listen: str | None = None) -> Host:
        host = self.world.host(name, settings=self.settings, listen=listen)
        inbox: list[Arrival] = []
        host.transport.start(inbox.extend)
        setattr(self, f"{name}_inbox", inbox)
        return host

    def run(self, seconds: float) -> None:
        self.kernel.run(self.kernel.now + round(seconds * NANOSECONDS))

    def ask(self, text: bytes) -> None:
        self.client.transport.send(self.server.transport.peer, (text,))

    def got(self, name: str, peer: Peer | None = None) -> list[bytes]:
        inbox: list[Arrival] = getattr(self, f"{name}_inbox")
        return [frame[0] for a in inbox if isinstance(a, Arrived) and peer in (None, a.peer) for frame in a.frames]

    def back(self, name: str, reason: str) -> list[bytes]:
        inbox: list[Arrival] = getattr(self, f"{name}_inbox")
        return [f[0] for a in inbox if isinstance(a, Undeliverable) and a.reason == reason for f in a.frames]


def test_short_cut_loses_frames_and_keeps_the_link() -> None:
    """The cut is shorter than the heartbeat timeout, so the next frame arrives at once."""
    pair = Pair()
    rule = partition(pair.network, "client", "server")
    pair.ask(b"lost")
    pair.run(1.4)
    pair.network.remove_rule(rule)
    pair.ask(b"after")
    pair.run(0.002)
    assert pair.got("server") == [b"after"] and rule.hits == 1


@pytest.mark.parametrize("both", [True, False])
@pytest.mark.parametrize("ends", [("client", "server"), ("server", "client")])
def test_long_cut_in_either_direction_breaks_the_link(ends: tuple[str, str], both: bool) -> None:
    """After 2 s, the dialer's frames are held, and returned as unreachable after the connect timeout. The listener no
    longer knows the dialer.
    """
    pair = Pair()
    pair.ask(b"hello")
    pair.run(0.01)
    rule = partition(pair.network, *ends, both=both)
    pair.run(2.0)
    start = pair.kernel.now
    pair.ask(b"held")
    pair.server.transport.send(pair.client.transport.peer, (b"whom?",))
    pair.run(0.99)
    assert not pair.back("client", "unreachable") and pair.back("server", "unknown") == [b"whom?"]
    pair.run(0.02)
    assert pair.back("client", "unreachable") == [b"held"] and pair.kernel.now - start > NANOSECONDS
    assert rule.hits >= 1


def test_link_reconnects_within_one_retry_of_the_heal() -> None:
    """Held frames arrive in order after 100 ms and a round trip."""
    pair = Pair()
    partition(pair.network, "client", "server")
    pair.run(3.0)
    for text in (b"1", b"2", b"3"):
        pair.ask(text)
    heal(pair.network)
    pair.run(0.104)
    assert pair.got("server") == [b"1", b"2", b"3"] and not pair.back("client", "unreachable")


def test_link_that_is_down_causes_no_events() -> None:
    """Dialing a dead address for an hour leaves the world idle."""
    pair = Pair()
    pair.server.crash()
    pair.run(1.0)
    before = pair.kernel.events
    pair.run(3600.0)
    assert pair.kernel.events - before <= 2


def test_crash_is_detected_after_the_data_in_transit() -> None:
    """Frames sent just before the crash arrive. The dialer's link then goes down, and new frames are held."""
    pair = Pair()
    pair.ask(b"hello")
    pair.run(0.01)
    pair.server.transport.send(pair.client.transport.peer, (b"last words",))
    pair.server.crash()
    pair.ask(b"into the void")
    pair.run(0.01)
    pair.ask(b"held")
    pair.run(1.1)
    assert pair.got("client") == [b"last words"]
    assert pair.back("client", "unreachable") == [b"held"]


def test_old_link_reaches_a_restart_at_the_same_address() -> None:
    """The dialer reconnects by itself. The new incarnation has another id, but the link keeps the dialed one."""
    pair = Pair()
    old = pair.server.transport.peer
    pair.server.crash()
    server = pair.start("server", listen=pair.address)
    assert server.transport.bind() == pair.address and server.transport.peer != old and server.incarnation == 1
    pair.run(0.2)
    pair.client.transport.send(old, (b"to whom it may concern",))
    pair.run(0.01)
    assert pair.got("server") == [b"to whom it may concern"]
    server.transport.send(pair.client.transport.peer, (b"me",))
    pair.run(0.01)
    assert pair.got("client", old) == [b"me"]


def test_frozen_receiver_gets_queued_frames_when_it_thaws() -> None:
    """They arrive in order, and a short freeze keeps the link."""
    pair = Pair()
    pair.ask(b"before")
    pair.run(0.01)
    pair.server.freeze()
    pair.ask(b"meanwhile")
    pair.run(1.0)
    assert pair.got("server") == [b"before"]
    pair.server.thaw()
    pair.ask(b"after")
    pair.run(0.01)
    assert pair.got("server") == [b"before", b"meanwhile", b"after"]


def test_frozen_receiver_fills_up_and_then_its_link_breaks() -> None:
    """Frames beyond the high-water mark are returned as full, and the link goes down after 2 s of silence."""
    settings = TransportSettings(connect_timeout_s=1.0, high_water_frames=10)
    pair = Pair(settings)
    pair.server.freeze()
    for number in range(12):
        pair.ask(b"%d" % number)
    pair.run(0.1)
    assert pair.back("client", "full") == [b"10", b"11"]
    pair.run(2.0)
    pair.ask(b"held")
    pair.run(1.1)
    assert pair.back("client", "unreachable") == [b"held"]
    pair.server.thaw()
    pair.run(0.2)
    pair.ask(b"again")
    pair.run(0.01)
    assert pair.got("server") == [b"%d" % n for n in range(10)] + [b"again"]


def test_frozen_receiver_also_has_a_byte_limit() -> None:
    """Large frames beyond it are returned as full, until the receiver has read the earlier ones."""
    pair = Pair(TransportSettings(high_water_bytes=10_000))
    pair.server.freeze()
    for number in range(12):
        pair.ask(b"%d" % number * 1_000 if number < 10 else b"%d" % number * 500)
    pair.run(0.1)
    assert pair.back("client", "full") == [b"10" * 500, b"11" * 500]
    pair.server.thaw()
    pair.run(0.1)
    pair.ask(bytes(10_000))
    pair.run(0.1)
    assert pair.got("server")[-1] == bytes(10_000)


def test_frozen_receiver_gets_a_smaller_buffer_than_a_slow_one() -> None:
    """A receiver that reads nothing for 0.1 s is limited to `STALLED_QUEUE_BYTES`."""
    pair, frame = Pair(), bytes(STALLED_QUEUE_BYTES // 2 + 1)
    pair.server.freeze()
    for _ in range(3):
        pair.ask(frame)
    pair.run(0.1)
    pair.ask(b"no more")
    pair.run(0.1)
    assert pair.back("client", "full") == [b"no more"]
    pair.server.thaw()
    pair.run(0.1)
    pair.ask(b"again")
    pair.run(0.1)
    assert pair.got("server")[-1] == b"again"


def test_hold_rule_fills_a_link_up_to_its_high_water_mark() -> None:
    pair = Pair(TransportSettings(high_water_frames=10))
    rule = pair.network.add_rule(Ends("client", "server"), Hold())
    for number in range(12):
        pair.ask(b"%d" % number)
    pair.run(1.0)
    assert pair.back("client", "full") == [b"10", b"11"] and not pair.got("server")
    pair.network.remove_rule(rule)
    pair.run(0.01)
    assert pair.got("server") == [b"%d" % n for n in range(10)]


def test_dead_process_sends_nothing() -> None:
    """Neither new nor held frames are delivered or returned."""
    pair = Pair()
    peer = pair.server.transport.peer
    pair.client.crash()
    pair.client.transport.send(peer, (b"from beyond",))
    pair.run(3.0)
    assert not pair.got("server") and not pair.client_inbox  # type: ignore[attr-defined]  # set by `start`


def test_frames_arrive_as_equal_bytes() -> None:
    pair = Pair()
    frame: Frame = (b"envelope", b"payload")
    pair.client.transport.send(pair.server.transport.peer, frame)
    pair.run(0.01)
    (arrival,) = pair.server_inbox  # type: ignore[attr-defined]  # set by `start`
    assert arrival == Arrived(pair.client.transport.peer, [(b"envelope", b"payload")])
