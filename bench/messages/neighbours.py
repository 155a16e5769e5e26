"""How much a misbehaving client slows down a well-behaved client of the same server."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time

import psutil
import zmq

from bench.harness.figures import Figure
from bench.harness.processes import Fleet
from palm import Client
from palm.core.limits import MAX_FRAME_BYTES
from palm.core.message import Batch, Header, Hello, Instance, JobId, Peer
from palm.core.route import parse_route
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.record import decode_instance, instances_prefix

PAUSE_S = 0.002
"""The pause between calls of the well-behaved client."""
MIB = 1 << 20


def measure(*, smoke: bool, rounds: int) -> Figure:
    seconds = 1.0 if smoke else 20.0
    table: dict[str, dict[str, float]] = {}
    for name in ("deaf",) if smoke else ("silent", "noise", "at_limit", "over_limit", "deaf", "flood"):
        with Fleet() as fleet:
            etcd = fleet.registry()
            fleet.server("echo", etcd)
            with Client(etcd, timeout=60) as client:
                client.call("echo.echo", b"is it up?")
                server = asyncio.run(_instance(etcd))
                quiet_ms, quiet_bytes = _calls(client, server.pid, seconds / 2)
                more = {"peer": server.peer} if name in ("deaf", "flood") else {}
                fleet.child(f"bench.messages.neighbours:{name}", address=server.address, seconds=seconds, **more)
                beside_ms, most_bytes = _calls(client, server.pid, seconds)
        table[name] = {
            "quiet_p99_ms": round(quiet_ms, 2),
            "p99_ms": round(beside_ms, 2),
            "more_mib": round((most_bytes - quiet_bytes) / MIB),
        }
    worst = max(row["p99_ms"] / row["quiet_p99_ms"] for row in table.values())
    return Figure(
        bench="neighbours",
        unit="times the normal p99, with the worst neighbour",
        palm=worst,
        raw=None,
        ratio=None,
        target="at most 2, and at most 64 MiB of extra memory",
        met=worst <= 2 and all(row["more_mib"] <= 64 for row in table.values()),
        more={"neighbours": table},
    )


async def _instance(etcd: str) -> Instance:
    registry = EtcdRegistry(EtcdSettings(endpoints=(etcd,)))
    [record] = (await registry.get(instances_prefix("palm", "echo"))).records
    await registry.aclose()
    instance = decode_instance(record.key, record.value)
    assert instance is not None
    return instance


def _calls(client: Client, pid: int, seconds: float) -> tuple[float, int]:
    """Make calls for `seconds`, and return their p99 latency (ms) and the server's peak memory."""
    server, took, most_bytes = psutil.Process(pid), [], 0
    end = time.perf_counter() + seconds
    while (started_at := time.perf_counter()) < end:
        client.call("echo.echo", b"x" * 100)
        took.append(time.perf_counter() - started_at)
        most_bytes = max(most_bytes, server.memory_info().rss)
        time.sleep(PAUSE_S)
    return sorted(took)[len(took) * 99 // 100] * 1e3, most_bytes


# -- misbehaving clients, each run in a separate process ---------------------------------------------------------------


def silent(address: str, seconds: float) -> None:
    """Hold 300 idle connections, reopening them periodically."""
    end, host_and_port = time.monotonic() + seconds, _host_and_port(address)
    while time.monotonic() < end:
        connections = [socket.create_connection(host_and_port) for _ in range(300)]
        time.sleep(min(2.5, max(0.0, end - time.monotonic())))
        for connection in connections:
            connection.close()


def noise(address: str, seconds: float) -> None:
    """Open 100 connections per second, and send 3,000 random bytes on each."""
    end, host_and_port = time.monotonic() + seconds, _host_and_port(address)
    while time.monotonic() < end:
        with socket.create_connection(host_and_port) as connection:
            try:
                connection.sendall(os.urandom(3000))
            except ConnectionError:
                pass
        time.sleep(0.01)


def at_limit(address: str, seconds: float) -> None:
    """Send an invalid frame of the maximum allowed size twice per second."""
    _send_often(address, seconds, bytes(MAX_FRAME_BYTES))


def over_limit(address: str, seconds: float) -> None:
    _send_often(address, seconds, bytes(MAX_FRAME_BYTES + 1))


def deaf(address: str, seconds: float, peer: str) -> None:
    """Request 200 MB of results, and read none of them."""
    _ask_and_read_nothing(address, seconds, peer, "echo.large", b"")


def flood(address: str, seconds: float, peer: str) -> None:
    """Send 200 MB at once, and read no replies."""
    _ask_and_read_nothing(address, seconds, peer, "echo.echo", bytes(100_000))


def _ask_and_read_nothing(address: str, seconds: float, peer: str, route: str, payload: bytes) -> None:
    with zmq.Context() as context, _dial(context, address) as dealer:
        own_id = Peer(dealer.get_string(zmq.ROUTING_ID))
        dealer.send(encode_control(Hello(1, Peer(peer), "palm", "deaf")))
        header, codec = Header(JobId(own_id, 1, 1), parse_route(route), 0), Codec()
        for frame in codec.encode([Batch(header, 0, list(range(2000)), [payload] * 2000)]):
            dealer.send_multipart(frame)
        time.sleep(seconds)


def _send_often(address: str, seconds: float, frame: bytes) -> None:
    with zmq.Context() as context, _dial(context, address) as dealer:
        for _ in range(int(2 * seconds)):
            try:
                dealer.send(frame, zmq.NOBLOCK)
            except zmq.Again:  # the server closed the connection
                pass
            time.sleep(0.5)


def _dial(context: zmq.Context[zmq.Socket[bytes]], address: str) -> zmq.Socket[bytes]:
    dealer = context.socket(zmq.DEALER)
    dealer.linger = 0
    dealer.rcvhwm = 1
    dealer.routing_id = secrets.token_hex(10).encode()
    dealer.connect(address)
    return dealer


def _host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    return host, int(port)
