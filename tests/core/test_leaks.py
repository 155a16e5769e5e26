"""A node's state does not grow with ended jobs or ended messages."""

from __future__ import annotations

from collections import deque
from gc import get_referents
from types import FunctionType, ModuleType
from typing import Callable

import pytest

from palm.core.delivery.parts import divide
from palm.core.effect import Invoke, Send
from palm.core.event import Bounced, Cancelled, Consumed, ControlReceived, Finished, LinkClosed, Offered, SourceEnded
from palm.core.kinds import ScatterPolicy
from palm.core.message import Direction, Header, JobId, Over, Ping, Split, Status
from palm.core.node import Node
from palm.core.route import parse_route
from palm.core.server.done_reports import REPORT_INTERVAL_NS
from palm.testing.harness import NS
from tests.core.butterfly_instance import WORKER, ButterflyHarness
from tests.core.invocations import finished
from tests.core.nodes import BOTH, CLIENT, JOB, Client, Server, peer_of, upper
from tests.core.test_parts import Sink


def kept(node: Node) -> int:
    """Return the total number of items in all containers reachable from the node."""
    seen: set[int] = set()
    found: list[object] = [node]
    count = 0
    while found:
        one = found.pop()
        if id(one) not in seen and not isinstance(one, type | ModuleType | FunctionType):
            seen.add(id(one))
            found += get_referents(one)
            count += len(one) if isinstance(one, dict | list | set | deque) else 0
    return count


def grows(node: Node, step: Callable[[int], object]) -> int:
    """Return how much the node's state grows between two equal rounds of steps."""
    sizes = []
    for number in range(1, 13):
        step(number)
        sizes.append(kept(node))
    return sizes[-1] - sizes[-7]


@pytest.fixture(autouse=True)
def few_jobs_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("palm.core.server.dedup_tables.MAX_ENDED_JOBS", 3)


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("said", ["over", "no longer open"])
def test_server_keeps_nothing_of_ended_jobs(said: str, once: bool) -> None:
    """Results may have gone to the client, to the next stage as parts, or nowhere yet."""
    server = Server()
    server.up("two")

    def job(number: int) -> None:
        identity = JOB._replace(number=number)
        header = Header(identity, BOTH, 0, at_most_once=once)
        server.receive(0, 1, 2, header=header, attempts=[2, 1, 1])
        invoke_id = server.of(Invoke)[-1].invoke_id
        split = Split(9, (1, 1), (b"x", b"y"))
        server.post(Finished(invoke_id, [0, 1], [b"", split], [Status.OK, Status.MANY]))
        server.receive(3, header=Header(identity, parse_route("one.f"), 0))
        server.post(Finished(invoke_id + 1, [3], [b""], None))
        word = Over(JOB.incarnation, number) if said == "over" else Ping(number, next_job=number + 1)
        server.post(ControlReceived(CLIENT, word), Finished(invoke_id, [2], [b""], None))

    assert grows(server.node, job) == 0


def test_server_keeps_nothing_of_departed_clients() -> None:
    """This includes results that they had not read."""
    server = Server(linked=False)

    def client(number: int) -> None:
        peer = peer_of(f"client-{number}")
        server.greet(peer)
        server.receive(0, header=Header(JobId(peer, 1, 1), parse_route("one.f"), 0), peer=peer)
        server.post(finished(server.of(Invoke)[-1], upper))
        server.post(Bounced(peer, server.of(Send)[-1].batch, "full"), LinkClosed(peer))
        server.advance(90)

    assert grows(server.node, client) == 0


@pytest.mark.parametrize("join", ["order", "zip"])
def test_sink_keeps_nothing_of_ended_jobs(join: str) -> None:
    """It also drops buffered messages that ended elsewhere."""
    sink = Sink(join)

    def job(number: int) -> None:
        sink.header = Header(JOB._replace(number=number), sink.header.route, 1)
        sink.receive(divide(1, 0, 9, 2)[0])
        sink.post(ControlReceived(CLIENT, Over(JOB.incarnation, number)))
        sink.advance(REPORT_INTERVAL_NS / NS)  # until then, it may hold back a `Done`

    def message(number: int) -> None:
        sink.receive(divide(number, 0, 9, 2)[0], watermark=number)
        sink.advance(REPORT_INTERVAL_NS / NS)

    assert grows(sink.node, job) == 0
    sink.header = Header(JOB._replace(number=99), sink.header.route, 1)
    assert grows(sink.node, message) == 0


@pytest.mark.parametrize("scatter", [None, ScatterPolicy(part_deadline=1_000_000_000_000)])
def test_leader_keeps_nothing_of_ended_jobs(scatter: ScatterPolicy | None) -> None:
    """Messages at workers are dropped once those answer."""
    node = ButterflyHarness(scatter)
    node.elect()

    def job(number: int) -> None:
        node.receive(0, 1, header=Header(JOB._replace(number=number), parse_route("one.f"), 0))
        node.receive(2, header=Header(JOB._replace(number=number), parse_route("one._stats"), 0))
        if number % 2:
            node.post(ControlReceived(CLIENT, Over(JOB.incarnation, number)))
        for invoke in node.of(Invoke):
            for item in invoke.batch.sequences:
                node.post(finished(invoke, upper, [item]))
        node.post(ControlReceived(CLIENT, Over(JOB.incarnation, number)))
        node.forget()

    assert grows(node.node, job) == 0


def test_leader_keeps_nothing_of_answered_messages() -> None:
    """This holds even if separate batches are answered together."""
    node = ButterflyHarness()
    node.elect()
    node.add_worker(4)

    def job(number: int) -> None:
        header = Header(JOB._replace(number=number), parse_route("one.f"), 0)
        node.receive(0, header=header)
        node.receive(1, header=header)
        node.receive(0, 1, header=header.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
        assert node.answers() == [(0, Status.OK), (1, Status.OK)]
        node.post(ControlReceived(CLIENT, Over(JOB.incarnation, number)))
        node.forget()

    assert grows(node.node, job) == 0


def test_client_keeps_nothing_of_closed_jobs() -> None:
    client = Client()
    client.up("one"), client.up("two")

    def job(number: int) -> None:
        client.open(["one.f", "two.g"], number=number, deadline_s=1)
        client.offer(b"x", b"y", number=number)
        client.answer(0, 1, number=number)
        client.post(Consumed(number, 2, 2, 4), SourceEnded(number))
        client.node.close(number)
        # Results that were in transit to the client.
        late = Offered(number, [b"z"]), Consumed(number, 0, 0, 0), SourceEnded(number), Cancelled(number)
        assert client.post(*late) == [] and client.node.describe(number, client.now) == "the job has ended"

    assert grows(client.node, job) == 0
