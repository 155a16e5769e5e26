"""The driver batches simultaneous sends to a peer, and turns everything that happens into events."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import pytest

from palm.core.effect import Dial, Effect, HangUp, Invoke, Send, SendControl, WatchServer
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    DrainRequested,
    Event,
    InstancesListed,
    Malformed,
    SourceEnded,
    Tick,
)
from palm.core.message import Batch, Control, Failure, Frame, Header, JobId, Over, Payload, Peer, Ping, Status, Welcome
from palm.core.route import parse_route
from palm.ports.transport import Arrival, Arrived
from palm.runtime.driver import MAX_BYTES_PER_ITERATION, Driver
from palm.sim.draws import Fixed
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Link
from palm.sim.transport import SimTransport
from palm.sim.world import World
from palm.testing.harness import Item, items
from palm.wire.codec import MAX_ITEMS, MAX_TABLE_BYTES, Codec
from palm.wire.control import encode_control
from palm.wire.failure import decode_failure
from palm.wire.frame import Body, pack
from tests.support.planted import planted

S = NANOSECONDS
HEADER = Header(JobId(Peer("client-000000000"), 7, 1), parse_route(["one.f", "two.g"]), 0)
OTHER = HEADER.at_stage(1)


class ScriptedNode:
    """A scripted node that calls `respond` for the effects of each event, and records the times that it is given."""

    def __init__(self, respond: Callable[[Event], list[Effect]]) -> None:
        self.deadline: int | None = None
        self.seen: list[tuple[int, Event]] = []
        self.respond = respond

    def handle(self, event: Event, now: int) -> list[Effect]:
        self.seen.append((now, event))
        if isinstance(event, Tick):
            self.deadline = None
        return self.respond(event)

    def events(self, kind: type[Event]) -> list[Event]:
        return [event for _, event in self.seen if isinstance(event, kind)]


class Scene:
    """A node and its driver, linked to `near` and `far`, whose received frames are recorded."""

    def __init__(self) -> None:
        self.world = World(7)
        self.kernel = self.world.kernel
        self.host = self.world.host("me")
        self.world.network.link(Ends("*", "*"), Link(Fixed(1_000_000)))
        self.frames: dict[Peer, list[Frame]] = {}
        self.heard: list[Control | Batch] = []
        self.near, self.far = self.neighbour("near"), self.neighbour("far")
        self.answers: list[list[Effect]] = []
        self.own: list[Effect] = []
        self.node = ScriptedNode(lambda event: self.answers.pop(0) if self.answers else [])
        self.driver = Driver(self.host, self.node, self.own.append)
        self.driver.start()
        self.perform(*(Dial(host.transport.peer, host.transport.bind()) for host in (self.near, self.far)))
        self.run(0.1)
        self.node.seen.clear()

    def neighbour(self, name: str) -> Host:
        host, codec = self.world.host(name), Codec()
        frames = self.frames[host.transport.peer] = []

        def sink(arrivals: list[Arrival]) -> None:
            for arrival in arrivals:
                assert isinstance(arrival, Arrived)
                frames.extend(arrival.frames)
                for frame in arrival.frames:
                    said = codec.decode(frame)
                    self.heard += said if isinstance(said, list) else [said]

        host.transport.start(sink)
        return host

    def run(self, seconds: float) -> None:
        self.kernel.run(self.kernel.now + round(seconds * S))

    def perform(self, *effects: Effect) -> None:
        """Make the node return these effects, and run the world."""
        self.answers.append(list(effects))
        self.driver.post(DrainRequested())
        self.run(0.1)

    def send(self, *sequences: int, to: Host | None = None, header: Header = HEADER, **columns: object) -> Send:
        payloads = [b"%d" % sequence for sequence in sequences]
        return Send((to or self.near).transport.peer, Batch(header, 0, list(sequences), list(payloads), **columns))  # type: ignore[arg-type]

    def frames_received(self, host: Host) -> int:
        return len(self.frames[host.transport.peer])

    def rows(self) -> list[Item]:
        return [item for said in self.heard if isinstance(said, Batch) for item in items(said)]


def test_simultaneous_sends_to_one_peer_share_a_frame() -> None:
    """Batches for two stages are merged in order under their headers."""
    scene = Scene()
    scene.perform(scene.send(0), scene.send(5, header=OTHER), scene.send(1, 2), scene.send(6, header=OTHER))
    assert scene.frames_received(scene.near) == 1
    assert [batch.sequences for batch in scene.heard if isinstance(batch, Batch)] == [[0, 1, 2], [5, 6]]


def test_simultaneous_events_share_a_frame() -> None:
    scene = Scene()
    scene.answers = [[scene.send(0)], [scene.send(1)], [scene.send(2)]]
    for number in range(3):
        scene.driver.post(SourceEnded(number))
    scene.run(0.1)
    assert scene.frames_received(scene.near) == 1 and [item.sequence for item in scene.rows()] == [0, 1, 2]


def test_sends_are_not_delayed_to_fill_a_frame() -> None:
    scene = Scene()
    scene.perform(scene.send(0))
    scene.perform(scene.send(1))
    assert scene.frames_received(scene.near) == 2


def test_frames_are_gathered_per_peer() -> None:
    scene = Scene()
    scene.perform(scene.send(0), scene.send(1, to=scene.far), scene.send(2))
    assert scene.frames_received(scene.near) == scene.frames_received(scene.far) == 1
    assert sorted(item.sequence for item in scene.rows()) == [0, 1, 2]


def test_merged_batches_keep_their_own_columns() -> None:
    """Missing attempts and statuses are filled in, and the highest watermark wins."""
    scene = Scene()
    retried, busy = scene.send(1, attempts=[4]), scene.send(2, statuses=[Status.BUSY])
    retried.batch.watermark = 9
    scene.perform(scene.send(0), retried, busy)
    assert scene.rows() == [Item(0, b"0"), Item(1, b"1", Status.OK, 4), Item(2, b"2", Status.BUSY)]
    [batch] = scene.heard
    assert isinstance(batch, Batch) and batch.watermark == 9


def test_batches_with_different_deadlines_are_not_merged() -> None:
    """Each message keeps its remaining time and its order."""
    scene = Scene()
    scene.perform(scene.send(0, remaining=5 * S), scene.send(1, remaining=2 * S), scene.send(2))
    found = [(batch.sequences, batch.remaining) for batch in scene.heard if isinstance(batch, Batch)]
    assert found == [([0], 5 * S), ([1], 2 * S), ([2], None)]


def test_merged_batches_keep_their_sequences() -> None:
    """This includes ranges with a gap between them."""
    scene = Scene()
    for ranges in ((range(2), range(2, 4)), (range(2), range(3, 5))):
        scene.heard.clear()
        scene.perform(
            *(
                Send(scene.near.transport.peer, Batch(HEADER, 0, sequences_in_batch, [b""] * len(sequences_in_batch)))
                for sequences_in_batch in ranges
            )
        )
        assert [item.sequence for item in scene.rows()] == [*ranges[0], *ranges[1]]


def test_full_frame_is_sent_before_the_step_ends() -> None:
    """Nothing is lost or reordered."""
    scene, size = Scene(), MAX_ITEMS // 8
    counters, sent = scene.host.transport.counters, list[int]()
    batches = [scene.send(*range(start, start + size)) for start in range(0, 12 * size, size)]

    def respond(event: Event) -> list[Effect]:
        sent.append(counters.frames_sent)
        return list(batches) if len(sent) == 1 else []

    scene.node.respond = respond
    scene.driver.post(SourceEnded(1))
    scene.driver.post(SourceEnded(2))
    scene.run(0.1)
    assert sent[1] - sent[0] == 1 and counters.frames_sent - sent[0] == 2
    assert [item.sequence for item in scene.rows()] == list(range(12 * size))


def test_merging_leaves_no_small_frame_behind() -> None:
    scene, size = Scene(), MAX_ITEMS * 2 // 5
    counters = scene.host.transport.counters
    batches = [scene.send(*range(start, start + size)) for start in range(0, 6 * size, size)]
    scene.node.respond = lambda event: list(batches)
    before = counters.frames_sent
    scene.driver.post(SourceEnded(1))
    scene.run(0.1)
    assert counters.frames_sent - before == 3 and [item.sequence for item in scene.rows()] == list(range(6 * size))


def test_heartbeats_continue_during_large_sends() -> None:
    """256 MiB of results are sent over many loop iterations, and nothing overtakes them on their link. Closing the
    driver flushes the rest.
    """
    scene = Scene()
    count, size = 40, MAX_BYTES_PER_ITERATION // 10
    payloads = [b"%0*d" % (size, number) for number in range(count)]
    peer, sent = scene.near.transport.peer, scene.host.transport.counters.bytes_sent
    much = Send(peer, Batch(HEADER, 0, list(range(count)), list[Payload](payloads)))
    turns = list[int]()

    def respond(event: Event) -> list[Effect]:
        turns.append(scene.host.transport.counters.bytes_sent - sent)
        if len(turns) < 4:
            scene.host.call_soon(lambda: scene.driver.post_now(DrainRequested()))
        return [much] if len(turns) == 1 else [SendControl(peer, Ping(len(turns)))]

    scene.node.respond = respond
    scene.driver.post(DrainRequested())
    scene.run(0.0)
    assert len(turns) == 4 and all(
        after - before < 1.2 * MAX_BYTES_PER_ITERATION for before, after in pairwise(turns)
    ), turns
    scene.driver.close()
    scene.run(10)
    assert [item.payload for item in scene.rows()] == payloads
    assert [type(heard) for heard in scene.heard[-3:]] == [Ping] * 3


def test_control_messages_keep_their_order_and_precede_batches() -> None:
    """A handshake must arrive before the messages that depend on it."""
    scene = Scene()
    peer = scene.near.transport.peer
    scene.perform(scene.send(0), SendControl(peer, Welcome(1)), SendControl(peer, Over(7, 1)), scene.send(1))
    assert scene.heard[:2] == [Welcome(1), Over(7, 1)] and len(scene.heard) == 3


def test_ping_follows_earlier_sends() -> None:
    """Its answer therefore confirms that they have arrived."""
    scene = Scene()
    scene.perform(scene.send(0), SendControl(scene.near.transport.peer, Ping(1)), scene.send(1))
    assert [type(heard) for heard in scene.heard] == [Batch, Ping, Batch]


def test_hang_up_discards_pending_frames() -> None:
    """This includes frames gathered earlier in the same step."""
    scene = Scene()
    scene.perform(scene.send(0), HangUp(scene.near.transport.peer), scene.send(1, to=scene.far))
    assert scene.frames_received(scene.near) == 0 and scene.frames_received(scene.far) == 1
    assert scene.node.events(Bounced) == []
    scene.perform(SendControl(scene.near.transport.peer, Ping(1)))
    assert scene.frames_received(scene.near) == 0


def test_received_frames_become_events() -> None:
    """Each batch and control message carries its sender and the host's time."""
    scene = Scene()
    me = scene.host.transport.peer
    scene.perform(SendControl(scene.near.transport.peer, Ping(1)))
    transport = scene.near.transport
    for frame in Codec().encode([Batch(HEADER, 0, [0, 1], [b"a", b"b"]), Batch(OTHER, 0, [2], [b"c"])]):
        transport.send(me, frame)
    sent_at = scene.kernel.now
    scene.run(0.1)
    [first, second] = scene.node.events(BatchReceived)
    assert isinstance(first, BatchReceived) and isinstance(second, BatchReceived)
    assert (first.peer, first.batch.sequences, second.batch.sequences) == (transport.peer, [0, 1], [2])
    assert [now for now, event in scene.node.seen if isinstance(event, BatchReceived)] == [sent_at + 1_000_000] * 2


