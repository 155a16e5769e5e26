"""Checks that frames are either delivered or returned; part of `tests.conformance.ports.transport`."""

from __future__ import annotations

from palm.errors import PayloadTooLarge
from palm.ports.transport import Arrival, Arrived, Frame, Peer
from tests.conformance.ports.transport_world import (
    UNKNOWN_PEER,
    WAIT_TIMEOUT_S,
    World,
    arrived,
    echo_with,
    frames_from,
    linked,
    numbered,
    returned,
)


async def check_frames_arrive_once_and_in_order(world: World) -> None:
    """Five hundred frames sent in five bursts arrive as they were sent, under the sender's id."""
    server, client = await linked(world)
    sent = numbered(500)
    for start in range(0, 500, 100):
        for frame in sent[start : start + 100]:
            client.transport.send(server.peer, frame)
        await world.sleep(0.005)
    await arrived(world, server, client.peer, sent)


async def check_one_and_two_part_frames_arrive_intact(world: World) -> None:
    """Part counts, empty parts, NUL bytes and a payload of 2 MiB survive, in one sequence; parts are `bytes`."""
    server, client = await linked(world)
    large = bytes(range(256)) * 8192
    sent: list[Frame] = [
        (b"one",), (b"two", b"parts"), (b"empty payload", b""), (b"", b"empty envelope"), (b"",), (b"", b""),
        (b"\x00\x01", large), (b"after the large one",), (large,), (large[:65536], large[:65537]), (b"last", b"\xff"),
    ]  # fmt: skip
    for frame in sent:
        client.transport.send(server.peer, frame)
    await arrived(world, server, client.peer, sent)
    assert all(type(part) is bytes for frame in server.inbox.received() for part in frame), "a part is not bytes"


async def check_a_reply_travels_over_the_dialers_link(world: World) -> None:
    """A listener can send to a dialer by id after receiving a frame from it. The dialer need not listen."""
    server, client = await linked(world)
    client.transport.send(server.peer, (b"question",))
    await arrived(world, server, client.peer, [(b"question",)])
    answers: list[Frame] = [(b"answer",), (b"answer", b"with payload")]
    for answer in answers:
        server.transport.send(client.peer, answer)
    await arrived(world, client, server.peer, answers)


async def check_an_answer_from_inside_the_sink_is_sent(world: World) -> None:
    """`send` may be called from the sink, as in this chain of a hundred echoes."""
    server, client = await linked(world)
    server.inbox.react = echo_with(server)

    def ask_again(arrival: Arrival) -> None:
        if isinstance(arrival, Arrived) and len(client.inbox.received()) < 100:
            client.transport.send(server.peer, (b"%d" % len(client.inbox.received()),))

    client.inbox.react = ask_again
    client.transport.send(server.peer, (b"0",))
    await arrived(world, client, server.peer, numbered(100))


async def check_two_peers_that_dial_each_other_use_their_own_links(world: World) -> None:
    """Each frame arrives once, in order, under its sender's id, although there are two links between the two."""
    left, right = await world.member("left"), await world.member("right")
    left_address, right_address = left.transport.bind(), right.transport.bind()
    left.transport.connect(right.peer, right_address)
    right.transport.connect(left.peer, left_address)
    sent = numbered(200)
    for frame in sent:
        left.transport.send(right.peer, frame)
        right.transport.send(left.peer, frame)
    await arrived(world, right, left.peer, sent)
    await arrived(world, left, right.peer, sent)


async def check_peers_of_one_listener_get_only_their_own_frames(world: World) -> None:
    """Twenty dialers send at once; each gets its own echoes, complete and in order, and nobody else's."""
    server = await world.member("server")
    address = server.transport.bind()
    server.inbox.react = echo_with(server)
    clients = [await world.member(f"client-{number}") for number in range(20)]
    sent: dict[Peer, list[Frame]] = {
        client.peer: [(f"{client.peer} {i}".encode(),) for i in range(50)] for client in clients
    }
    for client in clients:
        client.transport.connect(server.peer, address)
        for frame in sent[client.peer]:
            client.transport.send(server.peer, frame)
    for client in clients:
        await arrived(world, client, server.peer, sent[client.peer])
        assert server.inbox.received(client.peer) == sent[client.peer], f"frames of {client.peer} are mixed up"


