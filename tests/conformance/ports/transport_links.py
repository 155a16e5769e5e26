"""Checks of link lifecycles and closing; part of `tests.conformance.ports.transport`."""

from __future__ import annotations

from palm.ports.transport import Peer, PeerGone, Undeliverable
from tests.conformance.ports.transport_world import (
    UNKNOWN_PEER,
    WAIT_TIMEOUT_S,
    World,
    arrived,
    echo_with,
    linked,
    numbered,
    returned,
)


async def check_start_order_does_not_matter(world: World) -> None:
    """Frames for a peer that binds only after it was dialed wait, and arrive in order, before those sent later."""
    address = world.reserve()
    server, client = await world.member("server", at=address), await world.member("client")
    client.transport.connect(server.peer, address)
    sent = numbered(20)
    for frame in sent[:10]:
        client.transport.send(server.peer, frame)
    await world.sleep(world.connect_timeout_s / 4)
    assert server.transport.bind() == address
    for frame in sent[10:]:
        client.transport.send(server.peer, frame)
    await arrived(world, server, client.peer, sent)
    assert not client.inbox.arrivals


async def check_dialing_twice_is_dialing_once(world: World) -> None:
    """A second `connect` to the same address does nothing, and held frames still arrive once."""
    address = world.reserve()
    server, client = await world.member("server", at=address), await world.member("client")
    sent = numbered(10)
    for frame in sent:
        client.transport.connect(server.peer, address)
        client.transport.send(server.peer, frame)
    server.transport.bind()
    client.transport.connect(server.peer, address)
    await arrived(world, server, client.peer, sent)


async def check_another_address_replaces_the_link(world: World) -> None:
    """Frames held for the old address go to the new one in order, because they are addressed to the peer."""
    server, client = await world.member("server"), await world.member("client")
    client.transport.connect(server.peer, world.reserve())
    sent = numbered(10)
    for frame in sent[:5]:
        client.transport.send(server.peer, frame)
    client.transport.connect(server.peer, server.transport.bind())
    for frame in sent[5:]:
        client.transport.send(server.peer, frame)
    await arrived(world, server, client.peer, sent)
    assert not client.inbox.arrivals


async def check_disconnect_drops_silently(world: World) -> None:
    """Held frames are discarded and not returned. The peer is then unknown until it is dialed again."""
    address = world.reserve()
    server, client = await world.member("server", at=address), await world.member("client")
    client.transport.connect(server.peer, address)
    client.transport.send(server.peer, (b"dropped",))
    client.transport.disconnect(server.peer)
    server.transport.bind()
    await world.sleep(world.connect_timeout_s + 0.5)
    assert not client.inbox.arrivals and not server.inbox.arrivals
    client.transport.send(server.peer, (b"to nobody",))
    await returned(world, client, server.peer, "unknown", [(b"to nobody",)])
    client.transport.connect(server.peer, address)
    client.transport.send(server.peer, (b"again",))
    await arrived(world, server, client.peer, [(b"again",)])


async def check_disconnect_of_an_unknown_peer_is_harmless(world: World) -> None:
    """`disconnect` does nothing for a peer that is not currently dialed, and incoming links stay open."""
    server, client = await linked(world)
    client.transport.send(server.peer, (b"hello",))
    await arrived(world, server, client.peer, [(b"hello",)])
    server.transport.disconnect(client.peer)
    server.transport.disconnect(UNKNOWN_PEER)
    server.transport.disconnect(UNKNOWN_PEER)
    server.transport.send(client.peer, (b"still here",))
    await arrived(world, client, server.peer, [(b"still here",)])


async def check_a_dialed_peer_that_is_gone_is_never_an_exception(world: World) -> None:
    """After the peer crashes, each frame is lost or returned as "unreachable", in order and not before the connect
    timeout.

    All frames are returned from one timeout after the loss is detected.
    """
    server, client = await linked(world)
    client.transport.send(server.peer, (b"up",))
    await arrived(world, server, client.peer, [(b"up",)])
    await world.crash(server)
    for frame in numbered(20):
        client.transport.send(server.peer, frame)
        await world.sleep(0.05)
    last, sent_at = (b"certainly after the loss",), world.now()
    client.transport.send(server.peer, last)
    assert await world.run_until(lambda: last in client.inbox.returned(), WAIT_TIMEOUT_S), (
        "the last frame was not returned"
    )
    assert world.now() - sent_at >= world.connect_timeout_s * 1e9 * 0.99, "given up before the connect timeout"
    back = client.inbox.returned(server.peer, "unreachable")
    assert back == [frame for frame in [*numbered(20), last] if frame in back], (
        "frames were returned out of order or twice"
    )
    assert len(client.inbox.arrivals) == sum(isinstance(a, Undeliverable) for a in client.inbox.arrivals)


