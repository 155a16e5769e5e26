"""A client and two stages of two instances each, under network and registry faults that eventually heal. The nodes
exchange encoded frames, and each learns of registry changes at its own pace.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from palm.core.client.node import ClientNode
from palm.core.delivery.quarantine import MAX_DEATHS
from palm.core.effect import (
    Abandon,
    Deliver,
    Demand,
    Dial,
    Effect,
    Ended,
    HangUp,
    Invoke,
    Send,
    SendControl,
    WatchServer,
)
from palm.core.event import (
    BatchReceived,
    Bounced,
    Consumed,
    ControlReceived,
    Event,
    Finished,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    JobSpec,
    Offered,
    Opened,
    SourceEnded,
)
from palm.core.ledger import Ledger
from palm.core.message import Frame, Instance, Payload, Peer, Status
from palm.core.parallel.butterfly import ButterflyNode
from palm.core.route import parse_route
from palm.core.server.node import ServerNode
from palm.testing.harness import NS
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.fold import TABLE_CODEC
from tests.core.nodes import BEGIN, CLIENT, FastPathHarness, instance_of
from tests.support.examples import ALL

MESSAGES = 24
WINDOW = 10
ROUTE = parse_route(["one.f", "two.g"])
SERVERS = ("one", "two")


class Process:
    """One process: its node, codec, running invocations and undelivered registry events."""

    def __init__(self, node: ServerNode | ButterflyNode | ClientNode, now: int) -> None:
        self.harness = FastPathHarness(node, now=now)
        self.codec = Codec()
        self.running: list[Invoke] = []
        self.abandoned: dict[int, None] = {}
        """The ids of the invocations that were running when their job was abandoned. The job may return if its client
        was only silent.
        """
        self.watched_servers: list[str] = []
        self.registry_events: list[Event] = []


class System(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.now = BEGIN
        self.processes: dict[Peer, Process] = {}
        self.alive: dict[Peer, Instance] = {}
        self.started_count = 0
        self.deaths = dict.fromkeys(SERVERS, 0)
        self.wires: dict[tuple[Peer, Peer], list[Frame]] = {}
        self.results: dict[int, object] = {}
        self.demanded = 0
        self.offered = 0
        self.ended = False
        self.uses_fast_paths = False
        self.processes[CLIENT] = Process(ClientNode(peer=CLIENT, incarnation=7, table_codec=TABLE_CODEC), self.now)

    @initialize()
    def begin(self) -> None:
        for server in SERVERS * 2:
            self.start(server)
        opened = Opened(1, JobSpec(route=ROUTE, window=WINDOW, window_bytes=1 << 20, deadline=None, at_most_once=False))
        self.post(CLIENT, opened)

    @initialize(uses_fast_paths=st.booleans())
    def choose_paths(self, uses_fast_paths: bool) -> None:
        self.uses_fast_paths = uses_fast_paths

    # -- the world ----------------------------------------------------------------------------------------------------

    def start(self, server: str) -> None:
        self.started_count += 1
        instance = instance_of(server, self.started_count)
        self.alive[instance.peer] = instance
        self.processes[instance.peer] = Process(self.node_of(instance), self.now)
        self.broadcast(server, InstanceUp(instance))

    def node_of(self, instance: Instance) -> ServerNode | ButterflyNode:
        return ServerNode(
            peer=instance.peer, server=instance.server, functions=("f", "g"), max_in_flight=8, now=self.now
        )

    def broadcast(self, server: str, event: Event) -> None:
        for process in self.processes.values():
            if server in process.watched_servers:
                process.registry_events.append(event)

    def post(self, at: Peer, event: Event) -> None:
        harness = self.processes[at].harness
        harness.uses_fast_path = self.uses_fast_paths
        self.perform(at, harness.post(event))

    def perform(self, at: Peer, effects: list[Effect]) -> None:
        process = self.processes[at]
        for effect in effects:
            match effect:
                case Send(peer, batch):
                    self.wires.setdefault((at, peer), []).extend(process.codec.encode([batch]))
                case SendControl(peer, control):
                    self.wires.setdefault((at, peer), []).append((encode_control(control),))
                case HangUp(peer):
                    self.wires.pop((at, peer), None)
                case WatchServer(server):
                    process.watched_servers.append(server)
                    process.registry_events += [InstanceUp(i) for i in self.alive.values() if i.server == server]
                    process.registry_events.append(InstancesListed(server))
                case Invoke():
                    process.running.append(effect)
                case Abandon(job):
                    invoke_ids = (invoke.invoke_id for invoke in process.running if invoke.batch.header.job == job)
                    process.abandoned.update(dict.fromkeys(invoke_ids))
                case Demand(_, count):
                    self.demanded += count
                case Deliver(_, sequences, payloads, statuses):
                    self.deliver(sequences, payloads, statuses or [Status.OK] * len(sequences))
                case Ended(_, error):
                    assert error is None and not self.ended
                    self.ended = True
                case Dial():
                    pass

    def deliver(self, sequences: list[int], payloads: list[Payload], statuses: list[int]) -> None:
        for sequence, payload, status in zip(sequences, payloads, statuses, strict=True):
            assert sequence not in self.results, "delivered twice"
            assert status == Status.OK, f"message {sequence} ended as {Status(status).name}"
            assert payload == b"g(f(%d))" % sequence
            self.results[sequence] = payload
        size = sum(len(payload) for payload in payloads if isinstance(payload, bytes))
        self.post(CLIENT, Consumed(1, len(sequences), len(sequences), size))

    def arrive(self, src: Peer, dst: Peer, frame: Frame) -> None:
        process = self.processes.get(dst)
        if process is None:
            return
        decoded = process.codec.decode(frame)
        if isinstance(decoded, list):
            for batch in decoded:
                self.post(dst, BatchReceived(src, batch))
        else:
            self.post(dst, ControlReceived(src, decoded))

    def run(self, at: Peer, invoke: Invoke, only: list[int]) -> None:
        """Finish some messages of an invocation."""
        process, header = self.processes[at], invoke.batch.header
        function = header.target.function.encode()
        rows = [(s, p) for s, p in zip(invoke.batch.sequences, invoke.batch.payloads, strict=True) if s in only]
        dropped = invoke.invoke_id in process.abandoned
        rest = [s for s in invoke.batch.sequences if s not in only]
        process.running.remove(invoke)
        if rest:
            keep = [invoke.batch.sequences.index(s) for s in rest]
            invoke.batch.payloads = [invoke.batch.payloads[i] for i in keep]
            invoke.batch.sequences = rest
            process.running.append(invoke)
        assert all(isinstance(payload, bytes) for _, payload in rows)
        payloads = [b"%b(%b)" % (function, payload) for _, payload in rows if isinstance(payload, bytes)]
        statuses = [int(Status.CANCELLED)] * len(rows) if dropped else None
        self.post(at, Finished(invoke.invoke_id, [sequence for sequence, _ in rows], list(payloads), statuses))

    # -- rules --------------------------------------------------------------------------------------------------------

    @precondition(lambda self: self.demanded)
    @rule(count=st.just(1) | st.integers(1, WINDOW))
    def offer(self, count: int) -> None:
        count = min(count, self.demanded, MESSAGES - self.offered)
        if count:
            first = self.offered
            self.demanded -= count
            self.offered += count
            self.post(CLIENT, Offered(1, [b"%d" % sequence for sequence in range(first, first + count)]))

    @precondition(lambda self: any(self.wires.values()))
    @rule(data=st.data(), fate=st.sampled_from(["arrive"] * 6 + ["overtake", "lose", "double", "bounce"]))
    def frame(self, data: st.DataObject, fate: str) -> None:
        src, dst = data.draw(st.sampled_from(sorted(wire for wire, frames in self.wires.items() if frames)))
        frames = self.wires[src, dst]
        if fate == "double":
            frames.append(frames[0])
        frame = frames.pop(data.draw(st.integers(0, len(frames) - 1)) if fate == "overtake" else 0)
        if fate == "bounce" and src in self.processes:
            decoded = self.processes[src].codec.decode(frame)
            for batch in decoded if isinstance(decoded, list) else []:
                self.post(src, Bounced(dst, batch, "unreachable"))
        elif fate != "lose":
            self.arrive(src, dst, frame)

    @rule(rounds=st.integers(1, 3))
    def run_without_faults(self, rounds: int) -> None:
        """Run for a moment without faults."""
        for _ in range(rounds):
            self.deliver_registry_events()
            self.deliver_frames()
            self.work()

    @precondition(lambda self: any(process.running for process in self.processes.values()))
    @rule(data=st.data())
    def user_code(self, data: st.DataObject) -> None:
        at = data.draw(st.sampled_from(sorted(peer for peer, process in self.processes.items() if process.running)))
        invoke = data.draw(st.sampled_from(self.processes[at].running))
        self.run(at, invoke, data.draw(st.lists(st.sampled_from(invoke.batch.sequences), min_size=1, unique=True)))

    @precondition(lambda self: any(process.registry_events for process in self.processes.values()))
    @rule(data=st.data())
    def registry_events(self, data: st.DataObject) -> None:
        at = data.draw(
            st.sampled_from(sorted(peer for peer, process in self.processes.items() if process.registry_events))
        )
        self.post(at, self.processes[at].registry_events.pop(0))

    @rule(seconds=st.sampled_from([0.01, 0.5, 0.5, 2.0, 6.0]))
    def wait(self, seconds: float) -> None:
        self.now += round(seconds * NS)
        for peer, process in list(self.processes.items()):
            # Use small steps, so that no process appears to have been paused.
            self.perform(peer, process.harness.advance(ns=self.now - process.harness.now))

    @rule(server=st.sampled_from(SERVERS), which=st.integers(0, 1), again=st.booleans())
    def crash(self, server: str, which: int, again: bool) -> None:
        """Crash an instance, and optionally start a replacement."""
        matching = [peer for peer, instance in self.alive.items() if instance.server == server]
        # Limit in docs/guarantees.md: "An instance that is frozen or cut off until its lease expires counts
        # as dead too, so three unrelated faults can make a dead letter of a harmless message."
        if which < len(matching) and self.deaths[server] < MAX_DEATHS - 1:
            peer = matching[which]
            self.deaths[server] += 1
            del self.alive[peer], self.processes[peer]
            self.wires = {ends: frames for ends, frames in self.wires.items() if peer not in ends}
            self.broadcast(server, InstanceDown(server, peer))
        if again and len(matching) < 3:
            self.start(server)

    @invariant()
    def the_ledger_adds_up(self) -> None:
        node = self.processes[CLIENT].harness.node
        assert isinstance(node, ClientNode)
        if 1 in node.jobs:
            job = node.jobs[1]
            assert job.sent == self.offered and len(job.open_messages) + len(self.results) == self.offered
            counts = Ledger(job.sent, job.counts.delivered, 0, 0, 0, job.in_flight)
            assert counts.adds_up and len(job.open_messages) + job.usage.unconsumed + job.usage.demanded <= WINDOW

    # -- healed -------------------------------------------------------------------------------------------------------

    def deliver_registry_events(self) -> None:
        for peer in list(self.processes):
            self.deliver_registry_events_to(peer)

    def deliver_registry_events_to(self, peer: Peer) -> None:
        news = self.processes[peer].registry_events
        while news:
            self.post(peer, news.pop(0))

    def deliver_frames(self) -> None:
        for ends in sorted(self.wires):
            frames, self.wires[ends] = self.wires.get(ends, []), []
            for frame in frames:
                self.arrive(*ends, frame)

    def work(self) -> None:
        for peer, process in list(self.processes.items()):
            for invoke in list(process.running):
                self.run(peer, invoke, list(invoke.batch.sequences))

    def teardown(self) -> None:
        """Heal all faults, and check that every message is delivered once and no state is left."""
        if not self.alive:
            return  # the job never started
        for server in SERVERS:
            if not any(instance.server == server for instance in self.alive.values()):
                self.start(server)
        for _ in range(400):
            for _ in range(4):
                self.run_without_faults(1)
                if self.demanded and self.offered < MESSAGES:
                    self.offer(WINDOW)
            if len(self.results) == MESSAGES:
                break
            self.wait(0.5)
        assert sorted(self.results) == list(range(MESSAGES))
        self.post(CLIENT, SourceEnded(1))
        assert self.ended
        for _ in range(4):
            self.wait(0.5)
            self.run_without_faults(2)
        for peer in self.alive:
            node = self.processes[peer].harness.node
            assert not isinstance(node, ClientNode)
            assert node.describe_leftovers() == [] and node.in_flight == 0, f"{peer} {node.describe_leftovers()}"


@pytest.mark.reaches("BatchReceived on the fast path", "Finished on the fast path")
class TestSystem(System.TestCase):
    settings = settings(
        max_examples=600 if ALL else 15, stateful_step_count=60, suppress_health_check=list(HealthCheck)
    )