async def check_the_sink_gets_at_most_a_drain_of_frames_at_once(world: World) -> None:
    """One call of the sink gets at most `drain` frames, so that timers can run."""
    server, client = await linked(world)
    sent = numbered(5 * world.drain)
    for frame in sent:
        client.transport.send(server.peer, frame)
    await arrived(world, server, client.peer, sent)
    assert max(server.inbox.batches) <= world.drain, f"{max(server.inbox.batches)} frames in one call"


async def check_a_burst_of_ten_thousand_adds_up(world: World) -> None:
    """In a burst far above every high-water mark, each frame arrives or is returned as "full", once and in order."""
    server, client = await linked(world)
    client.transport.send(server.peer, (b"up",))
    await arrived(world, server, client.peer, [(b"up",)])
    sent = numbered(10_000)
    for frame in sent:
        client.transport.send(server.peer, frame)

    def all_ended() -> bool:
        return frames_from(server.inbox, client.peer) + len(client.inbox.returned()) > len(sent)

    await world.run_until(all_ended, WAIT_TIMEOUT_S)
    await world.sleep(0.2)
    got, back = server.inbox.received(client.peer)[1:], client.inbox.returned(server.peer, "full")
    assert len(got) + len(back) == len(sent), f"{len(got)} arrived, {len(back)} came back as full, of {len(sent)}"
    assert _is_merge(got, back, sent), "a frame is lost, duplicated or out of order"


async def check_a_steady_flow_of_ten_thousand_loses_nothing(world: World) -> None:
    """Frames are sent in groups of a hundred, each after the previous group has arrived."""
    server, client = await linked(world)
    sent = numbered(10_000)
    for start in range(0, len(sent), 100):
        for frame in sent[start : start + 100]:
            client.transport.send(server.peer, frame)
        reached = lambda: frames_from(server.inbox, client.peer) >= start + 100  # noqa: B023, E731  used within this turn
        assert await world.run_until(reached, WAIT_TIMEOUT_S), "the flow stopped"
    assert server.inbox.received(client.peer) == sent
    assert not client.inbox.returned()


async def check_frames_for_an_unknown_peer_are_returned(world: World) -> None:
    """Frames for a peer that was never dialed or received from are returned in order, whether or not the sender
    listens.
    """
    listening, mute = await world.member("listening"), await world.member("mute")
    listening.transport.bind()
    sent: list[Frame] = [(b"a",), (b"b", b"with payload"), (b"c",)]
    for member in (listening, mute):
        for frame in sent:
            member.transport.send(UNKNOWN_PEER, frame)
        await returned(world, member, UNKNOWN_PEER, "unknown", sent)


async def check_address_without_a_listener_is_unreachable(world: World) -> None:
    """Frames for an address without a listener are returned oldest first, soon after the connect timeout and never
    before it.
    """
    client, back_at = await world.member("client"), list[int]()
    client.inbox.react = lambda arrival: back_at.append(world.now())
    client.transport.connect(UNKNOWN_PEER, world.reserve())
    ended: list[Frame] = []
    for round_ in range(2):
        sent: list[Frame] = [(b"%d.%d" % (round_, i), b"payload") for i in range(50)]
        start = world.now()
        back_at.clear()
        for frame in sent:
            client.transport.send(UNKNOWN_PEER, frame)
        await returned(world, client, UNKNOWN_PEER, "unreachable", ended := ended + sent)
        first_s, last_s = ((at - start) / 1e9 for at in (back_at[0], back_at[-1]))
        assert first_s >= world.connect_timeout_s * 0.99, f"given up after {first_s} s"
        assert last_s <= world.connect_timeout_s + WAIT_TIMEOUT_S / 2, f"waited {last_s} s"


async def check_invalid_address_is_unreachable(world: World) -> None:
    """An invalid address from a registry record never raises, and other peers are still served."""
    server, client = await linked(world)
    for number, address in enumerate(("", "nonsense", "tcp://", "tcp://127.0.0.1:99999", "sim://", "\0", "a" * 5000)):
        client.transport.connect(Peer(f"a-peer-at-nonsense-{number}"), address)
    client.transport.send(Peer("a-peer-at-nonsense-0"), (b"lost",))
    client.transport.send(server.peer, (b"served",))
    await arrived(world, server, client.peer, [(b"served",)])
    await returned(world, client, Peer("a-peer-at-nonsense-0"), "unreachable", [(b"lost",)])