def test_effects_of_a_large_payload_are_sent_before_the_next_is_read() -> None:
    """The effects of small payloads are still batched."""
    scene = Scene()
    scene.perform(SendControl(scene.near.transport.peer, Ping(1)))
    for size, frames in ((1, 1), (MAX_TABLE_BYTES + 1, 2)):
        scene.answers = [[scene.send(0)], [scene.send(1)]]
        before = scene.frames_received(scene.near)
        for number in range(2):
            [frame] = Codec().encode([Batch(HEADER, 0, [number], [b"x" * size])])
            scene.near.transport.send(scene.host.transport.peer, frame)
        scene.run(0.1)
        assert scene.frames_received(scene.near) - before == frames


def test_bad_bytes_become_malformed_and_the_next_frame_is_read() -> None:
    """The node counts them, nothing is raised, and the link stays up."""
    scene = Scene()
    scene.perform(SendControl(scene.near.transport.peer, Ping(1)))
    me, transport = scene.host.transport.peer, scene.near.transport
    transport.send(me, (b"garbage",))
    transport.send(me, (pack(Body.TABLE, b"\xff\xff"),))
    for frame in Codec().encode([Batch(HEADER, 0, [0], [b"a"])]):
        transport.send(me, frame)
    scene.run(0.1)
    assert (
        scene.node.events(Malformed) == [Malformed(transport.peer)] * 2 and len(scene.node.events(BatchReceived)) == 1
    )


