"""A reduction must equal the serial fold under any network and registry faults. This uses the system state machine's
cluster with two reducers as its second stage, as when a deposed leader is still active. They fold whatever they have,
answer late, twice or never, and crash and restart.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule, run_state_machine_as_test

from palm.core.client.node import ClientNode
from palm.core.effect import Invoke
from palm.core.event import Consumed, Finished, InstanceUp, JobSpec, Opened, SourceEnded
from palm.core.ledger import Ledger
from palm.core.message import Frame, Payload, PayloadForm, Peer, Status
from palm.core.reduction.folding import Folding, Span, UserCode, fold_tables
from palm.core.server.node import ServerNode
from palm.wire.fold import TABLE_CODEC, decode_tables, encode_partial, encode_parts, encode_table
from tests.core.nodes import CLIENT, instance_of
from tests.core.test_system_machine import MESSAGES, ROUTE, SERVERS, WINDOW, Process, System
from tests.support.examples import ALL
from tests.support.planted import planted


def key_of(payload: bytes) -> bytes:
    """Return the key of a payload such as f(12): whether its last digit is even or odd."""
    return b"odd" if payload[-2] % 2 else b"even"


def joined(one: bytes, other: bytes) -> bytes:
    return one + other


def serial(every: int) -> list[bytes]:
    """Return the expected results: one for each group and key, ordered by the key's first message."""
    results = []
    for start in range(0, MESSAGES, every):
        numbers = range(start, min(MESSAGES, start + every))
        for parity in (start % 2, 1 - start % 2):
            results.append(b"".join(b"f(%d)" % number for number in numbers if number % 2 == parity))
    return results


