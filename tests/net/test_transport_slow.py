"""Large frames on slow links: they cross in parts, and so they arrive."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import zmq

from palm.lab.planted import planted
from palm.ports.transport import Peer
from palm.real.proxy import Proxy
from palm.wire.fragments import FAST_BYTES, FAST_NS, MIN_PART_BYTES, PART_BYTES, joins
from tests.conformance.ports.transport_world import PATIENCE_S, arrived
from tests.support.zmq_world import ZmqWorld, new_peer

RATE = 1_000_000
LARGE = bytes(range(256)) * (10 * 1024)
"""2.5 MiB: longer on its way than a connection may be silent, and under the tests' limit for frames."""


async def crosses(rate: int = RATE, *, was_fast: bool = False) -> bool:
    """A large frame each way, at the same time; whether they arrive before the connection is given up. With `was_fast`
    others went over the same link a second before, when it was not slow yet."""
    async with ZmqWorld() as world:
        server, client = await world.member("server"), await world.member("client")
        proxy = Proxy(server.transport.bind().removeprefix("tcp://"))
        proxy.rate = None if was_fast else rate
        async with aclosing(proxy):
            proxy.start()
            client.transport.connect(server.peer, f"tcp://{proxy.endpoint}")
            client.transport.send(server.peer, (b"hello",))
            await arrived(world, server, client.peer, [(b"hello",)])
            large, sent = (b"large", LARGE), 0

            async def send_each_way() -> None:
                nonlocal sent
                sent += 1
                client.transport.send(server.peer, large)
                server.transport.send(client.peer, large)
                assert await world.run_until(lambda: both_there() or proxy.connections > 1, PATIENCE_S)

            def both_there() -> bool:
                return server.inbox.received()[1:] == client.inbox.received() == [large] * sent

            if was_fast:
                while sent * len(LARGE) < 2 * FAST_BYTES:
                    await send_each_way()
                proxy.rate = rate
                await world.sleep(1.1 * FAST_NS / 1e9)
            await send_each_way()
            return proxy.connections == 1


def test_a_frame_that_is_long_on_its_way_arrives() -> None:
    """2.5 MiB at 1 MB/s."""
    assert asyncio.run(crosses())


def test_in_one_part_it_would_not() -> None:
    """libzmq gives the connection up while the part is on its way."""
    with planted("large-frames-in-one-part"):
        assert not asyncio.run(crosses())


def test_it_arrives_on_a_link_that_was_fast() -> None:
    """Parts were larger then. One of that size would be 2 s on its way."""
    assert asyncio.run(crosses(RATE // 2, was_fast=True))


def test_a_payload_in_parts_is_bounded() -> None:
    """Together they may have what one frame may have, and only the last one may be small. What is not so is counted and
    dropped, and the next frame arrives."""

    async def run() -> None:
        async with ZmqWorld() as world:
            server, peer, part = await world.member("server"), new_peer("stranger"), b"x" * MIN_PART_BYTES
            with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
                socket.linger = 0
                socket.routing_id = peer.encode()
                socket.connect(server.transport.bind())
                most = world.max_frame_bytes // MIN_PART_BYTES
                for parts in ([part] * (most + 1), [part, part[1:], part], [part] * most, [part, b"", b""]):
                    socket.send_multipart([b"", *parts])
                socket.send(b"end")
                await arrived(world, server, peer, [(b"", part * most), (b"end",)])
                assert server.transport.counters.bad_frames == 3

    asyncio.run(run())


def test_an_earlier_release_gets_a_payload_whole() -> None:
    """Its id does not say that it joins parts."""

    async def run() -> None:
        async with ZmqWorld() as world:
            server = await world.member("server")
            address = server.transport.bind()
            with zmq.Context() as context:
                for peer, parts in (
                    (Peer("earlier-0123456789"), 2),
                    (new_peer("now"), 2 + (len(LARGE) - 1) // PART_BYTES),
                ):
                    with context.socket(zmq.DEALER) as socket:
                        socket.linger = 0
                        socket.routing_id = peer.encode()
                        socket.connect(address)
                        socket.send(b"hello")
                        await arrived(world, server, peer, [(b"hello",)])
                        server.transport.send(peer, (b"large", LARGE))
                        got = await asyncio.to_thread(socket.recv_multipart)
                        assert got[0] == b"large" and b"".join(got[1:]) == LARGE
                        assert len(got) == parts and joins(peer) is (parts > 2)

    asyncio.run(run())