def test_unauthorized_message_is_malformed() -> None:
    """This applies to a control message, and to a frame with any unauthorized batch."""
    scene = Scene()
    scene.perform(*(SendControl(host.transport.peer, Ping(1)) for host in (scene.near, scene.far)))
    near, me = scene.near.transport, scene.host.transport.peer
    scene.driver.may_send = lambda peer, said: peer != near.peer or said == HEADER
    for transport in (near, scene.far.transport):
        transport.send(me, (encode_control(Welcome(1)),))
        for batches in ([HEADER], [HEADER, OTHER]):
            for frame in Codec().encode([Batch(header, 0, [0], [b"a"]) for header in batches]):
                transport.send(me, frame)
    scene.run(0.1)
    assert scene.node.events(Malformed) == [Malformed(near.peer)] * 2
    assert scene.node.events(ControlReceived) == [ControlReceived(scene.far.transport.peer, Welcome(1))]
    assert len(scene.node.events(BatchReceived)) == 1 + 3


def test_returned_frame_becomes_bounced_events() -> None:
    """Each batch is returned with the reason, and failures stay encoded. Control messages are dropped."""
    scene = Scene()
    nobody = Peer("nobody-000000000")
    failure = Failure("HANDLER_RAISED", "ValueError", "no")
    failed = Send(nobody, Batch(OTHER, 3, [1], [failure], 5 * S, [2], [Status.FAILED]))
    scene.perform(Send(nobody, Batch(HEADER, 0, [0], [b"a"])), failed, SendControl(nobody, Welcome(1)))
    first, second = scene.node.events(Bounced)
    assert isinstance(first, Bounced) and isinstance(second, Bounced)
    assert (first.peer, first.reason, items(first.batch)) == (nobody, "unknown", [Item(0, b"a")])
    [item] = items(second.batch)
    assert (item.sequence, item.status, item.attempt) == (1, Status.FAILED, 2)
    assert isinstance(item.payload, bytes) and decode_failure(item.payload) == failure
    assert (second.batch.header, second.batch.watermark, second.batch.remaining) == (OTHER, 3, 5 * S)
    assert scene.node.events(ControlReceived) == []


