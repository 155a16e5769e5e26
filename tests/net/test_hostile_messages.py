"""Valid ZeroMQ traffic that violates PALM's rules for parts, routing ids and socket types."""

from __future__ import annotations

import re
from typing import Iterator

import pytest
import zmq
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.net.zmq import reader as zmq_reader
from palm.ports.transport import Arrived, Frame, Peer
from tests.support.examples import ALL
from tests.support.zmq_world import HostileTarget, new_peer

Parts = list[bytes]
messages = st.lists(st.lists(st.binary(max_size=100), min_size=1, max_size=7), min_size=1, max_size=20)
routing_ids = st.one_of(st.binary(min_size=1, max_size=255), st.from_regex(rb"[A-Za-z0-9_-]{10,70}\n?", fullmatch=True))
END: Parts = [b"the last message"]


@pytest.fixture(scope="module")
def target() -> Iterator[HostileTarget]:
    with HostileTarget() as target:
        yield target


@pytest.fixture(scope="module")
def context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    with zmq.Context() as context:
        yield context


def raw_peer(
    context: zmq.Context[zmq.Socket[bytes]], target: HostileTarget, routing_id: bytes, kind: int = zmq.DEALER
) -> zmq.Socket[bytes]:
    socket = context.socket(kind)
    socket.linger = 0
    socket.routing_id = routing_id
    socket.reconnect_ivl = -1
    socket.connect(f"tcp://127.0.0.1:{target.port}")
    return socket


def frames_of(sent: list[Parts]) -> list[Frame]:
    """Return the messages that are valid frames, which have one or two parts."""
    return [tuple(parts) for parts in sent if len(parts) <= 2]  # type: ignore[misc]  # the length is checked


@settings(max_examples=1000 if ALL else 80, deadline=None)
@given(sent=messages)
@example(sent=[[b""], [b"", b""], [b""] * 3, [b"x"], [b""] * 200, [b"y", b"z"]])
def test_listener_accepts_only_frames_of_one_or_two_parts(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]], sent: list[Parts]
) -> None:
    """Valid frames arrive in order, and every other message is counted as bad."""
    target.take_arrivals()
    bad_before, peer = target.bad_frames, new_peer("mixer")
    with raw_peer(context, target, peer.encode()) as socket:
        for parts in [*sent, END]:
            socket.send_multipart(parts)
        expected = frames_of([*sent, END])
        got: list[Frame] = []

        def all_there() -> bool:
            got.extend(f for a in target.take_arrivals() if isinstance(a, Arrived) and a.peer == peer for f in a.frames)
            return len(got) >= len(expected)

        target.run_until(all_there)
        target.assert_good_peer_is_served()
        assert got == expected
        assert target.bad_frames - bad_before == len(sent) + 1 - len(expected)


@settings(max_examples=600 if ALL else 50, deadline=None)
@given(sent=messages)
def test_dialer_accepts_only_frames_of_one_or_two_parts(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]], sent: list[Parts]
) -> None:
    member, peer = target.good, new_peer("bad-server")
    bad_before = member.transport.counters.bad_frames
    with context.socket(zmq.ROUTER) as router:
        router.linger = 0
        port = router.bind_to_random_port("tcp://127.0.0.1")
        target.runner.run(dial(target, peer, port))
        assert target.run_until(lambda: bool(router.poll(0)))
        routing_id, _ = router.recv_multipart()
        member.inbox.arrivals.clear()
        for parts in [*sent, END]:
            router.send_multipart([routing_id, *parts])
        expected = frames_of([*sent, END])
        target.run_until(lambda: len(member.inbox.received(peer)) >= len(expected))
        assert member.inbox.received(peer) == expected
        assert member.transport.counters.bad_frames - bad_before == len(sent) + 1 - len(expected)
        target.assert_good_peer_is_served()
        target.runner.run(hang_up(target, peer))


async def dial(target: HostileTarget, peer: Peer, port: int) -> None:
    target.good.transport.connect(peer, f"tcp://127.0.0.1:{port}")
    target.good.transport.send(peer, (b"hello",))


async def hang_up(target: HostileTarget, peer: Peer) -> None:
    target.good.transport.disconnect(peer)


@settings(max_examples=1000 if ALL else 80, deadline=None)
@given(routing_id=routing_ids)
@example(routing_id=b"exactly-16-bytes")
@example(routing_id=b"only-15-bytes--")
@example(routing_id=b"x" * 65)
@example(routing_id=b"ends-with-newline\n")
def test_routing_id_must_be_a_valid_peer_id(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]], routing_id: bytes
) -> None:
    """Frames with any other routing id are counted and dropped."""
    if routing_id[0] == 0:  # reserved: ZeroMQ refuses to set such an id, and generates them for anonymous peers
        routing_id = b"\xff" + routing_id[1:]
    target.take_arrivals()
    bad_before = target.bad_frames
    valid = re.fullmatch(rb"[A-Za-z0-9_-]{16,64}", routing_id) is not None
    with raw_peer(context, target, routing_id) as socket:
        socket.send_multipart([b"hello", b"payload"])
        arrivals = []

        def ended() -> bool:
            arrivals.extend(target.take_arrivals())
            return bool(arrivals) or target.bad_frames > bad_before

        assert target.run_until(ended)
        target.assert_good_peer_is_served()
    if valid:
        assert arrivals == [Arrived(Peer(routing_id.decode()), [(b"hello", b"payload")])]
    assert target.bad_frames - bad_before == (0 if valid else 1)


