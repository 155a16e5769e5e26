"""A server instance on a real port counts invalid frames and keeps serving."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count

import pytest
import zmq
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from palm import Client
from palm.core.message import Batch, Header, JobId, Peer, Ping, Pong
from palm.core.route import parse_route
from palm.dev_registry.registry import EmbeddedRegistry
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.net.host import NetHost
from palm.net.zmq.transport import ZmqTransport
from palm.runtime.server_instance import ServerInstance
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.frame import Body, pack
from tests.core.nodes import hello_to
from tests.support.examples import scaled
from tests.support.peer_id import new_peer


@dataclass
class RunningServer:
    """A server in a thread of this process, and its registry."""

    serving: ServerInstance
    address: str
    etcd: str


@contextmanager
def running_server() -> Iterator[RunningServer]:
    started = threading.Event()
    found: list[RunningServer] = []
    stop: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = []

    async def main() -> None:
        registry = EmbeddedRegistry()
        port = await registry.start("127.0.0.1", 0)
        etcd = f"127.0.0.1:{port}"
        host = NetHost("here", ZmqTransport(new_peer()), EtcdRegistry(EtcdSettings(endpoints=(etcd,))))
        serving = ServerInstance(host, "target", {"echo": lambda message: message})
        address = await serving.start()
        found.append(RunningServer(serving, address, etcd))
        end = asyncio.Event()
        stop.append((asyncio.get_running_loop(), end))
        started.set()
        await end.wait()
        await serving.aclose()
        await registry.aclose()

    thread = threading.Thread(target=lambda: asyncio.run(main()))
    thread.start()
    assert started.wait(20), "the server did not start"
    try:
        yield found[0]
    finally:
        loop, end = stop[0]
        loop.call_soon_threadsafe(end.set)
        thread.join(20)


@pytest.fixture(scope="module")
def running() -> Iterator[RunningServer]:
    with running_server() as server:
        yield server


@pytest.fixture(scope="module")
def attacker(running: RunningServer) -> Iterator[zmq.Socket[bytes]]:
    context = zmq.Context()
    socket = context.socket(zmq.DEALER)
    socket.set(zmq.ROUTING_ID, b"attacker-0123456789")
    socket.set(zmq.LINGER, 0)
    socket.connect(running.address)
    yield socket
    context.destroy(0)


@pytest.fixture(scope="module")
def client(running: RunningServer) -> Iterator[Client]:
    with Client(running.etcd, timeout=20) as client:
        yield client


def _valid_frames(running: RunningServer) -> list[bytes]:
    """Return valid frames for the tests to corrupt."""
    attacker_id = Peer("attacker-0123456789")
    header = Header(JobId(attacker_id, 1, 1), parse_route("target.echo"), 0)
    frames = list(Codec().encode([Batch(header, 0, [0, 1, 2], [b"a", b"b" * 300, b""])]))
    hello = encode_control(hello_to(running.serving.node.peer))
    return [frames[0][0], hello]


def _bad_frames(running: RunningServer) -> int:
    return running.serving.node.counters.bad_frames


PING_NUMBERS = count(1_000)

bodies = st.one_of(
    st.binary(max_size=200),
    st.tuples(st.sampled_from(list(Body)), st.binary(max_size=200)).map(lambda body: pack(*body)),
)


@settings(max_examples=scaled(1500), suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(body=bodies, cut=st.integers(0, 400), flip=st.integers(0, 4000), kind=st.sampled_from(["random", "cut", "flip"]))
def test_random_truncated_and_flipped_frames_do_not_stop_a_server(
    running: RunningServer, attacker: zmq.Socket[bytes], body: bytes, cut: int, flip: int, kind: str
) -> None:
    true = _valid_frames(running)[flip % 2]
    if kind == "cut":
        body = true[: cut % len(true)]
    elif kind == "flip":
        spoiled = bytearray(true)
        spoiled[flip % len(true)] ^= 1 << (flip % 8)
        body = bytes(spoiled)
    attacker.send(body)

    # The server reads a connection in order, so the answer to this ping shows that it has survived the frame.
    number = next(PING_NUMBERS)
    attacker.send(_valid_frames(running)[1])
    attacker.send(encode_control(Ping(number)))
    codec, answer = Codec(), None
    while not (isinstance(answer, Pong) and answer.number == number):
        assert attacker.poll(60_000), f"the server stopped answering after {body!r}"
        answer = codec.decode(tuple(attacker.recv_multipart()))


def test_server_counts_bad_frames_and_keeps_serving(
    running: RunningServer, attacker: zmq.Socket[bytes], client: Client
) -> None:
    before = _bad_frames(running)
    for n in range(3000):
        attacker.send(b"PM" + bytes([n % 256]) * (n % 40))
    answered = client.call("target.echo", b"still here")  # the server reads this after the bad frames
    for _ in range(200):
        if _bad_frames(running) - before == 3000:
            break
        client.call("target.echo", b"?")  # each answer shows that the server has read further
    assert answered == b"still here"
    assert _bad_frames(running) - before == 3000
