"""Checks a server's node against a model of what it may run, for any order of events."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from palm.core.effect import Drained, Effect, Invoke, Send
from palm.core.event import BatchReceived, Bounced, ControlReceived, DrainRequested, Finished, InstanceDown, InstanceUp
from palm.core.message import Batch, Done, Header, JobId, Over, Peer, Ping, Pong, Status
from palm.testing.harness import items
from tests.core.nodes import BOTH, CLIENT, FIRST, JOB, Server, instance_of, peer_of, upper
from tests.support.examples import ALL
from tests.support.rare_states import reach

BOUND = 12
NUMBERS = (1, 2, 3)
AT_MOST_ONCE = 3
OFFSETS = st.lists(st.integers(0, 5), min_size=1, max_size=1) | st.lists(st.integers(0, 5), min_size=1, max_size=6)


class ServerMachine(RuleBasedStateMachine):
    """One client's jobs, seen by an instance of `one`. Jobs 1 and 2 have the route `one.f two.g`, and job 3 is
    at-most-once on `one.f`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.server = Server(max_in_flight=BOUND)
        # The outbox normally holds at least `MAX_IN_FLIGHT` results, which no run here could reach.
        self.server.node._forwarder.outbox._limit = BOUND
        self.invoked: dict[JobId, dict[int, None]] = {}
        self.floor = dict.fromkeys(NUMBERS, 0)
        self.ended: set[int] = set()
        self.running: dict[int, Invoke] = {}
        self.left: dict[int, set[int]] = {}
        self.sent: list[Send] = []
        self.unreported = Counter[tuple[Peer, int]]()
        """How many messages each instance of `two` has been sent and has not reported as done, by flow."""
        self.rejected: dict[int, int] = {}
        """The last rejected attempt of each at-most-once message. The client may have sent it to another instance."""
        self.is_flushing = False
        """Whether the server is sending replies that it has buffered, perhaps before it began to drain."""
        self.draining = False
        self.linked = True

    def job(self, number: int) -> JobId:
        return JOB._replace(number=number)

    def check_effects(self, effects: list[Effect]) -> None:
        """Check the node's effects against the model."""
        for effect in effects:
            if isinstance(effect, Invoke):
                self.check_invoke(effect)
            elif isinstance(effect, Send):
                self.check_send(effect)

    def check_invoke(self, invoke: Invoke) -> None:
        job = invoke.batch.header.job
        ran = self.invoked.setdefault(job, {})
        assert not self.draining and job.number not in self.ended
        for sequence in invoke.batch.sequences:
            assert sequence not in ran, f"message {sequence} is run twice"
            assert sequence >= self.floor[job.number], f"message {sequence} is run below the watermark"
            ran[sequence] = None
        for item in items(invoke.batch) if job.number == AT_MOST_ONCE else ():
            assert item.attempt > self.rejected.get(item.sequence, 0), f"message {item.sequence} runs after a rejection"
        self.running[invoke.invoke_id] = invoke
        self.left[invoke.invoke_id] = set(invoke.batch.sequences)

    def check_send(self, send: Send) -> None:
        self.sent.append(send)
        header = send.batch.header
        assert (send.peer == CLIENT) == header.is_result
        if send.peer != CLIENT:
            self.unreported[send.peer, header.flow] += len(send.batch)
        for item in items(send.batch):
            if item.status == Status.OK:
                assert item.payload == upper(b"%d" % item.sequence)
                assert item.sequence in self.invoked[header.job], "a message was answered but never ran"
            else:
                is_expected = item.status == (Status.AWAY if self.draining else Status.BUSY)
                assert (is_expected or (self.is_flushing and item.status == Status.BUSY)) and send.peer == CLIENT
                if header.job.number == AT_MOST_ONCE:
                    self.rejected[item.sequence] = max(item.attempt, self.rejected.get(item.sequence, 0))

    # -- rules --------------------------------------------------------------------------------------------------------

    @initialize(uses_fast_path=st.booleans())
    def begin(self, uses_fast_path: bool) -> None:
        self.server.uses_fast_path = uses_fast_path

    @rule(number=st.sampled_from(NUMBERS), offsets=OFFSETS, advance=st.booleans())
    def receive(self, number: int, offsets: list[int], advance: bool) -> None:
        if not self.linked:
            return
        floor = self.floor[number]
        ran = self.invoked.get(self.job(number), {})
        answered = {s for s in ran if all(s not in left for t, left in self.left.items() if self.of(t) == number)}
        while advance and floor in answered:
            floor += 1
        self.floor[number] = floor
        self.send_in(number, [floor + offset for offset in offsets], floor)

    def of(self, invoke_id: int) -> int:
        return self.running[invoke_id].batch.header.job.number

    def send_in(self, number: int, sequences: list[int], floor: int, attempt: int = 1) -> None:
        is_once = number == AT_MOST_ONCE
        header = Header(self.job(number), FIRST if is_once else BOTH, 0, is_once)
        attempts = None if attempt == 1 else [attempt] * len(sequences)
        batch = Batch(header, floor, list(sequences), [b"%d" % s for s in sequences], None, attempts)
        self.check_effects(self.server.post(BatchReceived(CLIENT, batch)))

    @rule(number=st.sampled_from(NUMBERS), sequences=OFFSETS)
    def receive_a_late_copy(self, number: int, sequences: list[int]) -> None:
        """Deliver a duplicate with an old watermark."""
        if self.linked:
            self.send_in(number, sequences, 0)

    @precondition(lambda self: self.linked)
    @rule(number=st.sampled_from(NUMBERS), finishes=st.booleans(), attempts=st.lists(st.integers(0, 1), max_size=2))
    def receive_too_many(self, number: int, finishes: bool, attempts: list[int]) -> None:
        """Overflow the instance. Then deliver duplicates of the last rejected attempt, or the client's next attempt."""
        ran = self.invoked.setdefault(self.job(number), {})
        first = max([self.floor[number], *ran])
        last = first + BOUND + 2
        self.send_in(number, list(range(first, last + 1)), self.floor[number])
        for invoke_id in list(self.running) if finishes else ():
            self.finish_items(invoke_id, sorted(self.left[invoke_id]))
        for increase in attempts if number == AT_MOST_ONCE and last in self.rejected else ():
            can_start = not (self.running or self.draining or last in ran or number in self.ended)
            if can_start and not increase and self.server.uses_fast_path:
                reach("duplicate of a rejected attempt at an idle instance")
            self.send_in(number, [last], 0, self.rejected[last] + increase)

    @precondition(lambda self: self.linked and not self.draining)
    @rule()
    def repeat_a_rejected_attempt_when_idle(self) -> None:
        """Random arguments rarely give this case."""
        self.receive_too_many(AT_MOST_ONCE, finishes=True, attempts=[0])

    @precondition(lambda self: self.running)
    @rule(data=st.data())
    def finish(self, data: st.DataObject) -> None:
        invoke_id = data.draw(st.sampled_from(sorted(self.running)))
        some = data.draw(st.lists(st.sampled_from(sorted(self.left[invoke_id])), min_size=1, unique=True))
        self.finish_items(invoke_id, some)

    def finish_items(self, invoke_id: int, some: list[int]) -> None:
        self.left[invoke_id] -= set(some)
        if not self.left[invoke_id]:
            del self.left[invoke_id], self.running[invoke_id]
        self.check_effects(self.server.post(Finished(invoke_id, some, [upper(b"%d" % s) for s in some], None)))

    @rule(index=st.integers(0, 1), up=st.booleans())
    def next_instance(self, index: int, up: bool) -> None:
        instance = instance_of("two", index)
        self.check_effects(self.server.post(InstanceUp(instance) if up else InstanceDown("two", instance.peer)))

    @rule(index=st.integers(0, 1), in_flight=st.integers(0, 50))
    def next_instance_answers_heartbeat(self, index: int, in_flight: int) -> None:
        self.check_effects(self.server.post(ControlReceived(peer_of("two", index), Pong(1, in_flight=in_flight))))

    @rule()
    def next_instances_finish(self) -> None:
        """Report all messages as done, including the queued ones that are sent as a result."""
        while self.unreported:
            (peer, flow), count = self.unreported.popitem()
            self.check_effects(self.server.post(ControlReceived(peer, Done(flow, count, succeeded=count))))

    @precondition(lambda self: self.sent)
    @rule(data=st.data())
    def bounce(self, data: st.DataObject) -> None:
        send = self.sent.pop(data.draw(st.integers(0, len(self.sent) - 1)))
        if send.peer == CLIENT:
            self.linked = False
        batch = send.batch
        copy = Batch(
            batch.header, batch.watermark, list(batch.sequences), list(batch.payloads), None, None, batch.statuses
        )
        self.check_effects(self.server.post(Bounced(send.peer, copy, "unreachable")))

    @rule()
    def greet(self) -> None:
        seen = len(self.server.steps)
        self.server.greet(CLIENT)
        self.linked = self.is_flushing = True
        self.check_effects([effect for step in self.server.steps[seen:] for effect in step.effects])
        self.is_flushing = False

    @rule(seconds=st.floats(0.1, 3))
    def wait(self, seconds: float) -> None:
        self.check_effects(self.server.advance(seconds))
        if self.linked:
            open_jobs = tuple(number for number in NUMBERS if number not in self.ended)
            self.check_effects(self.server.post(ControlReceived(CLIENT, Ping(1, open_jobs, 4))))

    @rule(number=st.sampled_from(NUMBERS), sure=st.integers(0, 4))
    def over(self, number: int, sure: int) -> None:
        if sure == 4:
            self.end(number)

    def end(self, number: int) -> None:
        self.ended.add(number)
        self.check_effects(self.server.post(ControlReceived(CLIENT, Over(JOB.incarnation, number))))

    @rule(sure=st.integers(0, 9))
    def drain(self, sure: int) -> None:
        if sure == 9:
            self.draining = True
            self.check_effects(self.server.post(DrainRequested()))

    # -- invariants ---------------------------------------------------------------------------------------------------

    @invariant()
    def in_flight_counts_the_running_messages(self) -> None:
        assert self.server.node.in_flight == sum(map(len, self.left.values())) <= BOUND

    @invariant()
    def tables_are_bounded_by_the_watermark(self) -> None:
        held = dict.fromkeys(NUMBERS, 0)
        for text in self.server.node.describe_leftovers():
            words = text.split()
            if words[0] == "remembers":
                held[int(words[-1])] += int(words[1])
        assert self.server.node._forwarder.outbox.count <= BOUND
        # An at-most-once message is never resent, so its answer is kept. Only the client's window bounds those.
        buffered = self.server.node._replies._buffered.get(CLIENT, [])
        assert sum(len(batch) for batch in buffered if not batch.header.at_most_once) <= BOUND
        for number in NUMBERS:
            ran = self.invoked.get(self.job(number), {})
            expected = 0 if number in self.ended else sum(1 for sequence in ran if sequence >= self.floor[number])
            assert held[number] == expected

    @invariant()
    def drained_is_emitted_once_and_on_time(self) -> None:
        drained = [effect for step in self.server.steps for effect in step.effects if isinstance(effect, Drained)]
        idle = self.server.node.in_flight == 0 and not any(
            "holds" in text for text in self.server.node.describe_leftovers()
        )
        assert len(drained) <= 1 and (not drained or self.draining)
        assert drained or not (self.draining and idle)

    def teardown(self) -> None:
        """Heal all faults, and check that every accepted message is answered and no state is left."""
        self.greet()
        self.server.welcoming = frozenset(peer_of("two", index) for index in (0, 1))
        self.next_instance(0, True)
        for index in (0, 1):
            self.next_instance_answers_heartbeat(index, 0)
        for invoke_id in list(self.running):
            self.finish_items(invoke_id, sorted(self.left[invoke_id]))
        self.next_instances_finish()
        for number in NUMBERS:
            job, mark = self.job(number), len(self.sent)
            due = [s for s in self.invoked.get(job, {}) if s >= self.floor[number] and number not in self.ended]
            if due:
                self.send_in(number, due, 0, max(self.rejected.values(), default=0) + 1)
            self.next_instances_finish()
            assert {s for send in self.sent[mark:] for s in send.batch.sequences} == set(due)
            self.end(number)
        assert self.server.node.in_flight == 0 and self.server.node.describe_leftovers() == []


TestServerMachine = ServerMachine.TestCase
TestServerMachine.pytestmark = [
    pytest.mark.reaches(
        "BatchReceived on the fast path",
        "Finished on the fast path",
        "duplicate of a rejected attempt at an idle instance",
    )
]
TestServerMachine.settings = settings(
    max_examples=2000 if ALL else 90,
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
