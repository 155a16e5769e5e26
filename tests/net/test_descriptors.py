"""A process raises its file descriptor limit, warns when descriptors run out, and keeps running."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import suppress
from subprocess import PIPE, STDOUT

import pytest
import zmq

from palm.net.zmq.transport import ZmqTransport
from tests.support import forked
from tests.support.peer_id import new_peer

EXHAUSTED_SERVER = """
import asyncio, logging, resource, socket, sys
from palm.net.zmq.transport import ZmqTransport
from palm.ports.transport import Peer

logging.basicConfig(stream=sys.stdout, format="%(message)s")

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 128))
    transport, refused = ZmqTransport(Peer("a-peer-with-an-id")), 0
    transport.start(lambda arrivals: None)
    print("soft limit", resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        for number in range(60):
            try:
                transport.connect(Peer(f"peer-with-number-{number}"), address)
            except OSError:
                refused += 1
    print("refused", 0 < refused < 60)
    await transport.aclose()

asyncio.run(main())
"""

COUNT_IO_THREAD_SLEEPS = """
def found():
    for thread in os.listdir("/proc/self/task"):
        with open(f"/proc/self/task/{thread}/comm") as name:
            if name.read().startswith("ZMQbg/IO"):
                return open(f"/proc/self/task/{thread}/status")

def rests(file):
    file.seek(0)
    return int(file.read().split("\\nvoluntary_ctxt_switches:")[1].split()[0])

async def until_it_rests(file, times, counters):
    async with asyncio.timeout(30):
        while not counters.refused_connections:
            await asyncio.sleep(0.01)
        begun = rests(file)
        while rests(file) < begun + times:
            await asyncio.sleep(0.01)
"""
"""This script counts how often ZeroMQ's thread sleeps after a connection was refused. A busy loop never sleeps."""

FULL = f"""
import asyncio, logging, os, resource, sys
{COUNT_IO_THREAD_SLEEPS}
from palm.net.zmq.transport import ZmqTransport
from palm.ports.transport import Peer

logging.basicConfig(stream=sys.stdout, format="%(message)s")

def heard(arrivals, number):
    return sum(len(arrival.frames) for arrival in arrivals if arrival.peer == "a-peer-of-number-%d" % number)

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    transport, arrivals = ZmqTransport(Peer("a-peer-with-an-id")), []
    transport.start(arrivals.extend)
    print(transport.bind(), flush=True)
    while len(arrivals) < 1:
        await asyncio.sleep(0.01)
    thread = found()
    print("one is in", flush=True)
    await until_it_rests(thread, 200, transport.counters)
    print("it rests", flush=True)
    while heard(arrivals, 0) < 101 or not heard(arrivals, 100):
        await asyncio.sleep(0.01)
    print(heard(arrivals, 0))
    await transport.aclose()

asyncio.run(main())
"""


NO_DESCRIPTORS_LEFT = f"""
import asyncio, logging, os, resource, sys
{COUNT_IO_THREAD_SLEEPS}
from palm.net.zmq.transport import ZmqTransport
from palm.ports.transport import Peer

logging.basicConfig(stream=sys.stdout, format="%(message)s")

async def until(peer, arrivals):
    while not any(arrival.peer == peer for arrival in arrivals):
        await asyncio.sleep(0.01)

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    transport, arrivals, files = ZmqTransport(Peer("a-peer-with-an-id")), [], []
    transport.start(arrivals.extend)
    print(transport.bind(), flush=True)
    await until("the-first-of-the-peers", arrivals)
    thread = found()
    try:
        while True:
            files.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        print("all are in use", flush=True)
    await until_it_rests(thread, 20, transport.counters)
    print("it rests", flush=True)
    for file in files:
        os.close(file)
    await until("the-other-of-the-peers", arrivals)
    await transport.aclose()

asyncio.run(main())
"""


def exit_code_of(server: subprocess.Popen[str], peer: zmq.Socket[bytes]) -> int:
    """Return the exit code of a server that exits once it receives from `peer`.

    The greeting is repeated, because it is lost if the server closes the connection.
    """
    for _ in range(600):
        peer.send(b"hello")
        with suppress(subprocess.TimeoutExpired):
            return server.wait(0.1)
    raise AssertionError("the server accepts no new peer")


def test_descriptor_exhaustion_does_not_cause_a_busy_loop() -> None:
    """ZeroMQ would retry `accept` endlessly. The server logs the problem and accepts the peer later."""
    with (
        zmq.Context() as context,
        context.socket(zmq.DEALER) as first,
        context.socket(zmq.DEALER) as other,
        forked.Popen([sys.executable, "-c", NO_DESCRIPTORS_LEFT], stdout=PIPE, stderr=STDOUT, text=True) as server,
    ):
        assert server.stdout is not None
        address = server.stdout.readline().strip()
        for peer, name in ((first, b"the-first-of-the-peers"), (other, b"the-other-of-the-peers")):
            peer.linger, peer.routing_id = 0, name
            peer.connect(address)
            peer.send(b"hello")
            if peer is first:
                assert server.stdout.readline() == "all are in use\n"
        warning_line, rests = (server.stdout.readline() for _ in range(2))
        assert exit_code_of(server, other) == 0, server.stdout.read()
        assert "out of file descriptors" in warning_line and rests == "it rests\n"


def test_listener_out_of_descriptors_warns_and_recovers() -> None:
    """The listener warns early, logs the exhaustion once, stays idle, keeps its existing peers, and accepts new ones
    when descriptors are free.
    """
    command = [sys.executable, "-c", FULL]
    with (
        zmq.Context() as context,
        forked.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as server,
    ):
        assert server.stdout is not None
        address = server.stdout.readline().strip()

        def dial(number: int) -> zmq.Socket[bytes]:
            socket = context.socket(zmq.DEALER)
            socket.linger = 0
            socket.routing_id = b"a-peer-of-number-%d" % number
            socket.connect(address)
            socket.send(b"hello")
            return socket

        first = dial(0)
        losses = first.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        assert server.stdout.readline() == "one is in\n"
        others = [dial(number) for number in range(1, 100)]
        lines = [server.stdout.readline() for _ in range(2)]
        for _ in range(100):
            first.send(b"still here")
        lines.append(server.stdout.readline())
        was_lost = losses.poll(0)
        losses.close(0)
        for peer in others:
            peer.close()
        with dial(100) as last:
            assert exit_code_of(server, last) == 0
        first.close()
        assert not was_lost and server.stdout.read() == "101\n", "the first peer's connection, and its messages"
        assert "of 64 file descriptors are in use" in lines[0]
        assert "out of file descriptors" in lines[1]
        assert lines[2] == "it rests\n"


def test_connect_without_descriptors_fails_after_a_warning() -> None:
    """The soft limit is raised to the hard limit, one warning precedes the first failure, and the process does not
    crash.
    """
    run = forked.run([sys.executable, "-c", EXHAUSTED_SERVER], capture_output=True, text=True, timeout=60)
    assert run.returncode == 0, run.stderr
    limit, warning, refused = run.stdout.splitlines()
    assert (limit, refused) == ("soft limit 128", "refused True")
    assert "of 128 file descriptors are in use" in warning


@pytest.mark.long
def test_client_connects_to_a_thousand_instances() -> None:
    """Every link comes up and uses four descriptors, and none leaks."""

    async def run() -> None:
        transport = ZmqTransport(new_peer())
        transport.start(lambda arrivals: None)
        before = len(os.listdir("/proc/self/fd"))
        with zmq.Context() as context:
            context.set(zmq.MAX_SOCKETS, 2_000)
            listeners = [context.socket(zmq.ROUTER) for _ in range(1_000)]
            for listener in listeners:
                listener.linger = 0
                listener.bind("tcp://127.0.0.1:*")
            baseline = len(os.listdir("/proc/self/fd"))
            peers = {new_peer(): listener.get_string(zmq.LAST_ENDPOINT) for listener in listeners}
            for peer, address in peers.items():
                transport.connect(peer, address)
            while not all(transport.link_state(peer) == "up" for peer in peers):
                await asyncio.sleep(0.02)
            # The far end of each connection is also in this process, and the context uses a few descriptors.
            assert len(os.listdir("/proc/self/fd")) - baseline < 5 * len(peers) + 20
            await transport.aclose()
            for listener in listeners:
                listener.close()
        assert len(os.listdir("/proc/self/fd")) <= before

    asyncio.run(run())
