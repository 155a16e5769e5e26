"""With frozen or non-reading peers, the real transport returns unsendable frames and keeps serving other peers."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from typing import Awaitable, Callable

import zmq

from palm.core.limits import QUEUED_BYTES, STALLED_QUEUE_BYTES
from palm.net.zmq.transport import TransportSettings, ZmqTransport
from palm.ports.transport import Peer
from tests.conformance.ports.transport import Inbox, echo_with, linked
from tests.conformance.ports.transport_world import WAIT_TIMEOUT_S
from tests.support import forked
from tests.support.zmq_world import ZmqWorld, new_peer

KILOBYTE = bytes(1024)


def in_a_world(test: Callable[[ZmqWorld], Awaitable[None]]) -> None:
    async def run() -> None:
        async with ZmqWorld() as world:
            await test(world)

    asyncio.run(run())


def test_frames_for_a_non_reading_listener_are_returned_as_full() -> None:
    """Once ZeroMQ's high-water marks are reached, frames are held for a while and then returned."""

    async def test(world: ZmqWorld) -> None:
        with zmq.Context() as context, context.socket(zmq.ROUTER) as non_reader:
            non_reader.linger, non_reader.rcvhwm = 0, 1
            port = non_reader.bind_to_random_port("tcp://127.0.0.1")
            transport, inbox = transport_with_small_buffers()
            peer = new_peer("deaf-server")
            transport.connect(peer, f"tcp://127.0.0.1:{port}")
            frames = [(b"%d" % number, bytes(65536)) for number in range(400)]
            for frame in frames:
                transport.send(peer, frame)
                await asyncio.sleep(0)
            counters = transport.counters
            assert await world.run_until(lambda: counters.frames_sent + len(inbox.returned()) == 400, WAIT_TIMEOUT_S)
            sent = counters.frames_sent
            assert len(inbox.returned(peer, "full")) == 400 - sent > 0
            waited = [int(frame[0]) for frame in inbox.arrivals[-1].frames]
            assert 0 < len(waited) <= 10 and waited == sorted(waited), "held frames were returned out of order"
            await transport.aclose()

    in_a_world(test)


def transport_with_small_buffers() -> tuple[ZmqTransport, Inbox]:
    inbox = Inbox()
    settings = TransportSettings(connect_timeout_s=0.3, hold_frames=10, high_water_frames=5)
    transport = ZmqTransport(new_peer("short-of-room"), settings)
    transport.start(inbox)
    return transport, inbox


def test_frames_for_a_non_reading_dialer_are_returned_as_full() -> None:
    """The frames come back as soon as the pipe is full, and other peers still get their answers."""

    async def test(world: ZmqWorld) -> None:
        server, good = await linked(world)
        server.inbox.react = echo_with(server)
        with zmq.Context() as context, context.socket(zmq.DEALER) as non_reader:
            non_reader.linger, non_reader.rcvhwm, non_reader.routing_id = 0, 1, b"deaf-and-never-reads"
            non_reader.connect(server.transport.bind())
            non_reader.send(b"hello")
            peer = Peer("deaf-and-never-reads")
            assert await world.run_until(lambda: bool(server.inbox.received(peer)), WAIT_TIMEOUT_S)
            for _ in range(40_000):
                server.transport.send(peer, (KILOBYTE,))
            assert await world.run_until(lambda: bool(server.inbox.returned(peer, "full")), WAIT_TIMEOUT_S)
            assert server.inbox.returned() == server.inbox.returned(peer, "full")
            good.transport.send(server.peer, (b"still served?",))
            assert await world.run_until(lambda: good.inbox.received() == [(b"still served?",)], WAIT_TIMEOUT_S)

    in_a_world(test)


