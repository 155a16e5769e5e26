"""Checks both halves of moving a queued call against plain queues, while hints are lost, late and repeated."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.core.client.moves import MAX_MOVES
from palm.core.control import FreeSlots, Queued, WatchSlots
from palm.core.effect import Effect, Moved, Send, SendControl
from palm.core.event import (
    BatchReceived,
    ControlReceived,
    Event,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    JobSpec,
    Offered,
    Opened,
)
from palm.core.message import Batch, Hello, Peer, Ping, Pong, Recall, Status, Welcome, select_messages
from palm.core.route import parse_route
from palm.core.server.slot_hints import CallId, SlotHints
from palm.wire.metadata import without_moves
from tests.core.nodes import CLIENT, Client, instance_of
from tests.support.examples import thinned
from tests.support.rare_states import reach

WAIT_NS = 400_000_000


@dataclass
class Worker:
    """An instance with one slot, which is running the first entry of `queue`. None is another client's call."""

    queue: list[Batch | None] = field(default_factory=list)
    hints: SlotHints = field(default_factory=SlotHints)


class World:
    """A real client, whose workers answer only the recalls of single calls. Their frames wait in `in_transit`."""

    def __init__(self, size: int, *, at_most_once: bool = True, wait_ns: int = WAIT_NS) -> None:
        self.wait_ns = wait_ns
        self.client = Client()
        self.workers: dict[Peer, Worker] = {}
        self.in_transit: list[Event] = []
        self.runs, self.sends = Counter[int](), Counter[int]()
        self.keyed: list[bool] = []
        for index in range(size):
            instance = instance_of("one", index, slots=(1, 1))
            self.workers[instance.peer] = Worker(queue=[None])
            self.post(InstanceUp(instance))
        self.post(InstancesListed("one"))
        route = parse_route("one.f")
        spec = JobSpec(
            route=route, window=999, window_bytes=9999, deadline=None, at_most_once=at_most_once, endless=True
        )
        self.post(Opened(1, spec))

    def post(self, event: Event) -> None:
        self.perform(self.client.post(event))

    def perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(peer, batch):
                    for index in range(len(batch)):
                        self.accept(peer, select_messages(batch, [index]))
                case SendControl(peer, Hello()):
                    self.post(ControlReceived(peer, Welcome(1)))
                case SendControl(peer, Ping() as ping):
                    self.post(ControlReceived(peer, Pong(ping.number)))
                case SendControl(peer, WatchSlots() as request):
                    self.workers[peer].hints.watch(CLIENT, request)
                case SendControl(peer, Recall(number=1, sequence=sequence)):
                    self.recall(peer, sequence)
        for peer, worker in self.workers.items():
            calls = {CallId(CLIENT, 1, call.sequences[0]): place > 0 for place, call in enumerate(worker.queue) if call}
            hints = worker.hints.report(calls, self.wait_ns)
            hints += worker.hints.offer(int(not worker.queue), self.client.now)
            self.in_transit += [ControlReceived(peer, due.hint) for due in hints]

    def accept(self, peer: Peer, call: Batch) -> None:
        [sequence] = call.sequences
        assert not self.holders(sequence) and not self.runs[sequence], "a call is in two places"
        assert without_moves(call).attempts is None and not without_moves(call).metadata, "a move is visible"
        self.sends[sequence] += 1
        assert self.sends[sequence] <= (1 if self.keyed[sequence] else 1 + MAX_MOVES)
        if call.header.at_most_once:
            assert (call.attempts or [1]) == [self.sends[sequence]], "instances could not recognize duplicates"
        if self.sends[sequence] > 1:
            reach("a moved call lost the slot" if self.workers[peer].queue else "a moved call began at once")
        self.workers[peer].queue.append(call)

    def holders(self, sequence: int) -> list[Peer]:
        return [peer for peer, one in self.workers.items() for call in one.queue if call and sequence in call.sequences]

    def recall(self, peer: Peer, sequence: int) -> None:
        queue = self.workers[peer].queue
        for call in queue[1:]:
            if call and sequence in call.sequences:
                queue.remove(call)
                return self.reply(peer, call, [Status.BUSY])
        reach("a recall came too late")

    def reply(self, peer: Peer, call: Batch, statuses: list[int] | None) -> None:
        answer = Batch(call.header.at_stage(1), 0, list(call.sequences), [b""], None, call.attempts, statuses)
        self.in_transit.append(BatchReceived(peer, answer))

    def call(self, key: bytes = b"", payload: bytes = b"") -> None:
        self.keyed.append(bool(key))
        self.post(Offered(1, [payload], affinities=[key]))

    def finish(self, peer: Peer) -> None:
        queue = self.workers[peer].queue
        if queue and (call := queue.pop(0)):
            self.runs[call.sequences[0]] += 1
            self.reply(peer, call, None)
        self.perform([])

    def settle(self, steps: int = 8) -> None:
        """Deliver all frames in order, for steps of 10 ms."""
        for _ in range(steps):
            self.perform(self.client.advance(0.01))
            while self.in_transit:
                self.post(self.in_transit.pop(0))

    def deliver_badly(self, random: Random) -> None:
        event = self.in_transit.pop(random.randrange(len(self.in_transit)))
        is_hint = isinstance(event, ControlReceived)
        if is_hint and random.random() < 0.1:
            return
        self.post(event)
        if random.random() < 0.2:
            if is_hint:
                self.in_transit.append(event)
            else:
                self.post(event)