async def check_link_reports_its_state(world: World) -> None:
    """The state is "none" unless the peer is dialed. It becomes "up" once the peer listens, even without traffic, and
    is "down" without a listener or soon after a crash.
    """
    server, client = await world.member("server"), await world.member("client")
    assert client.transport.link_state(server.peer) == "none"
    client.transport.connect(server.peer, server.transport.bind())
    nobody = Peer("nobody-listens-there")
    client.transport.connect(nobody, world.reserve())
    assert await world.run_until(lambda: client.transport.link_state(server.peer) == "up", WAIT_TIMEOUT_S)
    assert client.transport.link_state(nobody) == "down"
    assert server.transport.link_state(client.peer) == "none", "only the dialer has a link state"
    await world.crash(server)
    assert await world.run_until(lambda: client.transport.link_state(server.peer) == "down", WAIT_TIMEOUT_S)
    client.transport.disconnect(server.peer)
    assert client.transport.link_state(server.peer) == "none"


async def check_a_killed_peer_is_gone_at_once(world: World) -> None:
    """The peer's host refuses connections, so dialers and watchers are notified once, long before a missed heartbeat.
    Disconnected and live peers are not reported.
    """
    server, client, leader = await world.member("server"), await world.member("client"), await world.member("leader")
    other = await world.member("other")
    address = server.transport.bind()
    client.transport.connect(server.peer, address)
    client.transport.connect(other.peer, other.transport.bind())
    leader.transport.watch({server.peer: address, other.peer: other.transport.bind()})
    client.transport.send(server.peer, (b"up",))
    await arrived(world, server, client.peer, [(b"up",)])
    await world.sleep(0.1)
    assert not client.inbox.gone and not leader.inbox.gone
    await world.crash(server)
    both_notified = lambda: bool(client.inbox.gone and leader.inbox.gone)  # noqa: E731 a one-line predicate
    assert await world.run_until(both_notified, world.at_once_s), "the crash was not reported at once"
    leader.transport.watch({})
    await world.crash(other)
    assert await world.run_until(lambda: len(client.inbox.gone) == 2, world.at_once_s)
    await world.sleep(0.3)
    assert client.inbox.gone == [PeerGone(server.peer, was_up=True), PeerGone(other.peer, was_up=True)]
    assert leader.inbox.gone == [PeerGone(server.peer, was_up=True)]


async def check_an_address_without_a_listener_proves_no_death(world: World) -> None:
    """A refusal on a link that was never up is reported as such, and the link still comes up once the peer listens."""
    address = world.reserve()
    server, client = await world.member("server", at=address), await world.member("client")
    client.transport.connect(server.peer, address)
    assert await world.run_until(lambda: bool(client.inbox.gone), WAIT_TIMEOUT_S)
    assert client.inbox.gone == [PeerGone(server.peer, was_up=False)]
    server.transport.bind()
    client.transport.send(server.peer, (b"up",))
    await arrived(world, server, client.peer, [(b"up",)])


async def check_a_dialer_that_is_gone_becomes_unknown(world: World) -> None:
    """Frames for a lost dialer are dropped until the loss is detected, and then returned as "unknown"."""
    server, client = await linked(world)
    client.transport.send(server.peer, (b"up",))
    await arrived(world, server, client.peer, [(b"up",)])
    await world.crash(client)
    sent = numbered(50)
    for frame in sent:
        server.transport.send(client.peer, frame)
        await world.sleep(0.1)
        if server.inbox.returned():
            break
    back = server.inbox.returned(client.peer, "unknown")
    assert back, "frames for the dialer are still accepted 5 s after it ended"
    assert server.inbox.returned() == back == [frame for frame in sent if frame in back]


