"""Large frames are split into parts so that they can cross slow links."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import zmq

from palm.wire.fragments import FAST_BYTES, FAST_NS, MIN_PART_BYTES, PART_BYTES
from tests.conformance.ports.transport_world import WAIT_TIMEOUT_S, arrived
from tests.support.planted import planted
from tests.support.proxy import LinkProxy
from tests.support.zmq_world import ZmqWorld, new_peer

RATE = 1_000_000
LARGE = bytes(range(256)) * (10 * 1024)
"""2.5 MiB takes longer to send than the heartbeat timeout, and is under the tests' frame size limit."""


async def frame_arrives(rate: int = RATE, *, was_fast: bool = False) -> bool:
    """Send a large frame in both directions at once, and return whether both arrive without a reconnection.

    With `was_fast`, the link carries other frames at full speed a second earlier.
    """
    async with ZmqWorld() as world:
        server, client = await world.member("server"), await world.member("client")
        proxy = LinkProxy(server.transport.bind().removeprefix("tcp://"))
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
                assert await world.run_until(lambda: both_there() or proxy.connections > 1, WAIT_TIMEOUT_S)

            def both_there() -> bool:
                there, back = server.inbox.received()[1:], client.inbox.received()
                return len(there) == len(back) == sent and there == back == [large] * sent

            if was_fast:
                while sent * len(LARGE) < 2 * FAST_BYTES:
                    await send_each_way()
                proxy.rate = rate
                await world.sleep(1.1 * FAST_NS / 1e9)
            await send_each_way()
            return proxy.connections == 1


def test_large_frame_crosses_a_slow_link() -> None:
    """The frame has 2.5 MiB, and the link carries 1 MB/s."""
    assert asyncio.run(frame_arrives())


def test_unsplit_large_frame_breaks_a_slow_link() -> None:
    """libzmq drops the connection while the single part is in transit."""
    with planted("large-frames-in-one-part"):
        assert not asyncio.run(frame_arrives())


def test_large_frame_crosses_a_link_that_has_slowed_down() -> None:
    """Parts grow while the link is fast, and one of that size would now take 2 s."""
    assert asyncio.run(frame_arrives(RATE // 2, was_fast=True))


def test_split_payload_has_size_limits() -> None:
    """The parts together must fit the frame limit, and only the last may be small. Violations are counted and dropped,
    and the next frame arrives.
    """

    async def run() -> None:
        async with ZmqWorld() as world:
            server, peer, part = await world.member("server"), new_peer("stranger"), b"x" * MIN_PART_BYTES
            with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
                socket.linger = 0
                socket.routing_id = peer.encode()
                socket.connect(server.transport.bind())
                max_parts = world.max_frame_bytes // MIN_PART_BYTES
                for parts in ([part] * (max_parts + 1), [part, part[1:], part], [part] * max_parts, [part, b"", b""]):
                    socket.send_multipart([b"", *parts])
                socket.send(b"end")
                await arrived(world, server, peer, [(b"", part * max_parts), (b"end",)])
                assert server.transport.counters.bad_frames == 3

    asyncio.run(run())


def test_large_payload_travels_in_parts() -> None:
    async def run() -> None:
        async with ZmqWorld() as world:
            server, peer = await world.member("server"), new_peer("reader")
            address = server.transport.bind()
            with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
                socket.linger = 0
                socket.routing_id = peer.encode()
                socket.connect(address)
                socket.send(b"hello")
                await arrived(world, server, peer, [(b"hello",)])
                server.transport.send(peer, (b"large", LARGE))
                got = await asyncio.to_thread(socket.recv_multipart)
                assert got[0] == b"large" and b"".join(got[1:]) == LARGE
                assert len(got) == 2 + (len(LARGE) - 1) // PART_BYTES

    asyncio.run(run())