def test_non_reading_peer_costs_at_most_the_high_water_bytes() -> None:
    """Of 200 frames of 1 MiB, only 16 plus the system's buffers are accepted, whichever side dialed."""

    async def test(world: ZmqWorld) -> None:
        member = await world.member("server")
        with zmq.Context() as context, context.socket(zmq.DEALER) as dialer, context.socket(zmq.ROUTER) as listener:
            dialer.linger, dialer.rcvhwm, dialer.routing_id = 0, 1, b"deaf-and-never-reads"
            listener.linger, listener.rcvhwm = 0, 1
            dialer.connect(member.transport.bind())
            dialer.send(b"hello")
            dialed, dialing = new_peer("deaf-server"), Peer("deaf-and-never-reads")
            port = listener.bind_to_random_port("tcp://127.0.0.1")
            member.transport.connect(dialed, f"tcp://127.0.0.1:{port}")
            assert await world.run_until(lambda: bool(member.inbox.received(dialing)), WAIT_TIMEOUT_S)
            assert await world.run_until(lambda: member.transport.link_state(dialed) == "up", WAIT_TIMEOUT_S)
            for peer in (dialed, dialing):
                before = member.transport.counters.bytes_sent
                for number in range(200):
                    member.transport.send(peer, (b"%d" % number, bytes(1 << 20)))
                taken = member.transport.counters.bytes_sent - before
                assert world.high_water_bytes // 2 < taken < 64 << 20
                assert await world.run_until(lambda: bool(member.inbox.returned(peer, "full")), WAIT_TIMEOUT_S)  # noqa: B023

    in_a_world(test)


def test_stalled_peer_gets_a_smaller_buffer_than_a_slow_one() -> None:
    """With a server's default limits, only a peer that keeps reading can have 256 MiB queued."""

    async def test(world: ZmqWorld) -> None:
        transport, inbox = ZmqTransport(new_peer("server")), Inbox()
        transport.start(inbox)
        with zmq.Context() as context, context.socket(zmq.DEALER) as non_reader:
            non_reader.linger, non_reader.rcvhwm, non_reader.routing_id = 0, 1, b"deaf-and-never-reads"
            non_reader.connect(transport.bind())
            non_reader.send(b"hello")
            peer, payload = Peer("deaf-and-never-reads"), bytes(1 << 20)
            assert await world.run_until(lambda: bool(inbox.received(peer)), WAIT_TIMEOUT_S)
            while not inbox.returned(peer, "full"):
                transport.send(peer, (b"", payload))
                await asyncio.sleep(0.001)
            assert STALLED_QUEUE_BYTES < transport.counters.bytes_sent < QUEUED_BYTES // 4
            assert transport.counters.unread_frames == 1
        await transport.aclose()

    in_a_world(test)


FROZEN_SERVER = """
import asyncio
from palm.net.zmq.transport import ZmqTransport
from palm.ports.transport import Arrived, Peer

async def serve():
    transport = ZmqTransport(Peer("server-to-be-frozen"))
    def echo(arrivals):
        for arrival in arrivals:
            if isinstance(arrival, Arrived):
                for frame in arrival.frames:
                    transport.send(arrival.peer, frame)
    transport.start(echo)
    print(transport.bind(), flush=True)
    await asyncio.Event().wait()

asyncio.run(serve())
"""


def test_frozen_peer_becomes_unreachable_and_reconnects() -> None:
    """A stopped process keeps its connection, so heartbeats must detect it. The link recovers when the process
    resumes.
    """
    process = forked.Popen([sys.executable, "-c", FROZEN_SERVER], stdout=subprocess.PIPE, text=True)

    async def test(world: ZmqWorld) -> None:
        assert process.stdout is not None
        address, client, peer = (
            process.stdout.readline().strip(),
            await world.member("client"),
            Peer("server-to-be-frozen"),
        )
        client.transport.connect(peer, address)
        client.transport.send(peer, (b"up",))
        assert await world.run_until(lambda: client.inbox.received() == [(b"up",)], WAIT_TIMEOUT_S)
        os.kill(process.pid, signal.SIGSTOP)
        frozen_at = time.monotonic()
        while not client.inbox.returned(peer, "unreachable"):
            client.transport.send(peer, (b"into the ice",))
            await asyncio.sleep(0.05)
            assert time.monotonic() - frozen_at < 60, "not noticed"
        os.kill(process.pid, signal.SIGCONT)
        thawed_at = time.monotonic()
        while (b"thawed",) not in client.inbox.received():
            client.transport.send(peer, (b"thawed",))
            await asyncio.sleep(0.05)
            assert time.monotonic() - thawed_at < 60, "the link did not reconnect"

    try:
        in_a_world(test)
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()