def test_two_hundred_thousand_parts_are_dropped_in_slices(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]]
) -> None:
    """A message of 200,000 empty parts counts as one bad frame, and timers still run while it is dropped."""
    target.take_arrivals()
    parts, bad_before, peer = 200_000, target.bad_frames, new_peer("hydra")
    turns = 0

    def count_turns_while_it_is_dropped() -> None:
        nonlocal turns
        if not target.server.inbox.received(peer):
            turns += target.bad_frames > bad_before
            loop.call_soon(count_turns_while_it_is_dropped)

    loop = target.runner.get_loop()
    with raw_peer(context, target, peer.encode()) as socket:
        for _ in range(parts - 1):  # `send_multipart` would spend most of the test's time on its flags
            socket.send(b"", zmq.SNDMORE)
        socket.send(b"")
        socket.send(b"after it")
        loop.call_soon(count_turns_while_it_is_dropped)
        assert target.run_until(lambda: bool(target.server.inbox.received(peer)))
    assert turns >= 50
    assert target.bad_frames == bad_before + 1
    assert target.server.inbox.received(peer) == [(b"after it",)]
    target.assert_good_peer_is_served()


def test_part_over_the_limit_closes_the_connection(context: zmq.Context[zmq.Socket[bytes]]) -> None:
    """A part of exactly `max_frame_bytes` still arrives."""
    with HostileTarget() as target:  # not the shared one, which may count other tests' connections late
        peer, limit = new_peer("too-large"), target.world.max_frame_bytes
        with raw_peer(context, target, peer.encode()) as socket:
            socket.send(bytes(limit))
            assert target.run_until(lambda: bool(target.server.inbox.received(peer)))
            monitor = socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
            socket.send(bytes(limit + 1))
            assert target.run_until(lambda: bool(monitor.poll(0)))
            assert target.run_until(lambda: target.server.transport.counters.ended_connections == 1)
            socket.disable_monitor()
            monitor.close(0)
        target.assert_good_peer_is_served()
        assert target.server.inbox.received(peer) == [(bytes(limit),)]


def test_oversized_first_part_is_dropped_unread(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Copying 64 MiB would delay all other peers."""
    target.take_arrivals()
    monkeypatch.setattr(zmq_reader, "MAX_ENVELOPE_BYTES", 10)
    peer, bad_before = new_peer("fat"), target.bad_frames
    with raw_peer(context, target, peer.encode()) as socket:
        for frame in ([b"x" * 11], [b"x" * 11, b"payload"], [b"x" * 10, b"payload" * 10]):
            socket.send_multipart(frame)
        assert target.run_until(lambda: bool(target.server.inbox.received(peer)))
    assert target.server.inbox.received(peer) == [(b"x" * 10, b"payload" * 10)]
    assert target.bad_frames == bad_before + 2


@pytest.mark.parametrize("kind", [zmq.REQ, zmq.ROUTER], ids=["REQ", "ROUTER"])
def test_other_socket_types_do_not_confuse_the_listener(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]], kind: int
) -> None:
    """A REQ socket adds an empty part, and a ROUTER socket cannot send first."""
    target.take_arrivals()
    peer = new_peer("odd-type")
    with raw_peer(context, target, peer.encode(), kind) as socket:
        if kind == zmq.REQ:
            socket.send(b"question")
            assert target.run_until(lambda: bool(target.server.inbox.received(peer)))
            assert target.server.inbox.received(peer) == [(b"", b"question")]
        for _ in range(10):
            target.assert_good_peer_is_served()


def test_new_connection_replaces_an_old_one_with_the_same_id(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]]
) -> None:
    """A peer may reconnect before its old connection is known to be dead. Both directions then use the new
    connection.
    """
    peer = new_peer("back-again")
    with raw_peer(context, target, peer.encode()) as old:
        old.send(b"first life of the link")
        assert target.run_until(lambda: bool(target.server.inbox.received(peer)))
        with raw_peer(context, target, peer.encode()) as new:
            new.send(b"second")
            assert target.run_until(lambda: (b"second",) in target.server.inbox.received(peer))
            target.server.transport.send(peer, (b"answer",))
            assert target.run_until(lambda: bool(new.poll(0)))
            assert new.recv() == b"answer" and not old.poll(0)
    target.assert_good_peer_is_served()


def test_peer_recovers_after_an_impostor_disconnects(
    target: HostileTarget, context: zmq.Context[zmq.Socket[bytes]]
) -> None:
    """An impostor that knows a peer's id can disrupt it (only CURVE prevents that), but only while connected."""
    with raw_peer(context, target, target.good.peer.encode()) as thief:
        thief.send(b"it is me")
        assert target.run_until(lambda: (b"it is me",) in target.server.inbox.received(target.good.peer))
    target.good.inbox.arrivals.clear()

    def served_again() -> bool:
        target.good.transport.send(target.server.peer, (b"and now?",))
        return (b"and now?",) in target.good.inbox.received(target.server.peer)

    assert target.run_until(served_again)
    target.take_arrivals()
