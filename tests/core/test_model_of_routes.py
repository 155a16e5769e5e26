"""On any route, each message ends as plain Python predicts, in time, and with the options that its caller gave it.

Two clients run jobs and calls through every kind of server. The functions raise, retry, split, dawdle and crash, and
the callers cancel. Each example has at most one kind of fault, so that the test can say exactly what that excuses.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import groupby, takewhile
from random import Random
from typing import NamedTuple

import pytest

from palm.core.client.node import ClientNode
from palm.core.client.side_effects import NeverStarted, Repeated
from palm.core.delivery.quarantine import MAX_DEATHS
from palm.core.effect import Deliver, Demand, Effect, Ended, Ready
from palm.core.event import Cancelled, Consumed, JobSpec, Offered, Opened, SourceEnded
from palm.core.message import DeadLetterPayload, Failure, Payload, Status, TaskKind, results_bytes
from palm.core.overload import decode_overloaded
from palm.core.parallel.butterfly import ButterflyNode
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS
from palm.core.route import parse_route
from palm.wire.failure import decode_failure
from palm.wire.fold import TABLE_CODEC
from tests.core.nodes import CLIENT, OTHER_CLIENT
from tests.core.scripted_server import BACKOFF_NS, Call, ScriptedServer, concatenate, key_of
from tests.core.scripts import Failed, Script, Slot, name_of
from tests.core.world import MS, NS, Process, World
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach


class Excuses(NamedTuple):
    """The effects that the model allows after one kind of fault."""

    stall_s: float
    """The longest time for which no function runs although a message is open."""
    # Limit in docs/guarantees.md: "It sends the message again, so a function can run twice for one message. That can
    # also happen if a leader changes, an instance loses its etcd lease, or the network loses or duplicates a message."
    may_repeat: bool = True
    """Whether a function may run for one payload on several instances."""
    # Limit in docs/guarantees.md: "It fails with `FateUnknown` when its instance dies, or within a minute if the
    # message or its answer is lost. It can also fail that way if its instance loses its etcd lease or its leadership."
    may_lose: bool = True
    """Whether an at-most-once message may end with an unknown fate."""


FAULTS = {
    "none": Excuses(0.7, may_repeat=False, may_lose=False),
    "scale up": Excuses(0.7, may_repeat=False, may_lose=False),
    "drain": Excuses(2, may_repeat=False, may_lose=False),
    "delay": Excuses(11, may_repeat=False, may_lose=False),  # a batch that overtakes its `Hello` is dropped
    "double": Excuses(1, may_lose=False),
    "unable": Excuses(1, may_repeat=False, may_lose=False),
    "client dies": Excuses(1, may_repeat=False, may_lose=False),
    "lapse": Excuses(21),
    "resign": Excuses(21),
    "freeze": Excuses(4),
    "lose": Excuses(45),
    "cut": Excuses(45),
    "crash": Excuses(12),
    "poison": Excuses(12),
    "restart": Excuses(2, may_repeat=False, may_lose=False),
}
SMALL_LIMIT = 4
"""A limit on an instance's unfinished messages that the jobs exceed."""
LOST_S = 60
"""How long a client may wait for an at-most-once message that is lost."""
TRANSIT_NS = 50 * MS
"""The time that a message may spend in the network. Its deadline does not count that."""
NOTICE_NS = 15 * MS
"""The time in which a cancellation reaches every stage."""


@dataclass
class Message:
    name: bytes
    sequence: int
    expires: int | None
    metadata: bytes | None
    calls: list[Call] = field(default_factory=list)
    status: int | None = None
    ended_at: int | None = None
    is_never_started: bool = False
    asked_to_stop_at: int | None = None