def test_tick_fires_once_at_the_deadline() -> None:
    scene = Scene()
    scene.node.deadline = scene.host.now() + 2 * S
    due = scene.node.deadline
    scene.perform()
    scene.perform()
    scene.run(1.6)
    assert scene.node.events(Tick) == []
    scene.run(5)
    assert [now for now, event in scene.node.seen if isinstance(event, Tick)] == [due]


def test_timer_follows_a_deadline_that_moves_earlier() -> None:
    """If the deadline moves later, the timer may fire early but never late."""
    scene = Scene()
    begin = scene.host.now()
    scene.node.deadline = begin + 60 * S
    scene.perform()
    scene.node.deadline = begin + 1 * S
    scene.perform()
    scene.run(70)
    assert [now for now, event in scene.node.seen if isinstance(event, Tick)] == [begin + 1 * S]


def test_past_deadline_ticks_at_once() -> None:
    scene = Scene()
    scene.node.deadline = 0
    scene.perform()
    assert len(scene.node.events(Tick)) == 1


def test_event_posted_during_a_step_is_handled_in_that_step() -> None:
    """Events are handled in order without nesting, and their sends share a frame."""
    scene = Scene()
    seen: list[str] = []

    def own(effect: Effect) -> None:
        seen.append("own")
        driver.post_now(InstancesListed("inner"))
        seen.append("posted")

    def respond(event: Event) -> list[Effect]:
        seen.append(event.server if isinstance(event, InstancesListed) else "other")
        if event == InstancesListed("outer"):
            return [scene.send(0), WatchServer("x"), scene.send(1)]
        return [scene.send(2)]

    node = ScriptedNode(respond)
    driver = Driver(scene.host, node, own)
    driver.post_now(InstancesListed("outer"))
    assert seen == ["outer", "own", "posted", "inner"]
    scene.run(0.1)
    assert scene.frames_received(scene.near) == 1 and [item.sequence for item in scene.rows()] == [0, 1, 2]


