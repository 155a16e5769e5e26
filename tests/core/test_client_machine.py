"""Checks a client's node against a model of its messages, for any order of events."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from hashlib import blake2b

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from palm.core.effect import Deliver, Demand, Effect, Ended, Send, SendControl
from palm.core.event import (
    BatchReceived,
    Bounced,
    Cancelled,
    Consumed,
    ControlReceived,
    Event,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    Offered,
    SourceEnded,
)
from palm.core.message import Batch, Done, Header, Instance, Peer, Ping, Pong, Recall, Status, Welcome
from palm.core.overload import encode_overloaded
from palm.testing.harness import items
from tests.core.nodes import OTHER_CLIENT, Client, instance_of, latest_ping
from tests.support.examples import ALL
from tests.support.rare_states import reach

WINDOW = 10
WINDOW_BYTES = 100
LARGE = 60
STEP_NS = 10_000_000
MAX_WAIT_NS = 100_000_000
ROUTE = ["one.f", "two.g"]
ANSWERS = (Status.OK, Status.OK, Status.OK, Status.FAILED, Status.EXPIRED, Status.BUSY, Status.AWAY)
SERVERS = st.sampled_from(["one", "two"])
CLUSTERS = [(), ("one", "two"), ("one", "one", "two"), ("one", "one", "one", "two")]
KEYS = st.sampled_from([b"a", b"b", b"c", b"d"])


def first_choice(key: bytes, peers: list[Peer]) -> Peer:
    """Return the instance that clients of every release must prefer for a key."""
    return max(peers, key=lambda peer: blake2b(peer.encode() + b"\0" + key, digest_size=8).digest())


def payload_of(sequence: int) -> bytes:
    """Return the payload of a message. Most are small, and some consecutive ones are large."""
    return (b"%d" % sequence).ljust(LARGE if sequence // 4 % 2 else 0)


class ClientMachine(RuleBasedStateMachine):
    """Three jobs on the route `one.f two.g`: job 1 has a deadline, job 2 is at-most-once, and job 3 is plain."""

    def __init__(self) -> None:
        super().__init__()
        self.client = Client()
        self.lives = Counter({"one": 0, "two": 0})
        self.up: dict[Peer, str] = {}
        self.records: dict[Peer, Instance] = {}
        self.terms = Counter[str]()  # 0 until a server has had a leader
        self.in_flight = Counter[Peer]()
        self.sends: list[Send] = []
        self.sent = Counter[int]()
        self.allowed = Counter[int]()  # demanded, and neither offered nor withheld
        self.given_bytes = Counter[int]()
        self.until_bytes = Counter[int]()
        self.ends: dict[int, dict[int, int]] = {1: {}, 2: {}, 3: {}}
        self.unconsumed: dict[int, list[tuple[int, int]]] = {1: [], 2: [], 3: []}  # (status, bytes)
        self.source_ended: set[int] = set()
        self.over: set[int] = set()
        self.once: Counter[int] = Counter()  # how often each message of job 2 may be sent
        self.keys: dict[tuple[int, int], bytes] = {}  # by job and sequence number
        for number, more in ((1, {"deadline_s": 40.0}), (2, {"at_most_once": True}), (3, {})):
            self.client.open(ROUTE, number=number, window=WINDOW, window_bytes=WINDOW_BYTES, **more)

    def post(self, *events: Event) -> None:
        for event in events:
            self.check_effects(self.client.post(event))

    def check_effects(self, effects: list[Effect]) -> None:
        """Check the node's effects against the model, in order."""
        for effect in effects:
            if isinstance(effect, Send):
                number = effect.batch.header.job.number
                assert effect.peer in self.up, "sent to an instance that is down"
                assert len(set(effect.batch.sequences)) == len(effect.batch) > 0
                for item in items(effect.batch):
                    assert item.sequence not in self.ends[number], "sent after the message ended"
                    assert item.payload == payload_of(item.sequence) and item.sequence >= effect.batch.watermark
                    if number == 2:
                        self.once[item.sequence] -= 1
                        assert self.once[item.sequence] >= 0, "an at-most-once message was resent"
                ended = self.ends[number]
                assert all(below in ended for below in range(effect.batch.watermark)), "the watermark is too high"
                self.sends.append(effect)
            elif isinstance(effect, Deliver):
                assert effect.number not in self.over
                statuses = effect.statuses or [0] * len(effect.sequences)
                for sequence, payload, status in zip(effect.sequences, effect.payloads, statuses, strict=True):
                    assert sequence not in self.ends[effect.number], "ended twice"
                    assert payload != b"stray", "another job's result was delivered"
                    assert sequence < self.sent[effect.number]
                    self.ends[effect.number][sequence] = status
                    self.unconsumed[effect.number].append((status, len(payload) if status == 0 else 0))
            elif isinstance(effect, Demand):
                assert effect.count > 0 and effect.number not in self.source_ended
                self.allowed[effect.number] += effect.count
                self.until_bytes[effect.number] = effect.until_bytes
                assert effect.until_bytes > self.given_bytes[effect.number], "one payload always fits"
            elif isinstance(effect, Ended):
                assert effect.error is None and effect.number not in self.over
                self.over.add(effect.number)

    # -- rules --------------------------------------------------------------------------------------------------------

    @initialize(
        uses_fast_path=st.booleans(),
        running=st.sampled_from(CLUSTERS),
        key=KEYS,
        is_shed=st.booleans(),
        strays=st.sampled_from([0, 3]),
    )
    def begin(self, uses_fast_path: bool, running: tuple[str, ...], key: bytes, is_shed: bool, strays: int) -> None:
        self.client.uses_fast_path = uses_fast_path
        for server in running:
            self.start(server)
        self.call_with_affinity(3, [key], is_shed)  # later, the client is rarely idle with several healthy instances
        self.call_one_at_a_time(3, strays, has_strays=True)

    @rule(server=SERVERS)
    def instance_up(self, server: str) -> None:
        if sum(1 for each in self.up.values() if each == server) < 3:
            self.start(server)

    def start(self, server: str) -> None:
        self.lives[server] += 1
        instance = instance_of(server, self.lives[server], role="worker" if self.terms[server] else "")
        self.up[instance.peer], self.records[instance.peer] = server, instance
        self.post(InstanceUp(instance), ControlReceived(instance.peer, Welcome(1)))

    @precondition(lambda self: self.up)
    @rule(data=st.data(), clean=st.booleans())
    def instance_down(self, data: st.DataObject, clean: bool) -> None:
        peer = data.draw(st.sampled_from(sorted(self.up)))
        server = self.up.pop(peer)
        if clean:
            self.up[peer] = server
            self.post(InstanceUp(replace(self.records[peer], draining=True)))
            del self.up[peer]
        self.post(InstanceDown(server, peer))

    @rule(server=SERVERS, is_silent=st.booleans())
    def replace_leader(self, server: str, is_silent: bool) -> None:
        """Elect another leader while all jobs have messages. The former one steps down, or has fallen silent."""
        self.instance_up(server)
        former, *others = [peer for peer in self.up if self.up[peer] == server]
        self.elect(former)
        for number in (1, 2, 3):
            self.offer(number, 1, [])
        for _ in range(6 if is_silent and others else 0):
            self.check_effects(self.client.advance(0.5))
            self.post(*(self.pong(peer) for peer in self.up if peer != former))
        if is_silent and others and self.sent[2] > len(self.ends[2]):
            reach(f"a silent leader of {server} is replaced during an at-most-once message")
        for peer in others[-1:]:
            self.elect(peer)

    def elect(self, leader: Peer) -> None:
        server = self.up[leader]
        self.terms[server] += 1
        for peer in [peer for peer in self.up if self.up[peer] == server and peer != leader]:
            self.records[peer] = replace(self.records[peer], role="worker")
            self.post(InstanceUp(self.records[peer]))
        self.records[leader] = replace(self.records[leader], role="leader", term=self.terms[server])
        self.post(InstanceUp(self.records[leader]))

    @precondition(lambda self: self.up)
    @rule(data=st.data(), in_flight=st.integers(0, 2))
    def heartbeat(self, data: st.DataObject, in_flight: int) -> None:
        peer = data.draw(st.sampled_from(sorted(self.up)))
        self.in_flight[peer] = in_flight
        self.post(self.pong(peer))

    def pong(self, peer: Peer) -> ControlReceived:
        """Return a `Pong`. An instance that holds two messages reports being blocked by one."""
        in_flight = self.in_flight[peer]
        busy_us = 2_000_000 * (in_flight == 2)
        return ControlReceived(peer, Pong(latest_ping(self.client, peer), in_flight=in_flight, busy_us=busy_us))

    @rule(number=st.integers(1, 3), count=st.just(1) | st.integers(1, WINDOW), keys=st.lists(st.just(b"") | KEYS))
    def offer(self, number: int, count: int, keys: list[bytes]) -> None:
        """Offer messages, the first of which have these affinity keys."""
        count = min(count, self.allowed[number])
        if count and number not in self.source_ended:
            first = self.sent[number]
            payloads: list[bytes] = []
            while len(payloads) < count and self.given_bytes[number] < self.until_bytes[number]:
                payloads.append(payload_of(first + len(payloads)))
                self.given_bytes[number] += len(payloads[-1])
            self.sent[number] += len(payloads)
            self.allowed[number] -= len(payloads)
            withheld = self.allowed[number] if self.given_bytes[number] >= self.until_bytes[number] else 0
            self.allowed[number] -= withheld
            if number == 2:
                self.once.update(range(first, first + len(payloads)))
            keys = (keys + [b""] * len(payloads))[: len(payloads)]
            self.keys |= {(number, sequence): key for sequence, key in enumerate(keys, first) if key}
            self.post(Offered(number, payloads, withheld=withheld, affinities=keys if any(keys) else None))

    def idle_instances(self, number: int) -> list[Peer]:
        """Return the first server's usable instances if they are idle, healthy and have no leader, or else nothing."""
        node = self.client.node
        if self.terms["one"] or any(job.open_messages for job in node.jobs.values()):
            return []
        links = [link for link in node.instances() if link.instance.server == "one" and link.usable]
        for link in links:
            window = link.destination.windows.get(node.jobs[number].header.flow)
            if not link.has_responded or (window and not (window.is_steady(self.client.now) and window.limit > 2)):
                return []
        return [link.instance.peer for link in links]

    @rule(number=st.integers(1, 3), keys=st.lists(KEYS, min_size=1, max_size=4), is_shed=st.booleans())
    def call_with_affinity(self, number: int, keys: list[bytes], is_shed: bool) -> None:
        """A key goes to its first choice if that has room, and to the next in its order if it is shed."""
        for key in keys:
            peers, sequence, before = self.idle_instances(number), self.sent[number], len(self.sends)
            self.offer(number, 1, [key])
            if not peers or self.sent[number] == sequence or len(payload_of(sequence)) == LARGE:
                return
            while peers:
                [send], before = self.sends[before:], len(self.sends)
                assert send.peer == first_choice(key, peers), "the call did not follow its key"
                peers.remove(send.peer)
                if peers:
                    reach("a key chose among instances")
                header = send.batch.header.at_stage(2)
                self.report_done(send, succeeded=not is_shed)
                if not is_shed:
                    self.post(BatchReceived(send.peer, Batch(header, 0, [sequence], [b"r"])))
                    break
                assert sequence not in self.ends[number], "shed beside an idle instance"
                self.once[sequence] += number == 2
                rejection = encode_overloaded("one", 10**9, is_first_stage=True)
                shed = BatchReceived(send.peer, Batch(header, 0, [sequence], [rejection], statuses=[Status.EXPIRED]))
                self.post(shed, shed)
                if peers:
                    reach("a shed call moved on")
            assert self.ends[number][sequence] == (Status.EXPIRED if is_shed else Status.OK)
            self.take_outcomes(number, 1)

    @rule(number=st.integers(1, 3), count=st.integers(1, 4), has_strays=st.booleans())
    def call_one_at_a_time(self, number: int, count: int, has_strays: bool) -> None:
        """Offer single messages and answer each at once, which is the work of the fast path."""
        for _ in range(count):
            before = len(self.sends)
            self.offer(number, 1, [])
            for send in self.sends[before:]:
                if has_strays:
                    self.receive_strays(send)
                self.report_done(send, succeeded=True)
                sequences = list(send.batch.sequences)
                answers = Batch(send.batch.header.at_stage(2), 0, sequences, [b"r"] * len(sequences))
                self.post(BatchReceived(send.peer, answers))
            self.take_outcomes(number, 1)

    def report_done(self, send: Send, *, succeeded: bool) -> None:
        """Have the first stage report that it no longer holds these messages."""
        count = len(send.batch)
        self.post(ControlReceived(send.peer, Done(send.batch.header.flow, count, count if succeeded else 0)))

    def receive_strays(self, send: Send) -> None:
        """A result ends no message unless it is for exactly that job, of this incarnation of this client."""
        job, route = send.batch.header.job, send.batch.header.route
        if job.number in self.client.node.fast_path.plans:
            reach("a stray result meets the fast path")
        for difference in {"incarnation": job.incarnation + 1}, {"client": OTHER_CLIENT}, {"number": 9}:
            stray = Batch(Header(job._replace(**difference), route, 2), 0, [send.batch.sequences[0]], [b"stray"])
            self.post(BatchReceived(send.peer, stray))

    @precondition(lambda self: self.sends)
    @rule(data=st.data(), statuses=st.lists(st.sampled_from(ANSWERS), min_size=8, max_size=8), twice=st.booleans())
    def answer(self, data: st.DataObject, statuses: list[Status], twice: bool) -> None:
        """Answer some messages of any batch sent so far, from the first or the last stage."""
        send = self.sends[data.draw(st.integers(0, len(self.sends) - 1))]
        some = data.draw(st.lists(st.sampled_from(send.batch.sequences), min_size=1, max_size=8, unique=True))
        job = send.batch.header.job
        if job.number == 2:
            twice = False
        drawn = [int(status) for status in statuses[: len(some)]]
        for sequence, status in zip(some, drawn, strict=True):
            if job.number == 2 and status in (Status.BUSY, Status.AWAY):
                self.once[sequence] += 1
        payloads = [b"r%d" % sequence for sequence in some]
        header = Header(job, send.batch.header.route, 2)
        for _ in range(1 + twice):
            self.post(BatchReceived(send.peer, Batch(header, 0, list(some), list(payloads), None, None, list(drawn))))

    @precondition(lambda self: self.sends)
    @rule(data=st.data())
    def answer_together(self, data: st.DataObject) -> None:
        """Answer consecutive messages of a batch together."""
        send = self.sends[data.draw(st.integers(0, len(self.sends) - 1))]
        first = data.draw(st.integers(0, len(send.batch) - 1))
        some = send.batch.sequences[first : data.draw(st.integers(first + 1, len(send.batch)))]
        header = Header(send.batch.header.job, send.batch.header.route, 2)
        self.post(BatchReceived(send.peer, Batch(header, 0, some, [b"r%d" % sequence for sequence in some])))

    @precondition(lambda self: self.sends)
    @rule(data=st.data())
    def bounce(self, data: st.DataObject) -> None:
        send = self.sends.pop(data.draw(st.integers(0, len(self.sends) - 1)))
        if send.batch.header.job.number == 2:
            self.once.update(send.batch.sequences)
        self.post(Bounced(send.peer, send.batch, "unreachable"))

    @rule(number=st.integers(1, 3), count=st.integers(1, WINDOW))
    def take_outcomes(self, number: int, count: int) -> None:
        consumed, self.unconsumed[number] = self.unconsumed[number][:count], self.unconsumed[number][count:]
        if consumed:
            self.post(
                Consumed(
                    number, len(consumed), sum(1 for s, _ in consumed if s == 0), sum(size for _, size in consumed)
                )
            )

    @rule(seconds=st.sampled_from([0.05, 0.5, 2.0, 6.0, 25.0]), beating=st.booleans())
    def wait(self, seconds: float, beating: bool) -> None:
        while seconds > 0:
            step = min(seconds, 0.5)
            seconds -= step
            self.check_effects(self.client.advance(step))
            if beating:
                self.post(*map(self.pong, self.up))

    @rule(number=st.integers(1, 3), sure=st.integers(0, 5))
    def end_source(self, number: int, sure: int) -> None:
        if sure == 0:
            self.source_ended.add(number)
            self.post(SourceEnded(number))

    @rule(number=st.integers(1, 3), sure=st.integers(0, 9))
    def cancel(self, number: int, sure: int) -> None:
        if sure == 0:
            self.source_ended.add(number)
            self.post(Cancelled(number))
            assert len(self.ends[number]) == self.sent[number]

    # -- invariants ---------------------------------------------------------------------------------------------------

    @invariant()
    def the_ledger_adds_up(self) -> None:
        for number in (1, 2, 3):
            ledger = self.client.ledger(number)
            assert ledger.adds_up and ledger.sent == self.sent[number]
            ends = Counter(self.ends[number].values())
            waiting = sum(1 for status, _ in self.unconsumed[number] if status == 0)
            assert ledger.delivered == ends[0] - waiting
            assert ledger.expired == ends[Status.EXPIRED] and ledger.dead_lettered == ends[Status.DEAD_LETTERED]
            assert ledger.failed == ends[Status.FAILED] + ends[Status.CANCELLED] + ends[Status.UNKNOWN_FATE]

    @invariant()
    def window_is_respected(self) -> None:
        for number, job in self.client.node.jobs.items():
            unended = self.sent[number] - len(self.ends[number])
            demanded = 0 if number in self.source_ended else self.allowed[number]
            assert unended + len(self.unconsumed[number]) + demanded <= WINDOW
            assert len(job.open_messages) == unended == len(list(job.open_messages))
            assert sum(len(job.open_messages.payload(one)) for one in job.open_messages) < WINDOW_BYTES + LARGE, (
                "more than one payload exceeds the byte limit"
            )
            if number not in self.source_ended:
                assert job.usage.demanded == demanded
                assert demanded or unended or self.unconsumed[number] or not job.ready, "an empty window asks for more"

    @invariant()
    def held_messages_are_counted(self) -> None:
        flying = Counter[Peer]()
        for number, job in self.client.node.jobs.items():
            results = sum(size for _, size in self.unconsumed[number])
            assert (
                job.usage.held_bytes == sum(len(job.open_messages.payload(one)) for one in job.open_messages) + results
            )
            flying.update(f.link.instance.peer for f in job.open_messages.values() if f.link is not None)
        for link in self.client.node.instances():
            assert link.outstanding == flying[link.instance.peer]

    @invariant()
    def each_key_is_counted_once(self) -> None:
        for number, job in self.client.node.jobs.items():
            keyed = {sequence for owner, sequence in self.keys if owner == number}
            assert job.preferences.keys() == keyed - self.ends[number].keys()
            assert job.counts.at_first_choice <= job.counts.with_affinity == len(keyed & self.ends[number].keys())

    @invariant()
    def ended_job_stays_ended(self) -> None:
        for number in (1, 2, 3):
            done = number in self.source_ended and len(self.ends[number]) == self.sent[number]
            assert (number in self.over) == done

    def teardown(self) -> None:
        """Heal all faults, and check that every message and job ends."""
        self.in_flight.clear()
        for server in ("one", "two"):
            self.start(server)  # the existing instances may be draining
            if self.terms[server]:
                self.elect([*self.up][-1])
        self.source_ended |= {1, 2, 3}
        self.post(*(SourceEnded(number) for number in (1, 2, 3)))
        # A message at a silent instance is resent within 20 s. An at-most-once one fails within 12 such timeouts.
        for _ in range(600):
            sends, self.sends = self.sends, []
            for send in sends:
                if send.peer in self.up:
                    header = send.batch.header.at_stage(2)
                    answers = Batch(header, 0, list(send.batch.sequences), [b"r"] * len(send.batch))
                    self.post(BatchReceived(send.peer, answers))
            if self.over == {1, 2, 3}:
                break
            self.wait(0.5, True)
        assert self.over == {1, 2, 3}
        for number in (1, 2, 3):
            assert sorted(self.ends[number]) == list(range(self.sent[number]))
            self.take_outcomes(number, 1_000)
            assert self.client.ledger(number).in_flight == 0 and self.client.node.jobs[number].usage.held_bytes == 0
        self.the_ledger_adds_up()


