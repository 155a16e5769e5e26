"""Authenticated links on real sockets: keys, peer ids and a failing admission callback."""

from __future__ import annotations

import asyncio
import copy
import pickle

import pytest

from palm.net.zmq.keys import KeyPair, peer_of
from palm.net.zmq.transport import ZmqTransport
from palm.ports.transport import Peer
from tests.conformance.ports.transport import Inbox, Member
from tests.conformance.ports.transport_world import WAIT_TIMEOUT_S, arrived, linked
from tests.support.zmq_world import ZmqWorld


def test_member_that_claims_another_id_is_identified_by_its_key() -> None:
    """The id is derived from the key, so knowing a live peer's id does not allow impersonation."""

    async def run() -> None:
        async with ZmqWorld(guarded=True) as world:
            server, victim = await linked(world)
            keys = KeyPair()
            liar = Member(ZmqTransport(victim.peer, None, keys), Inbox())
            liar.transport.start(liar.inbox)
            world.friends.add(keys.peer)
            try:
                liar.transport.connect(server.peer, server.transport.bind())
                victim.transport.send(server.peer, (b"mine",))
                await arrived(world, server, victim.peer, [(b"mine",)])
                liar.transport.send(server.peer, (b"mine, too",))
                await arrived(world, server, keys.peer, [(b"mine, too",)])
                server.transport.send(victim.peer, (b"yours",))
                await arrived(world, victim, server.peer, [(b"yours",)])
                assert not liar.inbox.arrivals
            finally:
                await liar.transport.aclose()

    asyncio.run(run())


def test_exception_in_admission_callback_rejects_only_that_peer(caplog: pytest.LogCaptureFixture) -> None:

    async def run() -> None:
        async with ZmqWorld(guarded=True) as world:
            server, client = await linked(world)
            odd, later, judge = await world.member("odd"), await world.member("later"), world.may_join
            puzzling = {odd.peer}

            def may_join(peer: Peer) -> bool:
                if peer in puzzling:
                    raise ValueError("no idea")
                return judge(peer)

            server.transport.guard(may_join)  # type: ignore[attr-defined]  # a ZmqTransport
            for member in (odd, later, client):
                member.transport.connect(server.peer, server.transport.bind())
                member.transport.send(server.peer, (b"hello",))
            await arrived(world, server, later.peer, [(b"hello",)])
            puzzling.add(later.peer)
            later.transport.send(server.peer, (b"on a link that is up",))
            await arrived(world, server, client.peer, [(b"hello",)])
            assert await world.run_until(lambda: server.transport.counters.bad_frames == 1, WAIT_TIMEOUT_S)
            assert server.inbox.received(later.peer) == [(b"hello",)] and not server.inbox.received(odd.peer)

    asyncio.run(run())
    assert "no idea" in caplog.text


def test_secret_key_cannot_be_printed_copied_or_pickled() -> None:
    """Errors, logs and other processes can see only the peer id of a key pair."""
    keys = KeyPair()
    assert repr(keys) == str(keys) == f"KeyPair({peer_of(keys.key)})"
    for leave in (pickle.dumps, copy.copy, copy.deepcopy):
        with pytest.raises(TypeError, match="cannot be pickled"):
            leave(keys)


def test_no_frame_is_lost_when_returning_to_an_advertised_port() -> None:
    """A peer switches to each new address while it is sending, and every frame is accounted for."""

    async def run() -> None:
        async with ZmqWorld() as world:
            server, client = await world.member("server", world.reserve()), await world.member("client")
            listener, sent = server.transport, 0
            advertised = listener.bind()

            async def send_for_a_while() -> None:
                nonlocal sent
                for _ in range(200):
                    for _ in range(20):
                        client.transport.send(server.peer, (b"%d" % sent,))
                        sent += 1
                    await asyncio.sleep(0)

            client.transport.connect(server.peer, advertised)
            for _ in range(3):
                client.transport.connect(server.peer, listener.guard(None))
                await send_for_a_while()
                assert await world.run_until(lambda: not listener.previous_links, WAIT_TIMEOUT_S)
                client.transport.connect(server.peer, await listener.close_previous_listener())
                await send_for_a_while()
                assert await world.run_until(lambda: not listener.previous_links, WAIT_TIMEOUT_S)
                assert await listener.close_previous_listener() == advertised

            def has_all() -> bool:
                given_back = client.transport.counters.undeliverable
                return len(server.inbox.received(client.peer)) + given_back == sent

            assert await world.run_until(has_all, WAIT_TIMEOUT_S)

    asyncio.run(run())