@pytest.mark.reaches("a moved call lost the slot", "a moved call began at once", "a recall came too late")
def test_call_is_in_one_place_and_runs_once_whatever_happens_to_the_hints() -> None:
    for seed in thinned(range(150)):
        random = Random(seed)
        world = World(random.randint(2, 7), at_most_once=random.random() < 0.5)
        world.client.uses_fast_path = random.random() < 0.5
        for _ in range(150):
            peer, roll = random.choice(list(world.workers)), random.random()
            if roll < 0.1:
                world.call(random.choice([b"", b"", b"", b"key"]))
            elif roll < 0.17:
                world.workers[peer].queue.append(None)
            elif roll < 0.4:
                world.finish(peer)
            elif roll < 0.5:
                world.perform(world.client.advance(0.01))
            elif world.in_transit:
                world.deliver_badly(random)
        for _ in range(40):
            for peer in world.workers:
                world.finish(peer)
            world.settle(1)
        job = world.client.node.jobs[1]
        assert world.runs == Counter(range(len(world.keyed))), seed
        assert not (job.open_messages or job.moves or job.metadata or job.counts.retries), seed


@pytest.mark.parametrize("size", [2, 3, 6, 12])
def test_queued_call_finds_the_only_free_slot(size: int) -> None:
    for index in range(size):
        world = World(size)
        world.call()
        free = list(world.workers)[index]
        world.finish(free)
        world.settle()
        assert world.holders(0) == [free]


def test_oldest_call_moves_first_and_is_explained() -> None:
    world = World(4)
    for _ in range(3):
        world.call()
    world.settle()
    [free] = [peer for peer, worker in world.workers.items() if worker.queue == [None]]
    world.finish(free)
    world.settle()
    assert [moved.sequence for moved in world.client.of(Moved)] == [0]
    assert "1 moved from a busy instance" in world.client.node.describe(1, world.client.now)


@pytest.mark.parametrize(("wait_ns", "asked"), [(WAIT_NS // 4, 5), (WAIT_NS // 2, 8), (WAIT_NS, 11)])
def test_search_asks_few_instances_of_a_large_server(wait_ns: int, asked: int) -> None:
    world = World(100, wait_ns=wait_ns)
    world.call()
    world.settle(100)
    assert sum(bool(worker.hints.watchers) for worker in world.workers.values()) == asked


@pytest.mark.parametrize("at_most_once", [False, True])
def test_call_reaches_another_instance_if_its_target_leaves_during_a_move(at_most_once: bool) -> None:
    world = World(2, at_most_once=at_most_once)
    world.call()
    other = instance_of("one", 2, slots=(1, 1))
    [target] = set(world.workers) - set(world.holders(0))
    world.workers[other.peer] = Worker(queue=[None])
    world.post(InstanceUp(other))
    world.settle()
    world.finish(target)
    while world.in_transit and world.holders(0):
        world.post(world.in_transit.pop(0))
    world.post(InstanceDown(peer=target, server="one"))
    world.settle()
    assert world.sends[0] == 2 and world.holders(0) not in ([], [target])


def test_large_call_stays() -> None:
    world = World(3)
    world.call(payload=bytes(2 << 20))
    world.settle()
    assert world.holders(0) and not any(worker.hints.watchers for worker in world.workers.values())


def test_call_is_reported_once_when_queued_and_once_when_begun() -> None:
    hints, call = SlotHints(), CallId(CLIENT, 1, 5)
    sent = [due.hint for waits in (True, True, False, False) for due in hints.report({call: waits}, WAIT_NS)]
    assert sent == [Queued(1, (5,), WAIT_NS // 1_000), Queued(1, (5,), 0)]


@given(st.lists(st.integers(-2, 2), min_size=1, max_size=20))
def test_unused_slot_is_offered_to_twice_as_many_by_priority_and_age(priorities: list[int]) -> None:
    hints = SlotHints()
    for flow, priority in enumerate(priorities):
        hints.watch(CLIENT, WatchSlots(flow, "f", priority, 500))
    assert not hints.offer(0, 0)
    rounds = [hints.offer(1, 0)]
    while (due_at := hints.deadline) is not None:
        assert not hints.offer(1, due_at - 1)
        rounds.append(hints.offer(1, due_at))
    order = sorted(range(len(priorities)), key=lambda flow: -priorities[flow])
    assert [due.hint for offers in rounds for due in offers] == [FreeSlots(flow, 1) for flow in order]
    assert all(len(offers) == 2**index for index, offers in enumerate(rounds[:-1]))