TestClientMachine = ClientMachine.TestCase
TestClientMachine.pytestmark = [
    pytest.mark.reaches("Offered on the fast path", "BatchReceived on the fast path"),
    pytest.mark.reaches("a key chose among instances", "a shed call moved on"),
    pytest.mark.reaches("a stray result meets the fast path"),
    pytest.mark.reaches(
        *(f"a silent leader of {server} is replaced during an at-most-once message" for server in ("one", "two"))
    ),
]
TestClientMachine.settings = settings(
    max_examples=1000 if ALL else 60,
    stateful_step_count=50,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)


@dataclass
class Worker:
    """An instance that runs one message at a time. None in its queue is a message of another client."""

    queue: list[Batch | None] = field(default_factory=list)
    progress_at: int = 0
    answered_at: int = 0
    """When the client last got a result from it, or sent it a call while it had none."""
    reported_idle_at: int | None = 0
    """Since when it has been idle, and the client could know that."""


class WaitingMachine(RuleBasedStateMachine):
    """Calls with affinity keys to three instances, which other clients use too. Calls take any time."""

    @initialize(
        uses_fast_path=st.booleans(),
        quick_calls=st.lists(KEYS, max_size=6),
        ahead=st.sampled_from([1, 4, 0]),
        is_first_slow=st.sampled_from([True, False]),
    )
    def begin(self, uses_fast_path: bool, quick_calls: list[bytes], ahead: int, is_first_slow: bool) -> None:
        self.client = Client()
        self.client.uses_fast_path = uses_fast_path
        self.workers: dict[Peer, Worker] = {}
        self.waiting_by_key: set[int] = set()
        """The calls that were sent at once, with a key that is not hot, and have not been returned."""
        for index in range(3):
            instance = instance_of("one", index, slots=(1, 1))
            self.workers[instance.peer] = Worker()
            self.client.welcoming |= {instance.peer}
            self.client.post(InstanceUp(instance), InstancesListed("one"))
        self.client.open(["one.f"], number=1, window=100)
        for key in quick_calls:  # these widen the send windows
            self.call(key)
            for index in range(3):
                self.finish(index)
        if ahead:  # later, the client rarely finds the other instances idle
            self.call_after_other_clients(b"a", ahead, is_progressing=ahead > 1)
        elif is_first_slow:
            self.call(b"a")
            self.wait(12, is_progressing=False)
            self.call(b"a")

    def react(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                worker = self.workers[effect.peer]
                if not any(worker.queue):
                    worker.answered_at = self.client.now
                for sequence in effect.batch.sequences:
                    self.enqueue(worker, Batch(effect.batch.header.at_stage(1), 0, [sequence], [b""]))
            elif isinstance(effect, SendControl) and isinstance(effect.control, Ping):
                self.answer_ping(effect.peer, effect.control)
            elif isinstance(effect, SendControl) and isinstance(effect.control, Recall):
                self.answer_recall(effect.peer, effect.control)

    def enqueue(self, worker: Worker, call: Batch | None) -> None:
        if not worker.queue:
            worker.progress_at = self.client.now
        worker.queue.append(call)
        worker.reported_idle_at = None

    def answer_ping(self, peer: Peer, ping: Ping) -> None:
        worker, now = self.workers[peer], self.client.now
        if not worker.queue and worker.reported_idle_at is None:
            worker.reported_idle_at = now
        busy_us = (now - worker.progress_at) // 1_000 if worker.queue else 0
        self.react(self.client.post(ControlReceived(peer, Pong(ping.number, len(worker.queue), busy_us=busy_us))))

    def answer_recall(self, peer: Peer, recall: Recall) -> None:
        worker = self.workers[peer]
        is_blocked = self.client.now - worker.progress_at >= MAX_WAIT_NS
        if recall.if_blocked and not is_blocked:
            return
        unstarted = [call for call in list(filter(None, worker.queue))[recall.keep :] if call is not worker.queue[0]]
        worker.queue = [call for call in worker.queue if call not in unstarted]
        for call in unstarted:
            reach("a call left a blocked instance" if is_blocked else "a call left other clients' queue")
            self.waiting_by_key -= set(call.sequences)
            rejection = Batch(call.header, 0, call.sequences, [b""], statuses=[Status.BUSY])
            self.react(self.client.post(BatchReceived(peer, rejection)))

    @rule(key=KEYS)
    def call(self, key: bytes) -> None:
        """A call does not join a queue that is known to be slow."""
        now, before = self.client.now, {peer: len(worker.queue) for peer, worker in self.workers.items()}
        slow = [
            peer
            for peer, worker in self.workers.items()
            if any(worker.queue) and now - worker.answered_at >= MAX_WAIT_NS
        ]
        has_idle = self.idle_since() is not None
        node = self.client.node
        effects = self.client.post(Offered(1, [b""], affinities=[key]))
        is_sent = any(isinstance(effect, Send) for effect in effects)
        if is_sent and key not in node._balancer.policy.hot_keys.recent:
            self.waiting_by_key.add(node.jobs[1].sent - 1)
        self.react(effects)
        if has_idle and first_choice(key, list(self.workers)) in slow:
            reach("a call avoided a slow queue")
            assert all(len(self.workers[peer].queue) == before[peer] for peer in slow), "joined a slow queue"

    @rule(key=KEYS, count=st.integers(1, 8), is_progressing=st.booleans())
    def call_after_other_clients(self, key: bytes, count: int, is_progressing: bool) -> None:
        for _ in range(count):
            self.enqueue(self.workers[first_choice(key, list(self.workers))], None)
        self.call(key)
        self.wait(12, is_progressing)

    @rule(index=st.integers(0, 2))
    def finish(self, index: int) -> None:
        peer, worker = list(self.workers.items())[index]
        if worker.queue:
            worker.progress_at = self.client.now
            if call := worker.queue.pop(0):
                worker.answered_at = self.client.now
                self.react(self.client.post(BatchReceived(peer, call), Consumed(1, 1, 1, 0)))

    @rule(steps=st.sampled_from([1, 4, 12, 30]), is_progressing=st.booleans())
    def wait(self, steps: int, is_progressing: bool) -> None:
        for step in range(steps):
            for index in range(3) if is_progressing and step % 5 == 4 else ():
                self.finish(index)
            self.react(self.client.advance(STEP_NS / 1e9))
            self.check_waits()

    def idle_since(self) -> int | None:
        times = [worker.reported_idle_at for worker in self.workers.values() if worker.reported_idle_at is not None]
        return min(times, default=None)

    def check_waits(self) -> None:
        """Beside an idle instance, a call that follows its key leaves a queue that has not moved for 100 ms."""
        idle_since = self.idle_since()
        if idle_since is None:
            return
        for worker in self.workers.values():
            waiting = {call.sequences[0] for call in worker.queue[1:] if call} & self.waiting_by_key
            waited_ns = self.client.now - max(idle_since, worker.answered_at)
            assert not waiting or waited_ns <= MAX_WAIT_NS + STEP_NS, "waited beside an idle instance"


TestWaitingMachine = WaitingMachine.TestCase
TestWaitingMachine.pytestmark = [
    pytest.mark.reaches("a call left a blocked instance", "a call left other clients' queue"),
    pytest.mark.reaches("a call avoided a slow queue"),
]
TestWaitingMachine.settings = settings(
    TestClientMachine.settings, max_examples=1500 if ALL else 40, stateful_step_count=12
)
