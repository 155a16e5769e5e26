"""A transport keeps serving a well-behaved peer while its port receives invalid or almost valid ZeroMQ traffic."""

from __future__ import annotations

import socket
import struct
from typing import Iterator

import psutil
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.examples import ALL
from tests.support.zmq_world import HostileTarget

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
"""The greeting of a ZMTP 3.1 peer without security."""


@pytest.fixture(scope="module")
def target() -> Iterator[HostileTarget]:
    with HostileTarget() as target:
        yield target


def ready(socket_type: bytes, routing_id: bytes) -> bytes:
    """Build the READY command that ends the handshake."""
    body = b"\x05READY"
    for name, value in ((b"Socket-Type", socket_type), (b"Identity", routing_id)):
        body += bytes([len(name)]) + name + struct.pack(">I", len(value)) + value
    return b"\x04" + bytes([len(body)]) + body


def part(flags: int, body: bytes) -> bytes:
    """Build a ZMTP frame according to its flags: short or long, command or message, more or last."""
    size = struct.pack(">Q", len(body)) if flags & 2 else struct.pack(">B", len(body) % 256)
    return bytes([flags]) + size + body


def send_raw(target: HostileTarget, data: bytes) -> None:
    with socket.create_connection(("127.0.0.1", target.port), timeout=5) as connection:
        try:
            connection.sendall(data)
        except ConnectionError:  # the server may close the connection midway
            pass


@settings(max_examples=1500 if ALL else 100, deadline=None)
@given(data=st.binary(max_size=3000))
def test_random_bytes_are_ignored(target: HostileTarget, data: bytes) -> None:
    """Nothing is delivered, and the good peer's next request is answered."""
    send_raw(target, data)
    target.assert_good_peer_is_served()
    assert target.take_arrivals() == []


parts = st.builds(part, st.integers(0, 255), st.binary(max_size=300))
after_greeting = st.one_of(
    st.binary(max_size=200),
    st.lists(parts, max_size=8).map(b"".join),
    st.builds(
        lambda kind, routing_id, rest: ready(kind, routing_id) + b"".join(rest),
        st.sampled_from([b"DEALER", b"REQ", b"ROUTER", b"PUB", b"", b"NOTHING"]),
        st.binary(max_size=300),
        st.lists(parts, max_size=8),
    ),
)


@settings(max_examples=2500 if ALL else 200, deadline=None)
@given(rest=after_greeting, greeting=st.sampled_from([GREETING, GREETING[:10], GREETING[:40], GREETING[:63] + b"\1"]))
def test_malformed_zmtp_does_not_affect_other_peers(target: HostileTarget, rest: bytes, greeting: bytes) -> None:
    """The bad peer sends a greeting and then violates the protocol at an arbitrary point."""
    send_raw(target, greeting + rest)
    target.assert_good_peer_is_served()


@pytest.mark.parametrize("request_line", [b"GET / HTTP/1.1", b"PRI * HTTP/2.0", b"\x16\x03\x01\x02\x00\x01"])
def test_http_and_tls_greetings_are_dropped(target: HostileTarget, request_line: bytes) -> None:
    for _ in range(20):
        send_raw(target, request_line + b"\r\nHost: x\r\nContent-Length: 100000\r\n\r\n" + b"z" * 100_000)
        target.assert_good_peer_is_served()
    assert target.take_arrivals() == []


def test_silent_connections_are_closed_and_counted(target: HostileTarget) -> None:
    """The good peer is served while 200 connections send nothing."""
    failed_before = target.server.transport.counters.failed_handshakes
    silent = [socket.create_connection(("127.0.0.1", target.port), timeout=10) for _ in range(200)]
    try:
        for _ in range(100):
            target.assert_good_peer_is_served()
        for connection in silent:
            while connection.recv(1000):  # read the server's greeting, then EOF
                pass
    finally:
        for connection in silent:
            connection.close()
    target.assert_good_peer_is_served()
    assert target.server.transport.counters.failed_handshakes - failed_before == 200


def test_oversized_part_is_rejected_before_memory_is_allocated(target: HostileTarget) -> None:
    """A part that announces more than `max_frame_bytes` closes its connection."""
    process = psutil.Process()
    before = process.memory_info().rss
    for announced in (target.world.max_frame_bytes + 1, 1 << 40, (1 << 63) - 1, (1 << 64) - 1):
        giant = GREETING + ready(b"DEALER", b"giant-" * 4) + b"\x02" + struct.pack(">Q", announced) + b"x" * 1000
        with socket.create_connection(("127.0.0.1", target.port), timeout=10) as connection:
            connection.sendall(giant)
            try:
                while connection.recv(1000):
                    pass
            except ConnectionResetError:
                pass
        target.assert_good_peer_is_served()
    assert target.take_arrivals() == []
    assert process.memory_info().rss - before < 32 * 1024 * 1024


def test_hostile_connections_leak_no_descriptors() -> None:
    with HostileTarget() as target:
        before = psutil.Process().num_fds()
        for number in range(1000):
            send_raw(target, (GREETING + ready(b"DEALER", b"visitor-%08d" % number))[: number % 150])
        assert target.run_until(lambda: psutil.Process().num_fds() <= before), "connections are still open"
        target.assert_good_peer_is_served()