async def check_frames_beyond_the_hold_limit_are_returned_as_full(world: World) -> None:
    """A link that is down holds the first `hold_frames` frames. The excess is returned first, and the held frames
    later.
    """
    client = await world.member("client")
    client.transport.connect(UNKNOWN_PEER, world.reserve())
    sent = numbered(world.hold_frames + 30)
    for frame in sent:
        client.transport.send(UNKNOWN_PEER, frame)
    assert await world.run_until(lambda: len(client.inbox.returned()) == len(sent), WAIT_TIMEOUT_S)
    assert client.inbox.returned(UNKNOWN_PEER, "full") == sent[world.hold_frames :]
    assert client.inbox.returned(UNKNOWN_PEER, "unreachable") == sent[: world.hold_frames]
    assert client.inbox.returned()[0] == sent[world.hold_frames], "the excess frames were not returned first"


async def check_held_frames_are_bounded_in_bytes(world: World) -> None:
    """Frames beyond `high_water_bytes` are returned at once, and a small frame still fits."""
    client = await world.member("client")
    client.transport.connect(UNKNOWN_PEER, world.reserve())
    payload, fit = bytes(2 << 20), world.high_water_bytes // (2 << 20) - 1
    sent: list[Frame] = [(b"%d" % number, payload) for number in range(fit + 3)]
    for frame in sent:
        client.transport.send(UNKNOWN_PEER, frame)
    client.transport.send(UNKNOWN_PEER, (b"small",))
    assert await world.run_until(lambda: len(client.inbox.returned()) == len(sent) + 1, WAIT_TIMEOUT_S)
    assert client.inbox.returned(UNKNOWN_PEER, "full") == sent[fit:]
    assert client.inbox.returned(UNKNOWN_PEER, "unreachable") == [*sent[:fit], (b"small",)]


async def check_a_steady_flow_of_large_frames_loses_nothing(world: World) -> None:
    """Twice `high_water_bytes` flow in each direction, one frame at a time."""
    server, client = await linked(world)
    server.inbox.react = echo_with(server)
    payload = bytes(2 << 20)
    for number in range(2 * world.high_water_bytes // len(payload)):
        client.transport.send(server.peer, (b"%d" % number, payload))
        has_arrived = lambda: frames_from(client.inbox, server.peer) > number  # noqa: B023, E731  used within this turn
        assert await world.run_until(has_arrived, WAIT_TIMEOUT_S), f"frame {number} did not come back"
        assert client.inbox.received()[-1] == (b"%d" % number, payload)
    assert not client.inbox.returned() and not server.inbox.returned()


async def check_send_never_calls_the_sink(world: World) -> None:
    """Unsendable frames reach the sink later, whether `send` was called from outside or inside the sink."""
    client, unknown = await world.member("client"), Peer("another-unknown-peer")
    client.transport.connect(UNKNOWN_PEER, world.reserve())

    def send_more(arrival: Arrival) -> None:
        if len(client.inbox.arrivals) < 3:
            client.transport.send(unknown, (b"from inside",))  # the Inbox asserts that it is not entered twice

    client.inbox.react = send_more
    for frame in numbered(world.hold_frames + 1):
        client.transport.send(UNKNOWN_PEER, frame)
    client.transport.send(unknown, (b"from outside",))
    assert not client.inbox.arrivals, "send called the sink"
    assert await world.run_until(lambda: (b"from inside",) in client.inbox.returned(), WAIT_TIMEOUT_S)


async def check_a_frame_over_the_limit_is_refused(world: World) -> None:
    """`max_frame_bytes` counts both parts. One byte more raises `PayloadTooLarge`, sends nothing and leaves the link
    usable.
    """
    server, client = await linked(world)
    limit = world.max_frame_bytes
    fits: list[Frame] = [(bytes(limit),), (bytes(100), bytes(limit - 100))]
    too_large: list[Frame] = [(bytes(limit + 1),), (bytes(100), bytes(limit - 99))]
    for good, bad in zip(fits, too_large, strict=True):
        client.transport.send(server.peer, good)
        for peer in (server.peer, UNKNOWN_PEER):
            try:
                client.transport.send(peer, bad)
            except PayloadTooLarge as refusal:
                assert str(limit) in str(refusal) and str(limit + 1) in str(refusal), (
                    f"the error lacks the size or the limit: {refusal}"
                )
            else:
                raise AssertionError("a frame over max_frame_bytes was accepted")
    await arrived(world, server, client.peer, fits)
    assert not client.inbox.arrivals


def _is_merge(one: list[Frame], other: list[Frame], whole: list[Frame]) -> bool:
    """Return whether `whole`, whose frames are distinct, is an order-preserving merge of `one` and `other`."""
    in_one = set(one)
    return one == [f for f in whole if f in in_one] and other == [f for f in whole if f not in in_one]