class Job:
    """A job or a series of calls, and what its caller has seen."""

    def __init__(self, example: Example, client: Client, letter: str) -> None:
        rng, script = example.rng, example.script
        self.example, self.client, self.letter, self.number = example, client, letter, client.node.new_job_number()
        self.messages: list[Message] = []
        self.total, self.demanded = rng.choice([3, 6, 10]), 0
        self.is_ended = self.is_cancelled = False
        self.unconnected: set[str] = set()
        """The instances to which the client had no connection when it cancelled the job."""
        self.emitted: dict[int, tuple[Payload, int]] = {}
        self.has_metadata, self.is_paced = rng.random() < 0.5, rng.random() < 0.5
        is_call = not example.reduces and rng.random() < 0.4
        has_poison = example.fault == "poison" and letter == "A"  # it must live to be dead-lettered
        deadline = None if example.reduces or has_poison else rng.choice([None, None, 80 * MS, 2 * NS, 300 * NS])
        at_most_once_rate = 0.1 if has_poison else 0.6 if example.fault == "crash" else 0.3
        self.spec = JobSpec(
            route=parse_route(script.text()),
            window=rng.choice([2, 5, 64]),
            window_bytes=1 << 20,
            deadline=deadline,
            overtime_s=1 if deadline and rng.random() < 0.3 else None,
            at_most_once=example.allows_at_most_once and rng.random() < at_most_once_rate,
            trace=rng.choice([b"", rng.randbytes(16)]),
            session=rng.choice(["", letter.lower()]),
            endless=is_call,
            priority=rng.choice([0, 0, 5]),
            metadata=rng.choice([b"", letter.encode()]),
        )
        client.jobs[self.number] = self
        client.post(Opened(self.number, self.spec))
        self.state = client.node.jobs[self.number]

    @property
    def is_done(self) -> bool:
        is_all_sent = len(self.messages) == self.total
        return self.is_ended or (self.spec.endless and is_all_sent and all(one.ended_at for one in self.messages))

    def offer(self) -> None:
        rng, now, first = self.example.rng, self.client.world.now, len(self.messages)
        count = min(1 if self.is_paced or self.spec.endless else rng.randint(1, 8), self.demanded, self.total - first)
        if not count or self.is_cancelled:
            return
        self.demanded -= count
        own_deadline = rng.choice([None, 3 * NS]) if self.spec.deadline else None
        deadline = own_deadline or self.spec.deadline
        for sequence in range(first, first + count):
            name = f"{self.letter}{sequence}".encode()
            self.messages.append(
                Message(name, sequence, deadline and now + deadline, name if self.has_metadata else None)
            )
        names = [message.name for message in self.messages[first:]]
        self.client.post(Offered(self.number, names, own_deadline, metadata=names[:] if self.has_metadata else None))
        if len(self.messages) == self.total and not self.spec.endless:
            self.client.post(SourceEnded(self.number))
        self.client.after(rng.choice([0, 10, 40]) * MS, self.offer)

    def interrupt(self) -> None:
        """Cancel the job or one of its messages, or ask a message's functions to stop."""
        rng, open_messages = self.example.rng, [message for message in self.messages if message.ended_at is None]
        if not open_messages or self.is_ended:
            return
        now = self.client.world.now
        running = [one for one in open_messages if one.calls and one.calls[-1].ends_at > now + NOTICE_NS]
        message, how = (
            rng.choice(running or open_messages),
            rng.choice(["job", *["message", "request"] * 2]),
        )
        if how == "job" or self.example.reduces:
            self.is_cancelled = True
            self.unconnected = {link.instance.peer for link in self.client.node.instances() if not link.is_open}
            self.client.post(Cancelled(self.number))
            assert self.is_ended
        elif how == "message":
            self.example.cancelled.add(message.name)
            self.client.post(Cancelled(self.number, (message.sequence,)))
            assert message.status == Status.CANCELLED
        else:
            message.asked_to_stop_at = self.client.world.now
            self.client.post(Cancelled(self.number, (message.sequence,), is_request=True))

    def cancellation_delay_ns(self, message: Message, call: Call) -> int:
        """Return the time in which the message's cancellation must reach the instance that has this call."""
        # Limit in docs/guarantees.md: "Cancelling a whole job can take two heartbeats (1 s) to reach an
        # instance that the client has not connected to yet, such as a worker of a large parallel server."
        awaits_referral = call.server.peer in self.unconnected and message.name not in self.example.cancelled
        return NOTICE_NS + (2 * HEARTBEAT_INTERVAL_NS if awaits_referral else 0)

    def on_effect(self, effect: Effect) -> None:
        match effect:
            case Ready() if self.spec.endless:
                self.demanded = self.total
                self.client.after(0, self.offer)
            case Demand(_, count):
                self.demanded += count
                self.client.after(0, self.offer)
            case Deliver(_, sequences, payloads, statuses, emitted):
                statuses = statuses or [Status.OK] * len(payloads)
                for sequence, payload, status in zip(sequences, payloads, statuses, strict=True):
                    if emitted:
                        assert self.emitted.setdefault(sequence, (payload, status)) == (payload, status)
                    else:
                        self.example.check_outcome(self, self.messages[sequence], payload, status)
                delivered = statuses.count(Status.OK) + statuses.count(Status.MANY)
                size = sum(map(results_bytes, payloads, statuses))
                self.client.after(MS, self.client.post, Consumed(self.number, len(statuses), delivered, size))
            case Ended(_, error):
                assert error is None and not self.is_ended
                self.is_ended = True


