"""Conformance checks for `palm.ports.transport.GuardedTransport`: non-members are kept out, whatever id they claim."""

from __future__ import annotations

from typing import Awaitable, Callable, Protocol, cast

from palm.ports.transport import Address, Frame, GuardedTransport, Peer
from tests.conformance.ports.transport_world import WAIT_TIMEOUT_S, Member, World, arrived, echo_with, linked, numbered


class GuardWorld(World, Protocol):
    """A world whose listeners accept only members if `guarded` is set. Peers in `outsiders` are not members."""

    guarded: bool
    outsiders: set[Peer]

    def may_join(self, peer: Peer) -> bool: ...


GuardCheck = Callable[[GuardWorld], Awaitable[None]]


def guarded(member: Member) -> GuardedTransport:
    return cast(GuardedTransport, member.transport)


async def check_outsider_is_rejected_until_it_may_join(world: GuardWorld) -> None:
    """An outsider's frames are returned to it. Once admitted, it gets in without another `connect`."""
    server, client = await linked(world)
    world.outsiders.add(client.peer)
    client.transport.send(server.peer, (b"let me in",))
    assert await world.run_until(lambda: bool(client.inbox.returned(server.peer, "unreachable")), WAIT_TIMEOUT_S)
    assert not server.inbox.arrivals and client.transport.link_state(server.peer) == "down"
    world.outsiders.clear()
    assert await world.run_until(lambda: client.transport.link_state(server.peer) == "up", WAIT_TIMEOUT_S)
    client.transport.send(server.peer, (b"thanks",))
    await arrived(world, server, client.peer, [(b"thanks",)])


async def check_revoked_peer_is_cut_off_on_an_open_link(world: GuardWorld) -> None:
    """No more frames pass in either direction, and other peers are unaffected."""
    server, client = await linked(world)
    other = await world.member("other")
    other.transport.connect(server.peer, server.transport.bind())
    server.inbox.react = echo_with(server)
    for member in (client, other):
        member.transport.send(server.peer, (b"member",))
        await arrived(world, member, server.peer, [(b"member",)])
    world.outsiders.add(client.peer)
    server.transport.send(client.peer, (b"secret",))
    for member in (client, other):
        member.transport.send(server.peer, (b"after",))
    await arrived(world, other, server.peer, [(b"member",), (b"after",)])
    assert client.inbox.received() == [(b"member",)] == server.inbox.received(client.peer)
    assert server.inbox.returned(client.peer, "unknown") == [(b"secret",)]


async def check_unencrypted_dialer_is_rejected(world: GuardWorld) -> None:
    """If the dialer lacks the listener's key, nothing arrives in either direction."""
    server, client = await linked(world)
    client.transport.disconnect(server.peer)
    client.transport.connect(server.peer, _open(server.transport.bind()))
    client.transport.send(server.peer, (b"in clear",))
    assert await world.run_until(lambda: bool(client.inbox.returned(server.peer, "unreachable")), WAIT_TIMEOUT_S)
    assert not server.inbox.arrivals


async def check_listener_with_another_key_is_rejected(world: GuardWorld) -> None:
    """The process that now has the port does not have the key named in the address."""
    server, client = await linked(world)
    other = await world.member("other")
    key = other.transport.bind().partition("://")[2].partition("@")[0]
    scheme, _, host_and_port = _open(server.transport.bind()).partition("://")
    client.transport.connect(other.peer, f"{scheme}://{key}@{host_and_port}")
    client.transport.send(other.peer, (b"for the other",))
    assert await world.run_until(lambda: bool(client.inbox.returned(other.peer, "unreachable")), WAIT_TIMEOUT_S)
    assert not server.inbox.arrivals and not other.inbox.arrivals


async def check_guard_can_be_toggled_under_load(world: GuardWorld) -> None:
    """Frames flow in both directions while the listener is guarded and opened again. Each arrives once, through the old
    or the new address.
    """
    world.guarded = False
    server, client = await linked(world)
    server.inbox.react = echo_with(server)
    sent: list[Frame] = numbered(600)
    for number, frame in enumerate(sent):
        if number in (200, 400):
            address = guarded(server).guard(world.may_join if number == 200 else None)
            assert address == server.transport.bind()
            client.transport.connect(server.peer, address)
        client.transport.send(server.peer, frame)
        if number % 20 == 0:
            await world.sleep(0.02)
        if number in (399, 599):
            await _answered(world, client, number + 1)
            assert await world.run_until(lambda: client.transport.link_state(server.peer) == "up", WAIT_TIMEOUT_S)
            assert guarded(server).previous_links == 1, "the previous link must stay open for a while"
            if number == 399:
                assert await world.run_until(lambda: not guarded(server).previous_links, WAIT_TIMEOUT_S)
            assert await guarded(server).close_previous_listener() == server.transport.bind()
    assert sorted(server.inbox.received()) == sorted(client.inbox.received()) == sorted(sent)
    client.transport.send(server.peer, (b"by the last address",))
    assert await world.run_until(lambda: (b"by the last address",) in client.inbox.received(), WAIT_TIMEOUT_S)
    await world.sleep(0.5)  # a refusal is noticed within 0.3 s
    assert not client.inbox.gone, "a listener that moved was reported as gone"


async def _answered(world: GuardWorld, client: Member, frames: int) -> None:
    assert await world.run_until(lambda: len(client.inbox.received()) == frames, WAIT_TIMEOUT_S)


def _open(address: Address) -> Address:
    scheme, _, rest = address.partition("://")
    return f"{scheme}://{rest.rpartition('@')[2]}"


CHECKS: tuple[GuardCheck, ...] = tuple(check for name, check in vars().items() if name.startswith("check_"))
"""All checks, in definition order."""