async def check_new_incarnation_at_the_same_address_is_reached(world: World) -> None:
    """The link reconnects and keeps the dialed id, so higher layers must verify the peer's identity. Each frame reaches
    at most one incarnation, in order.
    """
    address = world.reserve()
    old, client = await world.member("server", at=address), await world.member("client")
    old.transport.bind()
    client.transport.connect(old.peer, address)
    client.transport.send(old.peer, (b"up",))
    await arrived(world, old, client.peer, [(b"up",)])
    await world.crash(old)
    new = await world.member("server", at=address)
    assert new.transport.bind() == address
    new.inbox.react = echo_with(new)
    sent = numbered(200)
    for frame in sent:
        client.transport.send(old.peer, frame)
        await world.sleep(0.05)
        if client.inbox.received():
            break
    received = new.inbox.received(client.peer)
    assert received, "nothing reached the new incarnation"
    assert received == [frame for frame in sent if frame in received]
    assert await world.run_until(lambda: client.inbox.received(old.peer) == new.inbox.received(), WAIT_TIMEOUT_S)


async def check_an_address_in_use_cannot_be_bound(world: World) -> None:
    """`bind` raises OSError while another transport has the address, and the member can still dial afterwards."""
    address = world.reserve()
    first, second = await world.member("first", at=address), await world.member("second", at=address)
    assert first.transport.bind() == address
    try:
        second.transport.bind()
    except OSError:
        pass
    else:
        raise AssertionError("two members listen at one address")
    second.transport.connect(first.peer, address)
    second.transport.send(first.peer, (b"hello",))
    await arrived(world, first, second.peer, [(b"hello",)])


async def check_counters_add_up(world: World) -> None:
    """Frames and bytes are counted once by the sender and once by the receiver. Returned frames do not count as
    sent.
    """
    server, client = await linked(world)
    client.transport.send(server.peer, (b"12345",))
    client.transport.send(server.peer, (b"123", b"4567"))
    client.transport.send(UNKNOWN_PEER, (b"back",))
    await arrived(world, server, client.peer, [(b"12345",), (b"123", b"4567")])
    await returned(world, client, UNKNOWN_PEER, "unknown", [(b"back",)])
    client_counters, server_counters = client.transport.counters, server.transport.counters
    assert (client_counters.frames_sent, client_counters.bytes_sent, client_counters.undeliverable) == (2, 12, 1), (
        client_counters
    )
    assert (server_counters.frames_received, server_counters.bytes_received, server_counters.bad_frames) == (
        2,
        12,
        0,
    ), server_counters
    assert (client_counters.frames_received, server_counters.frames_sent) == (0, 0)


async def check_closing_is_idempotent_and_final(world: World) -> None:
    """Held and later frames are returned as "closed", `connect` and `aclose` do nothing, and no more frames arrive."""
    server, client = await linked(world)
    client.transport.send(server.peer, (b"up",))
    await arrived(world, server, client.peer, [(b"up",)])
    client.transport.connect(UNKNOWN_PEER, world.reserve())
    client.transport.send(UNKNOWN_PEER, (b"held",))
    await client.transport.aclose()
    await client.transport.aclose(linger_s=5.0)
    client.transport.connect(UNKNOWN_PEER, world.reserve())
    client.transport.disconnect(server.peer)
    client.transport.send(server.peer, (b"later",))
    assert await world.run_until(lambda: len(client.inbox.returned()) == 2, WAIT_TIMEOUT_S), client.inbox.arrivals
    assert client.inbox.returned(reason="closed") == [(b"held",), (b"later",)]
    assert not client.inbox.received()


async def check_a_close_that_lingers_flushes(world: World) -> None:
    """Held frames are sent within the linger time, even over a link that is not up yet."""
    server, client = await linked(world)
    sent = numbered(500)
    for frame in sent:
        client.transport.send(server.peer, frame)
    await client.transport.aclose(linger_s=5.0)
    await arrived(world, server, client.peer, sent)
    assert not client.inbox.returned()


async def check_a_close_that_lingers_is_bounded(world: World) -> None:
    """If the peer is unreachable, `aclose` returns the held frames after the linger time."""
    client = await world.member("client")
    client.transport.connect(UNKNOWN_PEER, world.reserve())
    client.transport.send(UNKNOWN_PEER, (b"held",))
    start = world.now()
    await client.transport.aclose(linger_s=0.3)
    assert 0.25e9 <= world.now() - start <= 5e9, f"aclose took {(world.now() - start) / 1e9} s"
    assert await world.run_until(lambda: client.inbox.returned(UNKNOWN_PEER, "closed") == [(b"held",)], WAIT_TIMEOUT_S)