class Client(Process):
    def __init__(self, world: World, peer: str) -> None:
        super().__init__(world, peer, ClientNode(peer=peer, incarnation=7, table_codec=TABLE_CODEC, name=peer[:8]))
        self.jobs: dict[int, Job] = {}

    def perform(self, effect: Effect) -> None:
        if isinstance(effect, Ready | Demand | Deliver | Ended):
            self.jobs[effect.number].on_effect(effect)


class Example:
    def __init__(self, rng: Random, fault: str | None = None, *, is_drain_short: bool = False) -> None:
        self.rng, self.script, self.world = rng, Script(rng), World(rng, uses_fast_paths=rng.random() < 0.7)
        generated = rng.choice(["none", "drain", "crash"] * 2 + ["poison"] + list(FAULTS))
        self.fault = fault or generated
        self.excuses, self.late_ns = FAULTS[self.fault], TRANSIT_NS
        # Limit in docs/guarantees.md: "A part of a scattered message that fails with `FateUnknown`, or
        # misses its `part_deadline` in a fault, is a failed part like any other."
        if self.excuses.may_lose:
            self.script.policy = replace(self.script.policy, part_deadline=None)
        if is_drain_short:
            self.world.drain_ns = 30 * NS
            # Limit in docs/guarantees.md: "If a parallel server's leader stops, a message starts again
            # after five seconds if it is scattered, or is running on an instance that is stopping. Its first run
            # continues, and can make parts miss their `part_deadline`."
            is_parallel = any(stage.server in ("parallel", "scatter") for stage in self.script.stages())
            if is_parallel and "dawdle" in self.script.actions:
                self.excuses = self.excuses._replace(may_repeat=True)
                self.script.policy = replace(self.script.policy, part_deadline=None)
        self.limit = rng.choice([SMALL_LIMIT, 1_000, 1_000])
        self.calls_until_fault = rng.choice([1, 2, 4, 8])
        stages = [stage for stage in self.script.stages() if stage.server != "reduce"]
        [self.target] = rng.choices(stages, [4 if stage.server in ("parallel", "scatter") else 1 for stage in stages])
        """The fault strikes during a call of this stage."""
        self.cancelled: set[bytes] = set()
        self.stalled_ns, self.busy_until, self.crashes = 0, 0, 0
        self.names = list(dict.fromkeys(stage.server for stage in self.script.stages()))
        self.reduces = "reduce" in self.names
        # Limit in docs/guarantees.md: "A part of a scattered message that fails with `FateUnknown`, or
        # misses its `part_deadline` in a fault, is a failed part like any other."
        may_lose_part = self.excuses.may_lose and "scatter" in self.names and self.script.policy.partial != "fail"
        self.allows_at_most_once = not (self.reduces or may_lose_part)
        self.servers: list[ScriptedServer] = []
        for name in self.names:
            for _ in range(rng.choice([1, 2, 2, 3, 3, 5] if name == self.target.server else [1, 1, 2, 2, 3])):
                self.start_server(name)
        self.world.run(50 * MS)
        self.clients = [Client(self.world, CLIENT), Client(self.world, OTHER_CLIENT)]
        letters = "ABC"[: rng.randint(1, 3)]
        self.jobs = {letter: Job(self, self.clients[index % 2], letter) for index, letter in enumerate(letters)}

    def start_server(self, name: str) -> None:
        self.servers.append(ScriptedServer(self.world, self.script, name, self.limit, self.on_start))

    def run(self) -> None:
        rng, world = self.rng, self.world
        self.busy_until = world.now
        if self.fault == "poison":
            # Limit in docs/guarantees.md: "The exceptions are crashes of a reduction, of a sink that joins
            # or orders messages, or of a stage after such a sink: another client's message that was there in all three
            # crashes can become a dead letter too."
            stages = takewhile(lambda stage: stage.server not in ("zip", "order", "reduce"), self.script.route)
            # Limit in docs/guarantees.md: "The parts of a scattered message share their crashes and are not
            # always isolated, so a poison part can crash more instances, and fail a harmless part or message."
            stages = [stage for stage in stages if stage.server != "scatter"]
            self.script.poison = (rng.choice(stages).function, b"A1") if stages else None
        for job in self.jobs.values():
            for _ in range(rng.choice([0, 0, 1, 3]) if not self.reduces else rng.random() < 0.1):
                job.client.after(rng.randint(10, 200) * MS, job.interrupt)
        world.run(400 * NS, until=lambda: all(job.is_done for job in self.jobs.values()))
        assert all(job.is_done for job in self.jobs.values()), "a job never ends"
        self.on_progress(world.now)
        for job in self.jobs.values():
            job.client.post(Cancelled(job.number))  # which ends a series of calls
        world.run(2 * MS)
        for _ in range(400):
            if self.leftovers():
                world.run(NS // 4)
        assert not self.leftovers()
        for job in self.jobs.values():
            self.check_job(job)
        self.check_counters()

    # -- faults -------------------------------------------------------------------------------------------------------

    def inject_fault(self, server: ScriptedServer) -> None:
        rng, world = self.rng, self.world
        if self.reduces and rng.random() < 0.5:
            server = rng.choice([one for one in self.servers if one.name == "reduce"])
        if rng.random() < 0.3:
            server = world.leaders.get(server.name, server)
        match self.fault:
            case "scale up":
                self.start_server(server.name)
            case "drain":
                world.at(world.now + rng.choice([0, 100 * MS]), self.start_server, server.name)
                world.drain(server)
            case "restart":
                self.restart(rng.sample(self.servers, len(self.servers)))
            case "delay" | "double" | "lose":
                world.noise[self.fault] = world.now + 300 * MS
                self.late_ns += 150 * MS
            case "unable":
                server.set_able(False)
                server.after(300 * MS, server.set_able, True)
            case "client dies" if "B" in self.jobs:
                self.clients.pop().is_alive = False
                del self.jobs["B"]
            case "lapse":
                world.lapse(server)
            case "resign":
                for leader in list(world.leaders.values()):
                    world.resign(leader)
            case "freeze":
                rng.choice([server, server, *self.clients]).frozen_until = world.now + 3 * NS
                self.late_ns += 3 * NS
            case "cut":
                other = rng.choice([*self.clients, *self.servers])
                world.cut_until[frozenset((server.peer, other.peer))] = world.now + rng.choice([1, 7]) * NS
                world.is_cut_noticed = rng.random() < 0.5
            case "crash":
                self.crash(server)

    def restart(self, servers: list[ScriptedServer]) -> None:
        """Replace every instance, each while the previous ones may still be draining."""
        at = self.world.now
        for server in servers:
            self.world.at(at, self.start_server, server.name)
            self.world.at(at + 10 * MS, self.world.drain, server)
            at += self.rng.choice([0, 20, 200]) * MS

    def crash(self, server: ScriptedServer) -> None:
        if server.is_alive:
            self.crashes += 1
            self.world.crash(server, is_supervised=self.rng.random() < 0.6)
            self.world.at(self.world.now + 50 * MS, self.start_server, server.name)

    # -- checks while running -----------------------------------------------------------------------------------------

    def on_progress(self, until: int) -> None:
        self.stalled_ns = max(self.stalled_ns, self.world.now - self.busy_until)
        may_wait = self.excuses.may_lose and any(job.spec.at_most_once for job in self.jobs.values())
        assert self.stalled_ns <= (LOST_S if may_wait else self.excuses.stall_s) * NS, "the cluster has stalled"
        self.busy_until = max(self.busy_until, until)

    def on_start(self, call: Call) -> None:
        self.on_progress(call.ends_at)
        name, header = name_of(call.payload), call.header
        self.calls_until_fault -= call.stage is self.target
        if call.stage is self.target and not self.calls_until_fault:
            self.world.at(self.world.now + MS // 2, self.inject_fault, call.server)
        if header.task in (TaskKind.RUN, TaskKind.PART) and self.script.action(call.stage, call.payload) == "crash":
            call.server.after(MS // 2, self.crash, call.server)
        if name[:1].decode() not in self.jobs:
            return
        job = self.jobs[name[:1].decode()]
        spec = job.spec
        is_long = call.ends_at > self.world.now + NOTICE_NS + MS
        if is_long and self.fault == "none" and not self.reduces and self.rng.random() < 0.15:
            job.client.after(MS, job.interrupt)
        assert (header.session, header.trace, header.metadata) == (spec.session, spec.trace, spec.metadata)
        assert (header.job.client, header.caller) == (job.client.peer, job.client.node.caller)
        assert (header.at_most_once, header.effective_priority) == (spec.at_most_once, 2 * spec.priority + spec.endless)
        if header.job.number == job.number:  # otherwise it is the result of a reduction
            message = job.messages[int(call.item)]
            metadata = (call.invoke.batch.metadata or {}).get(message.sequence)
            assert name == message.name and (metadata == message.metadata or message.ended_at)
            self.check_deadline(call, message, spec)
            self.check_repetition(call, message, job)
            message.calls.append(call)

    def check_deadline(self, call: Call, message: Message, spec: JobSpec) -> None:
        expires = call.invoke.expires
        if call.header.task == TaskKind.PART and self.script.policy.part_deadline:
            assert (
                expires
                <= min(call.started_at + self.script.policy.part_deadline, message.expires or expires) + self.late_ns
            )
        elif message.expires is None:
            assert expires is None
        else:
            assert message.expires - MS <= expires <= message.expires + self.late_ns
            assert call.header.overtime_s == spec.overtime_s

    def check_repetition(self, call: Call, message: Message, job: Job) -> None:
        same = call.stage, call.header.task, call.payload
        earlier = [one for one in message.calls if (one.stage, one.header.task, one.payload) == same]
        assert not message.is_never_started, "started although its error was definite"
        if call.tries:
            reach("a function is retried")
            # Limit in docs/guarantees.md: "In a fault or a stop, a retry can come before its backoff has
            # passed, the count of tries can start again, and a cancellation can be lost."
            is_handed_over = self.fault in ("drain", "restart", "resign", "lapse")
            backoff_ns = 0 if is_handed_over else BACKOFF_NS
            assert any(one.tries == call.tries - 1 and one.ends_at + backoff_ns <= call.started_at for one in earlier)
        repeated = [one for one in earlier if one.tries == call.tries]
        assert len(repeated) < 12, "a function runs again and again"
        is_retried = self.script.action(call.stage, call.payload) in ("recover", "keep raising")
        # Limit in docs/guarantees.md: "In a fault or a stop, a retry can come before its backoff has
        # passed, the count of tries can start again, and a cancellation can be lost."
        may_lose_count = is_retried and (self.excuses.may_repeat or self.fault in ("drain", "restart", "unable"))
        if repeated and not may_lose_count:
            reach("a function runs again after a fault")
            assert self.excuses.may_repeat and not job.spec.at_most_once, "a function ran twice"
        # Limit in docs/guarantees.md: "In a fault or a stop, a retry can come before its backoff has
        # passed, the count of tries can start again, and a cancellation can be lost. A cancellation can also miss a
        # message that a full instance has rejected, or that is waiting for its turn in an ordered sink."
        may_miss = (self.limit == SMALL_LIMIT and self.is_visited_twice) or call.stage.server == "order"
        if self.fault == "none" and not may_miss and message.status == Status.CANCELLED:
            delay_ns = job.cancellation_delay_ns(message, call)
            assert call.started_at <= message.ended_at + delay_ns, "started after it was cancelled"

    @property
    def is_visited_twice(self) -> bool:
        return len(self.names) < len(list(self.script.stages()))

    def check_outcome(self, job: Job, message: Message, payload: Payload, status: int) -> None:
        now = self.world.now
        assert message.status is None, "ended twice"
        message.status, message.ended_at, message.is_never_started = status, now, isinstance(payload, NeverStarted)
        assert not (message.is_never_started and message.calls), "an error is definite although a function ran"
        assert now <= (message.expires or now) + (self.late_ns if self.fault == "freeze" else 0), "ended late"
        reach(f"a message ends as {Status(status).name}")
        if status == Status.CANCELLED:
            assert job.is_cancelled or message.name in self.cancelled
        elif status == Status.EXPIRED:
            is_shed = job.spec.endless and decode_overloaded(payload)
            assert message.expires and (is_shed or now >= message.expires - MS), "expired early"
        elif status == Status.UNKNOWN_FATE:
            assert job.spec.at_most_once and self.excuses.may_lose
        else:
            stages = self.script.route[: [*(stage.server for stage in self.script.route), "reduce"].index("reduce")]
            self.check_result(self.script.run(stages, [message.name]), payload, status, message)

    def check_result(self, slots: list[Slot], payload: Payload, status: int, message: Message | None = None) -> None:
        failed = [slot for slot in slots if isinstance(slot, Failed)]
        if status == Status.DEAD_LETTERED:
            assert isinstance(payload, DeadLetterPayload) and payload.payload == message.name
            assert any(b"WORKER_LOST" in one.causes for one in failed), "an innocent message was dead-lettered"
            # Limit in docs/internals/protocol.md: "The client counts a third crash only if the notice has arrived, or
            # after eight crashes without one."
            assert MAX_DEATHS <= self.crashes <= MAX_DEATHS + 3
        elif failed:
            assert status == Status.FAILED
            failure = payload if isinstance(payload, Failure) else decode_failure(payload)
            assert {failure.reason.encode(), failure.text.rpartition(": ")[2].encode()} & failed[0].causes
            first_calls = [call for call in message.calls if call.header.stage == 0] if message else []
            # Limit in docs/guarantees.md: "A `HandlerFailed` can be definite although the function ran more
            # than once, if the leader of a parallel server retried or reassigned the message, or the network duplicated
            # it."
            may_be_unaware = self.script.route[0].server in ("parallel", "scatter") or self.fault == "double"
            if len(first_calls) > 1 and not may_be_unaware:
                reach("a message fails after several runs")
                assert isinstance(payload, Repeated)
        else:
            assert (payload if status == Status.MANY else (payload,)) == tuple(filter(None, slots))

    # -- checks at the end --------------------------------------------------------------------------------------------

    def leftovers(self) -> list[object]:
        """List what the nodes still hold or count, although all jobs have ended."""
        found: list[object] = []
        for server in filter(lambda server: server.is_alive, self.servers):
            found += [*server.node.describe_leftovers(), server.node.in_flight, *server.node.backlog().values()]
            if isinstance(server.node, ButterflyNode):
                found.append(server.node.leader_link.unfinished)
            if leader := getattr(server.node, "leader_state", None):
                found += [len(leader.scatter or ()), *(one.unfinished for one in leader.dispatch.workers.values())]
        for client in self.clients:
            found += [link.outstanding for link in client.node.instances()]
            found += client.node.jobs.keys() - client.jobs.keys()
        return list(filter(None, found))

    def check_job(self, job: Job) -> None:
        state, statuses = job.state, Counter(message.status for message in job.messages)
        assert not (state.tries or state.metadata or state.deaths or state.maybe_started or state.parts.by_message)
        counts = state.counts
        assert counts.delivered + counts.failed + counts.expired + counts.dead_lettered == len(job.messages)
        assert (counts.expired, counts.dead_lettered) == (statuses[Status.EXPIRED], statuses[Status.DEAD_LETTERED])
        if self.reduces:
            return None if job.is_cancelled else self.check_reduction(job)
        assert (counts.delivered, state.usage.held_bytes) == (statuses[Status.OK] + statuses[Status.MANY], 0)
        # Limit in docs/guarantees.md: "In a fault or a stop, a retry can come before its backoff has
        # passed, the count of tries can start again, and a cancellation can be lost. A cancellation can also miss a
        # message that a full instance has rejected, or that is waiting for its turn in an ordered sink."
        if self.fault == "none" and self.limit != SMALL_LIMIT:
            self.check_stop_requests(job)
        # Limit in docs/reference/servers.md: "The replacement can still repeat messages, so the function must be
        # idempotent."
        if not self.excuses.may_repeat:
            ordered = [call for message in job.messages for call in message.calls if call.stage.server == "order"]
            assert ordered == sorted(ordered, key=lambda call: call.started_at), "out of order"

    def check_stop_requests(self, job: Job) -> None:
        """A function that is running learns that it should stop, or that its message has been cancelled."""
        for message in job.messages:
            cancelled_at = message.ended_at if message.status == Status.CANCELLED else None
            for call in message.calls:
                if (at := message.asked_to_stop_at) and call.started_at <= at < call.ends_at - NOTICE_NS:
                    reach("a running function is asked to stop")
                    assert (call.header.job, message.sequence) in call.server.asked_to_stop
                delay_ns = job.cancellation_delay_ns(message, call)
                if cancelled_at and call.started_at <= cancelled_at < call.ends_at - delay_ns:
                    reach("a running function is cancelled")
                    assert call.is_abandoned

    def check_reduction(self, job: Job) -> None:
        """Each group has one result for each key. A result that fails later counts as one failed message."""
        index = [stage.server for stage in self.script.route].index("reduce")
        before, after = self.script.route[:index], self.script.route[index + 1 :]
        expected, failed = list[list[Slot]](), 0
        for _, group in groupby(job.messages, lambda message: message.sequence // (self.script.every or 1_000)):
            table, absorbed = dict[bytes, bytes](), 0
            for message in group:
                slots = self.script.run(before, [message.name])
                has_failed = any(isinstance(slot, Failed) for slot in slots)
                assert has_failed == (message.status in (Status.FAILED, Status.DEAD_LETTERED))
                failed, absorbed = failed + has_failed, absorbed + (any(slots) and not has_failed)
                for payload in () if has_failed else sorted(filter(None, slots), key=key_of):
                    key = key_of(payload)
                    table[key] = concatenate(table[key], payload) if key in table else payload
            results = [self.script.run(after, [value]) for value in table.values()]
            failed += min(absorbed, sum(any(isinstance(slot, Failed) for slot in slots) for slots in results))
            expected += results
        reach("a reduction ends")
        assert sorted(job.emitted) == list(range(len(expected)))
        for position, slots in enumerate(expected):
            self.check_result(slots, *job.emitted[position])
        counts = job.state.counts
        assert (counts.failed + counts.dead_lettered, counts.emitted) == (failed, len(expected))

    def check_counters(self) -> None:
        for server in self.servers:
            if not isinstance(server.node, ButterflyNode):
                assert (server.node.counters.handled, server.node.counters.failed) == (server.handled, server.failed)


@pytest.mark.reaches(
    *(f"a message ends as {name}" for name in ("FAILED", "EXPIRED", "CANCELLED", "UNKNOWN_FATE", "DEAD_LETTERED")),
    "a function is retried",
    "a message fails after several runs",
    "a function runs again after a fault",
    "a running function is asked to stop",
    "a running function is cancelled",
    "a reduction ends",
)
@random_examples(100)
def test_messages_end_as_in_plain_python(seed: int) -> None:
    Example(Random(seed)).run()


@pytest.mark.parametrize("fault", ["drain", "restart"])
@random_examples(40)
def test_graceful_stops_fail_and_repeat_nothing(fault: str, seed: int) -> None:
    Example(Random(seed), fault).run()


@pytest.mark.parametrize("fault", ["drain", "restart"])
@random_examples(20)
def test_default_drain_fails_nothing_and_repeats_only_slow_messages(fault: str, seed: int) -> None:
    Example(Random(seed), fault, is_drain_short=True).run()


@pytest.mark.parametrize(
    ("seed", "fault", "server"),
    [
        pytest.param(140, "drain", "plain", id="a draining instance sends an at-most-once message to itself"),
        pytest.param(149, "drain", "plain", id="a draining instance sends to a full one"),
        pytest.param(290, "drain", "zip", id="a draining sink has the results for a later sink"),
        pytest.param(162, "drain", "source", id="a part is slow, and its source has exited"),
        pytest.param(104, "drain", "scatter", id="a worker has a slow part when its leader drains"),
        pytest.param(700387, "drain", "parallel", id="a full leader rejects parts before the client has connected"),
        pytest.param(1146646802, "restart", "other", id="a function needs a retry while its sender drains"),
        pytest.param(800025, "restart", "arrival", id="a job has moved from the sink that has its results"),
        pytest.param(950122, "drain", "parallel", id="parts are rejected after a stage has raised their attempt"),
        pytest.param(4194304, "drain", "order", id="a message is resent just as its sink exits"),
        pytest.param(6556, "none", "parallel", id="a retry waits for a worker that another job has blocked"),
        pytest.param(322, "none", "order", id="a cancelled message waits in an ordered sink"),
        pytest.param(32339174, "none", "scatter", id="a job is cancelled before its client has connected to a worker"),
        pytest.param(44, "poison", "source", id="a suspect waits behind poison at a source"),
        pytest.param(66, "poison", "arrival", id="a suspect waits behind poison at a sink"),
        pytest.param(10178, "poison", "zip", id="one part of a zip raises, and a later one is poison"),
        pytest.param(96, "poison", "order", id="a suspect waits behind poison before an ordered sink"),
        pytest.param(105, "poison", "reduce", id="a suspect waits behind poison before a reduction"),
    ],
)
def test_rare_examples_end_as_in_plain_python(seed: int, fault: str, server: str) -> None:
    example = Example(Random(seed), fault)
    assert server in example.names, "the generator has changed, so find a new seed for this case"
    example.run()