def test_non_link_effects_go_to_the_owner_in_order() -> None:
    """The driver does not interpret them."""
    scene = Scene()
    invoke = Invoke(0, Batch(HEADER, 0, [0], [b"a"]), None)
    scene.perform(WatchServer("two"), invoke, WatchServer("three"))
    assert scene.own == [WatchServer("two"), invoke, WatchServer("three")]


def test_after_close_nothing_reaches_the_node() -> None:
    """This covers events, frames and ticks."""
    scene = Scene()
    scene.perform(SendControl(scene.near.transport.peer, Ping(1)))
    scene.node.deadline = scene.host.now() + S
    scene.perform()
    scene.node.seen.clear()
    scene.driver.close()
    scene.driver.post(DrainRequested())
    scene.near.transport.send(scene.host.transport.peer, (b"garbage",))
    scene.run(5)
    assert scene.node.seen == []


def test_instruments_see_every_step() -> None:
    """They get the same events, effects and times as the node."""
    scene = Scene()
    steps: list[tuple[int, Event, list[Effect]]] = []

    class Instrument:
        def step(self, now: int, event: Event, effects: list[Effect]) -> None:
            steps.append((now, event, list(effects)))

        def begins(self, header: Header, sequence: int, attempt: int) -> None:
            """Do nothing, as no user code runs here."""

        def marks(self, name: str, header: Header | None, sequence: int) -> None:
            """Do nothing, as there are no marks here."""

    effects: list[Effect] = [WatchServer("two")]
    node = ScriptedNode(lambda event: list(effects))
    driver = Driver(scene.host, node, scene.own.append, Instrument())
    driver.post(InstancesListed("one"))
    driver.post(DrainRequested())
    scene.run(0.1)
    assert steps == [(now, event, effects) for now, event in node.seen] and len(steps) == 2


def test_without_gathering_every_batch_is_a_frame() -> None:
    """This planted bug shows that the first test of this file can fail."""
    scene = Scene()
    with planted("frames-not-gathered"):
        scene.perform(scene.send(0), scene.send(5, header=OTHER), scene.send(1, 2), scene.send(6, header=OTHER))
    assert scene.frames_received(scene.near) == 4


def test_link_is_retried_when_descriptors_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process keeps running, and retries every second until told to hang up."""
    scene, connect, fails = Scene(), SimTransport.connect, [True, True]

    def without_descriptors(self: SimTransport, peer: Peer, address: str) -> None:
        if fails:
            fails.pop()
            raise OSError(24, "Too many open files")
        connect(self, peer, address)

    monkeypatch.setattr(SimTransport, "connect", without_descriptors)
    third, fourth = scene.neighbour("third").transport, scene.neighbour("fourth").transport
    scene.perform(Dial(third.peer, third.bind()), Dial(fourth.peer, fourth.bind()), HangUp(fourth.peer))
    scene.run(0.5)
    assert scene.host.transport.link_state(third.peer) == "none"
    scene.run(0.7)
    assert scene.host.transport.link_state(third.peer) == "up"
    assert scene.host.transport.link_state(fourth.peer) == "none"


def test_frames_that_are_read_together_are_joined_only_if_they_continue_each_other() -> None:
    scene, codec = Scene(), Codec()
    events: list[Event] = []
    scene.node.respond = lambda event: events.append(event) or []
    scene.driver.joins_batches = True
    batches = [Batch(HEADER, 0, sequences, [b""] * len(sequences)) for sequences in ([0, 1], [2], [2], [4, 5])]
    frames = [frame for batch in batches for frame in codec.encode([batch])]
    scene.driver._on_arrivals([Arrived(scene.near.transport.peer, frames)])
    assert [list(event.batch.sequences) for event in events] == [[0, 1, 2], [2], [4, 5]]
