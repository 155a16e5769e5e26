"""Opening, closing and settings of the real transport."""

from __future__ import annotations

import asyncio
import gc
import os
import threading

import psutil
import pytest

from palm.errors import BadRequest
from palm.net.zmq.transport import TransportSettings, ZmqTransport
from palm.ports.transport import Frame, Peer
from tests.conformance.ports.transport import Inbox, echo_with, linked
from tests.conformance.ports.transport_world import WAIT_TIMEOUT_S
from tests.support.zmq_world import ZmqWorld, new_peer


def test_repeated_open_and_close_leaks_nothing() -> None:
    """Descriptor and thread counts do not grow over fifty pairs of transports that exchange a large payload."""

    async def live() -> None:
        async with ZmqWorld() as world:
            server, client = await linked(world)
            server.inbox.react = echo_with(server)
            question: Frame = (b"question", bytes(100_000))
            client.transport.send(server.peer, question)
            client.transport.connect(new_peer("nobody"), world.reserve())
            client.transport.send(new_peer("unknown"), (b"back",))
            assert await world.run_until(lambda: client.inbox.received() == [question], WAIT_TIMEOUT_S)

    def held() -> tuple[int, int]:
        return psutil.Process().num_fds(), psutil.Process().num_threads()

    async def open_and_close() -> None:
        await live()  # the first large payload starts pyzmq's collector thread, which never exits
        before = held()
        for _ in range(50):
            await live()
        # An unrelated thread may start meanwhile, but a real leak would appear fifty times.
        assert all(now - then < 25 for now, then in zip(held(), before, strict=True))

    asyncio.run(open_and_close())


def test_close_is_quick_with_unreachable_peers() -> None:
    """Without linger, `aclose` does not wait for frames held on twenty dead links."""

    async def run() -> float:
        async with ZmqWorld() as world:
            member = await world.member("client")
            for number in range(20):
                peer = new_peer(f"gone-{number}")
                member.transport.connect(peer, world.reserve())
                member.transport.send(peer, (b"held", bytes(1_000_000)))
            start = asyncio.get_running_loop().time()
            await member.transport.aclose()
            assert len(member.inbox.returned(reason="closed")) == 20
            return asyncio.get_running_loop().time() - start

    assert asyncio.run(run()) < 5.0


def test_concurrent_closes_both_wait_for_completion() -> None:

    async def run() -> None:
        before = psutil.Process().num_fds()
        transport = ZmqTransport(new_peer("closing"))
        transport.start(Inbox())
        transport.bind()
        await asyncio.gather(transport.aclose(), transport.aclose())
        assert psutil.Process().num_fds() == before
        assert "zmq-term" not in {thread.name for thread in threading.enumerate()}

    asyncio.run(run())


def test_unstarted_transport_opens_no_descriptors() -> None:

    async def run() -> None:
        before = psutil.Process().num_fds()
        transport = ZmqTransport(new_peer("unborn"))
        assert psutil.Process().num_fds() == before
        await transport.aclose()

    asyncio.run(run())


def test_unclosed_transport_warns_without_blocking_garbage_collection() -> None:
    """A transport can be dropped without `aclose`, for example after an exception."""

    async def forget() -> None:
        transport = ZmqTransport(new_peer("forgotten"))
        transport.start(Inbox())
        transport.bind()
        transport.connect(new_peer("nobody"), "tcp://127.0.0.1:1")

    with pytest.warns(ResourceWarning, match="never closed"):
        asyncio.run(forget())
        gc.collect()


def test_peers_can_dial_the_advertised_address() -> None:
    """A listener on all interfaces advertises the configured host with the port that the system chose."""

    async def run() -> None:
        async with ZmqWorld() as world:
            settings = TransportSettings(bind_host="0.0.0.0", advertise_host="127.0.0.1")
            listener, inbox = ZmqTransport(new_peer("everywhere"), settings), Inbox()
            listener.start(inbox)
            address = listener.bind()
            assert address.startswith("tcp://127.0.0.1:") and address == listener.bind()
            client = await world.member("client")
            client.transport.connect(listener.peer, address)
            client.transport.send(listener.peer, (b"hello",))
            assert await world.run_until(lambda: inbox.received() == [(b"hello",)], WAIT_TIMEOUT_S)
            await listener.aclose()

    asyncio.run(run())


@pytest.mark.parametrize("wildcard", ["*", "0.0.0.0", "::"])
def test_wildcard_bind_requires_an_advertised_host(wildcard: str) -> None:
    with pytest.raises(BadRequest, match="advertise_host"):
        TransportSettings(bind_host=wildcard)


def test_bind_error_names_the_endpoint() -> None:
    """The transport remains usable afterwards."""

    async def run() -> None:
        transport = ZmqTransport(new_peer("homeless"), TransportSettings(bind_host="192.0.2.1"))
        transport.start(Inbox())
        with pytest.raises(OSError, match=r"cannot listen on tcp://192\.0\.2\.1:"):
            transport.bind()
        await transport.aclose()

    asyncio.run(run())


def test_forked_child_cannot_send() -> None:
    """Inherited sockets would accept frames and never send them, so the child gets an error instead."""

    async def run() -> int:
        async with ZmqWorld() as world:
            server, client = await linked(world)
            child = os.fork()
            if child == 0:
                try:
                    client.transport.send(server.peer, (b"from the child",))
                except AssertionError:
                    os._exit(7)
                os._exit(0)
            _, status = os.waitpid(child, 0)
            return os.waitstatus_to_exitcode(status)

    assert asyncio.run(run()) == 7


def test_bidirectional_burst_strands_no_frame() -> None:
    """ZeroMQ's descriptors are edge-triggered, so any mix of sends and arrivals could lose a wakeup."""

    async def run() -> None:
        async with ZmqWorld() as world:
            server, client = await linked(world)
            server.inbox.react = echo_with(server)
            sent: list[Frame] = []
            for round_ in range(300):
                for number in range(round_ % 7 + 1):
                    sent.append((b"%d.%d" % (round_, number),))
                    client.transport.send(server.peer, sent[-1])
                if round_ % 3 == 0:
                    await asyncio.sleep(0)
                if round_ % 5 == 0:
                    server.transport.send(Peer("nobody-of-this-name"), (b"back",))
                if round_ % 11 == 0:
                    assert await world.run_until(lambda: len(client.inbox.received()) == len(sent), WAIT_TIMEOUT_S), (
                        "a frame is stranded"
                    )
            assert await world.run_until(lambda: len(client.inbox.received()) == len(sent), WAIT_TIMEOUT_S)
            assert client.inbox.received() == sent

    asyncio.run(run())


def test_link_can_be_reopened_immediately() -> None:
    """ZeroMQ releases a closed link's monitor asynchronously, so the next monitor needs a new name."""

    async def run() -> None:
        async with ZmqWorld() as world:
            client = await world.member("client")
            peer, address = new_peer("nobody"), world.reserve()
            for _ in range(500):
                client.transport.connect(peer, address)
                client.transport.disconnect(peer)

    asyncio.run(run())
