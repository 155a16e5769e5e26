"""A channel and the edge-triggered descriptor of its socket."""

from __future__ import annotations

import asyncio
import select
from typing import Awaitable, Callable

import zmq

from palm.net.zmq.channel import ZmqChannel
from palm.net.zmq.reader import FrameReader
from palm.net.zmq.send_backlog import SendBacklog
from palm.ports.transport import Arrived, TransportCounters
from palm.wire.codec import MAX_TABLE_BYTES
from palm.wire.fragments import Fragmenter
from tests.conformance.ports.transport import Inbox
from tests.conformance.ports.transport_world import WAIT_TIMEOUT_S
from tests.support.zmq_world import ZmqWorld, new_peer

Body = Callable[[ZmqChannel, zmq.Socket[bytes], Inbox], Awaitable[None]]
PEER = new_peer("far-end")


def with_a_channel(body: Body) -> None:
    """Run `body` with a channel on a dialing socket, the ROUTER at its far end, and the channel's sink."""

    async def run() -> None:
        with zmq.Context() as context, context.socket(zmq.ROUTER) as far, context.socket(zmq.DEALER) as near:
            far.linger = near.linger = 0
            near.routing_id = b"near"
            near.connect(f"tcp://127.0.0.1:{far.bind_to_random_port('tcp://127.0.0.1')}")
            near.send(b"hello")
            far.recv_multipart()
            inbox = Inbox()
            channel = ZmqChannel(near, FrameReader(near, TransportCounters(), 1 << 20, dialed=PEER), 4, inbox)
            await body(channel, far, inbox)
            channel.close()

    asyncio.run(run())


def test_frame_is_delivered_when_a_send_consumes_the_read_signal() -> None:
    """`send` can consume the only edge of the descriptor."""

    async def body(channel: ZmqChannel, far: zmq.Socket[bytes], inbox: Inbox) -> None:
        await asyncio.sleep(0)
        far.send_multipart([b"near", b"arrives"])
        readable, _, _ = select.select([channel.socket.fileno()], [], [], 5)
        assert readable, "the frame never arrived"
        while select.select([channel.socket.fileno()], [], [], 0)[0]:
            channel.try_send((b"eats the signal",), SendBacklog(1 << 20), Fragmenter())
        assert await ZmqWorld().run_until(lambda: bool(inbox.arrivals), WAIT_TIMEOUT_S)
        assert inbox.arrivals == [Arrived(PEER, [(b"arrives",)])]

    with_a_channel(body)


def test_callbacks_run_between_drains() -> None:
    """Other callbacks of the loop run however fast frames arrive."""

    async def body(channel: ZmqChannel, far: zmq.Socket[bytes], inbox: Inbox) -> None:
        loop, drains_seen, sent = asyncio.get_running_loop(), [0], 200

        def send_two_more_and_look() -> None:
            nonlocal sent
            drains_seen.append(len(inbox.batches))
            if sent < 1000:
                for _ in range(2):
                    far.send_multipart([b"near", b"%d" % sent])
                    sent += 1
                loop.call_soon(send_two_more_and_look)

        for number in range(sent):
            far.send_multipart([b"near", b"%d" % number])
        loop.call_soon(send_two_more_and_look)
        assert await ZmqWorld().run_until(lambda: len(inbox.received()) == 1000, WAIT_TIMEOUT_S)
        assert inbox.received() == [(b"%d" % number,) for number in range(1000)]
        assert max(inbox.batches) <= 4
        between_turns = [after - before for before, after in zip(drains_seen, drains_seen[1:], strict=False)]
        # Two drains happen if the socket is emptied and signals a new arrival in the same loop iteration.
        assert max(between_turns) <= 2, "no other callback ran between drains"

    with_a_channel(body)


def test_callbacks_run_between_full_frames() -> None:
    """A frame can hold 2,048 results, and processing two in a row blocks a busy loop for half a second."""

    async def body(channel: ZmqChannel, far: zmq.Socket[bytes], inbox: Inbox) -> None:
        for _ in range(50):
            far.send_multipart([b"near", bytes(MAX_TABLE_BYTES)])
        assert await ZmqWorld().run_until(lambda: len(inbox.received()) == 50, WAIT_TIMEOUT_S)
        assert max(inbox.batches) == 1

    with_a_channel(body)


def test_exception_in_the_sink_does_not_stop_delivery() -> None:
    """The loop reports the exception, and both remaining and later frames still arrive."""

    async def body(channel: ZmqChannel, far: zmq.Socket[bytes], inbox: Inbox) -> None:
        reported: list[str] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(str(context["exception"])))

        def fail_once(_: object) -> None:
            if not reported:
                inbox.inside = False
                raise ValueError("a bug in the sink")

        inbox.react = fail_once
        for number in range(10):
            far.send_multipart([b"near", b"%d" % number])
        assert await ZmqWorld().run_until(lambda: len(inbox.received()) == 10, WAIT_TIMEOUT_S)
        assert reported == ["a bug in the sink"]

    with_a_channel(body)
