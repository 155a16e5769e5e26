"""A peer that sends faster than we read is throttled through TCP until we catch up."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import zmq
from zmq.utils.monitor import parse_monitor_message

from palm.net.zmq import backpressure, tcp
from palm.net.zmq.backpressure import THROTTLE_ABOVE_BYTES, Backpressure
from palm.net.zmq.reader import FrameReader
from palm.net.zmq.receive_throttle import ReceiveThrottle
from palm.ports.transport import Arrival, Arrived, TransportCounters
from palm.wire.frame import MAX_ENVELOPE_BYTES, Body, pack

CHUNK = bytes(1 << 20)


@contextmanager
def connected(listener: socket.socket) -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_connection(listener.getsockname()) as far, listener.accept()[0] as near:
        far.setblocking(False)
        near.setblocking(False)
        yield far, near


def transfer_chunk(far: socket.socket, near: socket.socket) -> None:
    """Send as much of one chunk as the connection accepts, and drain `near` as ZeroMQ would."""
    for call in (lambda: far.send(CHUNK), lambda: near.recv(len(CHUNK))):
        try:
            call()
        except BlockingIOError:
            pass


def receive_buffer_size(connection: socket.socket) -> int:
    return connection.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)


on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the bytes received on a connection")


@on_linux
def test_only_the_fast_sender_is_throttled_until_reader_catches_up() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with connected(listener) as (fast, near), connected(listener) as (slow, slow_near):
            counters, usual = TransportCounters(), receive_buffer_size(slow_near)
            pressure = Backpressure(port, {near.fileno(), slow_near.fileno()}, counters)
            pressure.after_read(was_emptied=False)
            slow.send(b"hello")
            while tcp.received(near.fileno(), port) <= THROTTLE_ABOVE_BYTES:
                assert receive_buffer_size(near) >= usual
                transfer_chunk(fast, near)
            while receive_buffer_size(near) >= usual:  # the check runs periodically
                pressure.after_read(was_emptied=False)
            assert receive_buffer_size(slow_near) == usual and counters.slowed_connections == 1

            counters.bytes_received += THROTTLE_ABOVE_BYTES
            while receive_buffer_size(near) < usual:
                pressure.after_read(was_emptied=False)
            received = tcp.received(near.fileno(), port)
            while tcp.received(near.fileno(), port) < received + 2 * len(CHUNK):
                transfer_chunk(fast, near)


@on_linux
def test_throttling_ends_when_nothing_is_left_to_read() -> None:
    """Dropped bytes do not count as read, so they can look like a large backlog."""
    with socket.create_server(("127.0.0.1", 0)) as listener, connected(listener) as (fast, near):
        port, usual = listener.getsockname()[1], receive_buffer_size(near)
        pressure = Backpressure(port, {near.fileno()}, TransportCounters())
        pressure.after_read(was_emptied=False)
        while receive_buffer_size(near) >= usual:
            transfer_chunk(fast, near)
            pressure.after_read(was_emptied=False)
        pressure.after_read(was_emptied=True)
        assert receive_buffer_size(near) >= usual


@on_linux
@pytest.mark.parametrize("dropped", [0, 1])
def test_burst_after_a_pause_is_counted_from_its_first_byte(monkeypatch: pytest.MonkeyPatch, dropped: int) -> None:
    """The exception is a frame dropped in the meantime, which could account for the bytes."""
    monkeypatch.setattr(backpressure, "COUNT_VALID_S", 3600)
    with socket.create_server(("127.0.0.1", 0)) as listener, connected(listener) as (fast, near):
        port, usual, counters = listener.getsockname()[1], receive_buffer_size(near), TransportCounters()
        pressure = Backpressure(port, {near.fileno()}, counters)
        pressure.after_read(was_emptied=False)
        pressure.after_read(was_emptied=True)
        while tcp.received(near.fileno(), port) <= THROTTLE_ABOVE_BYTES:
            transfer_chunk(fast, near)
        counters.bad_frames += dropped
        pressure._check(0.0)
        assert (receive_buffer_size(near) < usual) == (not dropped)


def test_descriptors_of_other_connections_are_left_alone() -> None:
    """A descriptor number that ZeroMQ has closed may have been reused."""
    ours, theirs = socket.socketpair()
    with socket.create_server(("127.0.0.1", 0)) as listener, connected(listener) as (far, near), ours, theirs:
        for descriptor in (ours.fileno(), near.fileno(), 1 << 20):
            tcp.hang_up(descriptor, port=1)
            assert tcp.received(descriptor, port=1) == 0
        assert ours.send(b"x") == near.send(b"x") == 1
        tcp.hang_up(near.fileno(), listener.getsockname()[1])
        far.setblocking(True)
        assert far.recv(2) + far.recv(2) == b"x"


def test_new_connections_are_throttled_after_a_huge_part_until_they_send_a_palm_frame() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, connected(listener) as (_, near):
        throttle, usual, one = ReceiveThrottle(listener.getsockname()[1]), receive_buffer_size(near), near.fileno()
        throttle.on_connected(one)
        assert receive_buffer_size(near) == usual
        throttle.on_oversized_part(one)
        throttle.on_disconnected(one)
        with connected(listener) as (_, near):
            one = near.fileno()
            throttle.on_connected(one)
            throttle.on_first_frame(one, b"hello")
            assert receive_buffer_size(near) < usual
            throttle.on_first_frame(one, pack(Body.CONTROL, b"hello"))
            assert receive_buffer_size(near) >= usual and not throttle.throttled


def test_sender_of_an_oversized_part_is_throttled_until_it_sends_a_palm_frame() -> None:
    """The part is dropped unread. ZeroMQ reports which connection it and the following frames came from."""
    greeting, arrivals, wide = pack(Body.CONTROL, b"hello"), list[Arrival](), 1 << 16
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
        port = router.bind_to_random_port("tcp://127.0.0.1")
        counters, throttle = TransportCounters(), ReceiveThrottle(port)
        reader = FrameReader(router, counters, 1 << 26, throttle=throttle)
        dealer.routing_id = b"a-peer-with-an-id"
        with router.get_monitor_socket(zmq.EVENT_ACCEPTED) as monitor:
            dealer.connect(f"tcp://127.0.0.1:{port}")
            connection = parse_monitor_message(monitor.recv_multipart())["value"]
            router.disable_monitor()
        dealer.send(bytes(MAX_ENVELOPE_BYTES + 1), copy=False)
        while not counters.bad_frames:
            assert router.poll(10_000)
            assert reader.read(1) == []
        assert tcp.shrink_buffer(connection, port, wide) < wide
        throttle.on_connected(connection)
        assert list(throttle.throttled) == [connection]
        dealer.send(greeting)
        while not arrivals:
            assert router.poll(10_000)
            arrivals = reader.read(8)
        assert [arrival.frames for arrival in arrivals if isinstance(arrival, Arrived)] == [[(greeting,)]]
        assert not throttle.throttled and tcp.shrink_buffer(connection, port, 1) >= wide