class Reductions(System):
    every = 0

    def __init__(self) -> None:
        super().__init__()
        self.folded: list[bytes] = []
        self.late: list[tuple[Peer, Frame]] = []
        self.processes[CLIENT] = Process(ClientNode(peer=CLIENT, incarnation=7, table_codec=TABLE_CODEC), self.now)

    @initialize(every=st.sampled_from([0, 7]))
    def begin(self, every: int) -> None:  # type: ignore[override]  # another draw
        self.every = every
        for server in SERVERS * 2:
            self.start(server)
        opened = Opened(1, JobSpec(route=ROUTE, window=WINDOW, window_bytes=1 << 20, deadline=None, at_most_once=False))
        self.post(CLIENT, opened)

    def start(self, server: str) -> None:
        if server == "one":
            super().start(server)
            return
        self.started_count += 1
        instance = instance_of(server, self.started_count, kind="ReduceServer", every=self.every)
        node = ServerNode(
            peer=instance.peer, server=server, functions=("g",), max_in_flight=8, pack=encode_parts, now=self.now
        )
        self.alive[instance.peer] = instance
        self.processes[instance.peer] = Process(node, self.now)
        self.broadcast(server, InstanceUp(instance))

    def run(self, at: Peer, invoke: Invoke, only: list[int]) -> None:
        header, process = invoke.batch.header, self.processes[at]
        if header.target.server == "one":
            super().run(at, invoke, only)
            return
        together = [other for other in process.running if other.batch.header == header]
        rows = {
            sequence: payload
            for other in together
            for sequence, payload in zip(other.batch.sequences, other.batch.payloads, strict=True)
            if len(only) == len(invoke.batch) or sequence in only
        }
        process.running = [other for other in process.running if other not in together]
        outcomes = self.fold(rows, header.form == PayloadForm.TABLES)
        for other in together:
            items = list(zip(other.batch.sequences, other.batch.payloads, strict=True))
            matching = [outcomes[sequence] for sequence, _ in items if sequence in rows]
            rest = [(sequence, payload) for sequence, payload in items if sequence not in rows]
            if header.job in process.abandoned:
                matching = [(sequence, b"", Status.CANCELLED) for sequence, _, _ in matching]
            if rest:
                other.batch.sequences, other.batch.payloads = [one for one, _ in rest], [one for _, one in rest]
                process.running.append(other)
            if matching:
                columns = (
                    [one for one, _, _ in matching],
                    [one for _, one, _ in matching],
                    [one for *_, one in matching],
                )
                self.post(at, Finished(other.invoke_id, *columns))

    def fold(self, rows: dict[int, Payload], tables: bool) -> dict[int, tuple[int, Payload, int]]:
        """Fold all messages that a reducer holds, from any batch, and return the outcome of each."""
        outcomes: dict[int, tuple[int, Payload, int]] = {}
        folding = Folding(UserCode(joined, key_of, None, bytes, bytes, 1 << 20), every=self.every, limit_bytes=1 << 20)
        for sequence in sorted(rows):
            payload = rows[sequence]
            assert isinstance(payload, bytes)
            if tables:
                table = encode_table(fold_tables(decode_tables(payload), joined, lambda user_error, key: b""))
                outcomes[sequence] = (Span(sequence, 1), table, Status.FOLDED)
            else:
                folding.add(sequence, [payload])
        for run in folding.partials:
            outcomes.update((sequence, (sequence, b"", Status.ABSORBED)) for sequence in run.span.sequences)
            outcomes[run.first] = (run.span, encode_partial(run), Status.FOLDED)
        return outcomes

    def deliver(self, sequences: list[int], payloads: list[Payload], statuses: list[int]) -> None:
        assert not any(statuses), f"ended as {statuses}"
        self.folded += [payload for payload in payloads if isinstance(payload, bytes)]
        self.post(CLIENT, Consumed(1, len(sequences), len(sequences), sum(map(len, self.folded[-len(sequences) :]))))

    @invariant()
    def the_ledger_adds_up(self) -> None:
        node = self.processes[CLIENT].harness.node
        assert isinstance(node, ClientNode)
        if 1 in node.jobs:
            job = node.jobs[1]
            counts = Ledger(job.sent, job.counts.delivered, 0, 0, 0, job.in_flight)
            assert counts.adds_up and job.sent == self.offered, counts
            assert len(job.open_messages) + job.usage.demanded <= WINDOW

    @rule(data=st.data())
    def answer_late(self, data: st.DataObject) -> None:
        """Delay the reducers' answers until the client resends, so that it gets overlapping tables."""
        if self.demanded:
            self.offer(4)
        for _ in range(4):
            self.deliver_registry_events()
            for wire in sorted(wire for wire in self.wires if wire[0].startswith("two") and wire[1] == CLIENT):
                self.late += [(wire[0], frame) for frame in self.wires[wire]]
                self.wires[wire] = []
            self.deliver_frames()
            self.work()
        self.wait(6.0)
        self.deliver_frames()
        self.deliver_frames()
        self.deliver_frames()
        for at, process in list(self.processes.items()):
            for invoke in list(process.running):
                if invoke in process.running:
                    self.run(at, invoke, data.draw(st.lists(st.sampled_from(invoke.batch.sequences), min_size=1)))
        self.deliver_frames()

    @precondition(lambda self: self.late)
    @rule(data=st.data())
    def come_late(self, data: st.DataObject) -> None:
        """Deliver a delayed answer, possibly from a reducer that has died since."""
        src, frame = self.late.pop(data.draw(st.integers(0, len(self.late) - 1)))
        self.arrive(src, CLIENT, frame)

    @rule()
    def source_ends(self) -> None:
        if self.offered == MESSAGES:
            self.post(CLIENT, SourceEnded(1))

    def teardown(self) -> None:
        """Heal all faults, and check that the result equals the serial fold and that no state is left."""
        if not self.alive:
            return  # the job never started
        for server in SERVERS:
            if not any(instance.server == server for instance in self.alive.values()):
                self.start(server)
        for src, frame in self.late:
            self.arrive(src, CLIENT, frame)
        for _ in range(400):
            for _ in range(4):
                self.run_without_faults(1)
                if self.demanded and self.offered < MESSAGES:
                    self.offer(WINDOW)
                self.source_ends()
            if self.ended:
                break
            self.wait(0.5)
        assert self.folded == serial(self.every or MESSAGES)
        assert self.ended and self.offered == MESSAGES
        client = self.processes[CLIENT].harness.node
        assert isinstance(client, ClientNode)
        assert list(client.jobs) == [1] and client.jobs[1].counts.delivered == MESSAGES
        for _ in range(4):
            self.wait(0.5)
            self.run_without_faults(2)
        for peer in self.alive:
            node = self.processes[peer].harness.node
            assert isinstance(node, ServerNode)
            assert node.describe_leftovers() == [] and node.in_flight == 0, f"{peer} {node.describe_leftovers()}"


TestReductions = Reductions.TestCase
TestReductions.settings = settings(
    max_examples=60 if ALL else 10,
    stateful_step_count=60,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)


def test_client_that_accepts_any_table_is_detected() -> None:
    """The fold is correct only because every message of an accepted table must be open."""
    quick = settings(TestReductions.settings, phases=[Phase.generate], print_blob=False, max_examples=300)
    with planted("overlapping-partials"):
        with pytest.raises(AssertionError):
            run_state_machine_as_test(Reductions, settings=quick)
