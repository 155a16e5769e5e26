"""Message parts in the nodes: how a client collects them, and how a server sends, deduplicates and joins them."""

from __future__ import annotations

from dataclasses import replace
from typing import Sequence

from palm.core.delivery.joins import sink_instance_for
from palm.core.delivery.parts import concatenate_ids, divide, path_of
from palm.core.effect import Abandon, Dial, Drained, Invoke, Send, WatchServer, Withdraw
from palm.core.event import (
    BatchReceived,
    Consumed,
    ControlReceived,
    DrainRequested,
    Finished,
    InstanceDown,
    InstancesListed,
    InstanceUp,
)
from palm.core.message import Batch, Header, Instance, Over, Payload, Ping, Recall, Split, Status
from palm.core.peers.link import Link
from palm.core.route import parse_route
from palm.core.server.node import ServerNode
from palm.testing.harness import NS, Harness
from tests.core.invocations import finished
from tests.core.nodes import BEGIN, BOTH, CLIENT, FIRST, JOB, Client, Server, batch_of, instance_of, peer_of, upper

ZIPPED = parse_route(["one.f", "two.g"])


def parts_to(client: Client, items: list[int], payloads: list[Payload], statuses: list[int] | None = None) -> None:
    header = Header(JOB, FIRST, 1, parts=True)
    client.post(BatchReceived(peer_of("one"), Batch(header, 0, items, payloads, None, None, statuses)))


def opened(**more: object) -> Client:
    client = Client()
    client.up()
    client.open(**more)  # type: ignore[arg-type]  # by name
    client.offer(b"a", b"b")
    return client


def test_message_is_delivered_once_all_its_parts_arrive() -> None:
    """They form one outcome, in path order. Buffered parts count as held bytes."""
    client = opened()
    first, second = divide(0, 0, 9, 2)
    parts_to(client, [second], [b"two"])
    assert client.delivered() == [] and client.node.jobs[1].usage.held_bytes == 2 + 3
    parts_to(client, [second, first], [b"two", b"one"])
    (item,) = client.delivered()
    assert (item.sequence, item.payload, item.status) == (0, (b"one", b"two"), Status.MANY)
    client.post(Consumed(1, 1, 1, 6))
    assert client.node.jobs[1].usage.held_bytes == 1
    assert client.ledger() == (2, 1, 0, 0, 0, 1)


def test_message_fails_with_its_first_failed_part() -> None:
    """It waits for all parts. A part without a result is not a failure."""
    client = opened()
    parts = divide(0, 0, 9, 3)
    parts_to(client, parts, [b"", b"why", b"late"], [Status.EMPTY, Status.FAILED, Status.EXPIRED])
    (item,) = client.delivered()
    assert (item.payload, item.status) == (b"why", Status.FAILED)
    assert client.ledger() == (2, 0, 1, 0, 0, 1)


def test_message_without_results_is_delivered() -> None:
    """Either the whole message or every part is empty."""
    client = opened()
    client.answer(1, statuses=[Status.EMPTY], payloads=[b""])
    parts_to(client, divide(0, 0, 9, 2), [b"", b""], [Status.EMPTY] * 2)
    assert [(item.sequence, item.payload, item.status) for item in client.delivered()] == [
        (1, (), Status.MANY),
        (0, (), Status.MANY),
    ]
    client.post(Consumed(1, 2, 2, 0))
    assert client.ledger() == (2, 2, 0, 0, 0, 0)


def test_rejected_part_causes_the_whole_message_to_be_resent() -> None:
    """The parts already received are kept."""
    client = opened()
    first, second = divide(0, 0, 9, 2)
    parts_to(client, [first, second], [b"one", b""], [Status.OK, Status.BUSY])
    client.forget()
    client.advance(0.5)
    assert [item.sequence for item in client.sent_to(peer_of("one"))] == [0]
    parts_to(client, [second], [b"two"])
    assert [item.payload for item in client.delivered()] == [(b"one", b"two")]


def test_parts_of_an_ended_message_are_duplicates() -> None:
    """They are not stored."""
    client = opened()
    parts = divide(0, 0, 9, 2)
    parts_to(client, parts, [b"one", b"two"])
    held = client.node.jobs[1].usage.held_bytes
    parts_to(client, parts, [b"one", b"two"])
    assert len(client.delivered()) == 1 and client.node.jobs[1].counts.duplicates == 2
    assert client.node.jobs[1].usage.held_bytes == held and not client.node.jobs[1].parts.by_message


def test_server_resends_the_same_parts_for_a_duplicate() -> None:
    """They keep their ids and go to the same instance."""
    server = Server()
    server.receive(0, 1, header=Header(JOB, BOTH, 0))
    (invoke,) = server.of(Invoke)
    split = Split(9, (1, 1), (b"x", b"y"))
    server.expect("two")
    server.up("two", 0)
    server.up("two", 1)
    server.post(Finished(invoke.invoke_id, [0, 1], [split, b""], [Status.MANY, Status.EMPTY]))
    empty, first, second = sorted(server.of(Send), key=lambda send: send.batch.header.parts)
    assert [*first.batch.sequences, *second.batch.sequences] == divide(0, 0, 9, 2) and first.peer != second.peer
    assert first.batch.payloads + second.batch.payloads == [b"x", b"y"]
    assert empty.batch.sequences == [1] and empty.batch.statuses == [Status.EMPTY]
    server.forget()
    server.receive(0, header=Header(JOB, BOTH, 0), attempts=[2])
    again = [(send.peer, send.batch.sequences) for send in server.of(Send)]
    assert again == [(send.peer, send.batch.sequences) for send in (first, second)]


def test_server_runs_each_part_once_and_forgets_it_with_its_message() -> None:
    server = Server()
    header = Header(JOB, FIRST, 0, parts=True)
    first, second = divide(0, 0, 9, 2)
    for _ in range(2):
        server.post(BatchReceived(CLIENT, Batch(header, 0, [first, second], [b"x", b"y"])))
    assert server.invoked() == [first, second]
    server.finish()
    server.receive(5, watermark=1)
    assert server.node.describe_leftovers() == ["remembers 1 messages of job 1"]


class Sink(Harness):
    node: ServerNode

    def __init__(self, join: str) -> None:
        super().__init__(ServerNode(peer=peer_of("two"), server="two", functions=("g",), join=join), now=BEGIN)  # type: ignore[arg-type]  # one of them
        Server.greet(self, CLIENT)  # type: ignore[arg-type]  # it greets any server
        self.header = Header(JOB, ZIPPED, 1)

    @property
    def peer(self) -> str:
        return self.node.peer

    def receive(self, *items: int, watermark: int = 0, statuses: list[int] | None = None) -> None:
        for i, item in enumerate(items):
            status = None if statuses is None else [statuses[i]]
            path = "".join(str(step.position) for step in path_of(item))
            payload = b"%d/%s" % (int(item), path.encode())
            under = self.header.for_item(item)
            batch = batch_of(item, header=under, watermark=watermark, payloads=[payload], statuses=status)
            self.post(BatchReceived(CLIENT, batch))

    def ran(self) -> list[Payload]:
        return [payload for invoke in self.of(Invoke) for payload in invoke.batch.payloads]


def test_zip_runs_once_with_all_parts_and_answers_duplicates() -> None:
    """Parts are in path order, with None for empty ones. The result is a whole message."""
    sink = Sink("zip")
    parts = divide(0, 0, 9, 3)
    sink.receive(parts[2], parts[0], parts[2])
    assert sink.ran() == []
    sink.receive(parts[1], statuses=[Status.EMPTY])
    assert sink.ran() == [(b"0/0", None, b"0/2")] and sink.of(WatchServer) == [WatchServer("two")]
    (invoke,) = sink.of(Invoke)
    sink.post(Finished(invoke.invoke_id, invoke.batch.sequences, [b"joined"], None))
    sink.forget()
    sink.receive(parts[1])
    assert [item.payload for item in sink.sent_to(CLIENT)] == [b"joined"] and sink.ran() == []
    sink.receive(7, watermark=1)
    assert sink.node.describe_leftovers() == ["remembers 1 messages of job 1"]


def test_parts_carry_their_messages_attempt() -> None:
    """A later stage needs it to reject them."""
    server, once = Server(), Header(JOB, BOTH, 0, at_most_once=True)
    server.up("two")
    server.receive(0, header=once, attempts=[2])
    (invoke,) = server.of(Invoke)
    server.post(Finished(invoke.invoke_id, [0], [Split(9, (1, 1), (b"x", b"y"))], [Status.MANY]))
    (parts,) = server.of(Send)
    assert parts.batch.attempts == [2, 2]
    sink = Sink("zip")
    sink.post(BatchReceived(CLIENT, parts.batch))
    (joined,) = sink.of(Invoke)
    sink.post(Finished(joined.invoke_id, joined.batch.sequences, [b"joined"], None))
    assert [item.attempt for item in sink.sent_to(CLIENT)] == [2]
    sink.post(DrainRequested())
    sink.forget()
    sink.post(BatchReceived(CLIENT, parts.batch))
    assert [item.payload for item in sink.sent_to(CLIENT)] == [b"joined"], (
        "a draining sink still answers for messages that it has joined"
    )


def test_zip_forwards_a_failure_without_running() -> None:
    """It waits for all parts. If all are empty, so is the result."""
    sink = Sink("zip")
    sink.receive(*divide(0, 0, 9, 2), statuses=[Status.OK, Status.FAILED])
    sink.receive(*divide(1, 0, 9, 2), statuses=[Status.EMPTY, Status.EMPTY])
    assert sink.ran() == []
    assert [(item.sequence, item.status) for item in sink.sent_to(CLIENT)] == [(0, Status.FAILED), (1, Status.EMPTY)]


def test_ordered_sink_runs_messages_in_sequence_order() -> None:
    """An early message waits until its predecessors arrive or end elsewhere."""
    sink = Sink("order")
    second = divide(1, 0, 9, 2)
    sink.receive(second[1], 3, 0)
    assert sink.ran() == [b"0/"]
    sink.receive(second[0])
    assert sink.ran() == [b"0/", b"1/0", b"1/1"]
    sink.receive(4, watermark=3)
    assert sink.ran() == [b"0/", b"1/0", b"1/1", b"3/", b"4/"]
    assert sink.node.describe_leftovers() == ["remembers 2 messages of job 1"]
    sink.forget()
    sink.post(BatchReceived(CLIENT, batch_of(5, 6, header=sink.header)))
    assert sink.invoked() == [5, 6] and len(sink.of(Invoke)) == 1, "the messages run in one batch"


def test_ordered_sink_answers_duplicates() -> None:
    """The first answer may have been lost."""
    sink = Sink("order")
    sink.receive(0)
    sink.post(finished(sink.of(Invoke)[0], upper))
    sink.receive(0)
    assert [item.payload for item in sink.sent_to(CLIENT)] == [b"<0/>"] * 2 and len(sink.ran()) == 1


def test_zip_joins_the_branches_of_each_part() -> None:
    """It does not wait for the message's other parts."""
    sink = Sink("zip")
    sink.header = Header(JOB, parse_route(["one.f", "one.f", [["one.f"], ["one.g"]], "two.g"]), 4)
    for part in divide(0, 0, 9, 2):
        sink.receive(*divide(part, 1, 9, 2))
    assert sink.ran() == [(b"0/00", b"0/01"), (b"0/10", b"0/11")]


def test_ordered_sink_forwards_a_failure_in_order_without_running() -> None:
    sink = Sink("order")
    sink.receive(1, statuses=[Status.FAILED])
    sink.post(InstancesListed("two"))  # its own record is not there yet
    sink.receive(0)
    assert sink.ran() == [b"0/"]
    assert [(item.sequence, item.status) for item in sink.sent_to(CLIENT)] == [(1, Status.FAILED)]


def test_all_senders_choose_the_same_sink_instance_for_a_job() -> None:
    """Load and discovery order do not matter. Nothing is sent until the listing is complete."""
    chosen = set()
    for order in ((0, 1, 2), (2, 1, 0)):
        server = Server()
        server.receive(*range(5), header=Header(JOB, BOTH, 0))
        server.finish()
        for index in order:
            server.post(InstanceUp(instance_of("two", index, kind="SinkServer")))
        assert server.of(Send) == []
        server.post(InstancesListed("two"))
        chosen |= {send.peer for send in server.of(Send)}
    assert len(chosen) == 1


def successor() -> Instance:
    """Return another instance of the sink that would take over the job."""
    here = Link(instance_of("two"), 0)
    others = [instance_of("two", index, kind="SinkServer") for index in range(1, 20)]
    return next(one for one in others if sink_instance_for(JOB, [here, Link(one, 0)], "g") is not here)


def test_ordered_sink_rejects_buffered_messages_when_the_job_moves() -> None:
    """It waits until the listing is complete and none of the job's messages is running."""
    sink = Sink("order")
    sink.receive(0, 2)
    sink.post(ControlReceived(CLIENT, Recall(sink.header.flow)))
    assert sink.of(Withdraw) == sink.of(Abandon) == [], "released messages keep running"
    sink.post(InstanceDown("two", peer_of("two", 30)), InstanceUp(instance_of("two")), InstanceUp(successor()))
    assert sink.of(Dial) == [], "the sink sends nothing to the other instances"
    sink.receive(3)
    assert sink.sent_to(CLIENT) == [], "a third instance may not be listed yet"
    sink.post(InstancesListed("two"))
    sink.receive(4)
    assert [(item.sequence, item.status) for item in sink.sent_to(CLIENT)] == [(4, Status.BUSY)]
    sink.post(finished(sink.of(Invoke)[0], upper))
    assert [item.sequence for item in sink.sent_to(CLIENT)] == [4, 0, 2, 3] and not sink.node._join_buffers.moved
    sink.forget()
    sink.post(InstanceDown("two", successor().peer))
    sink.receive(0, 1)
    assert sink.invoked() == [1], "the job returns once the other instance is gone"


def test_ordered_sink_does_not_move_a_job_to_another_servers_instance() -> None:
    """It also watches the instances of its next stage."""
    sink = Sink("order")
    sink.receive(0)
    sink.post(InstanceUp(instance_of("two")), InstancesListed("two"), InstanceUp(replace(successor(), server="three")))
    sink.receive(1)
    assert sink.invoked() == [0, 1]


def test_job_that_ends_while_moving_leaves_no_state_in_its_sink() -> None:
    sink = Sink("order")
    sink.receive(0)
    sink.post(InstanceUp(instance_of("two")), InstancesListed("two"))
    sink.receive(1)
    sink.post(InstanceUp(successor()))
    assert sink.ran() == [b"0/", b"1/"] and sink.node._join_buffers.moved
    sink.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    assert not sink.node._join_buffers.moved


def test_draining_ordered_sink_rejects_buffered_messages() -> None:
    """Another instance takes over."""
    sink = Sink("order")
    sink.receive(1, 2)
    sink.post(DrainRequested())
    assert [(item.sequence, item.status) for item in sink.sent_to(CLIENT)] == [(1, Status.AWAY), (2, Status.AWAY)]
    assert sink.of(Drained) == [Drained()]


def test_ordered_sink_learns_from_heartbeats_what_ended_elsewhere() -> None:
    """This matters when no further message arrives."""
    sink = Sink("order")
    sink.receive(1)
    sink.post(ControlReceived(CLIENT, Ping(1, open_jobs=(1,), next_job=2, watermark=(1,))))
    assert sink.ran() == [b"1/"]


def test_buffered_message_has_less_time_left() -> None:
    """Its function sees the reduced time."""
    sink = Sink("order")
    sink.post(BatchReceived(CLIENT, batch_of(1, header=sink.header, remaining=5 * NS)))
    sink.advance(1)
    sink.receive(0)
    assert [invoke.expires for invoke in sink.of(Invoke)] == [None, BEGIN + 5 * NS]


def test_ordered_sink_inside_a_branch_fails_its_messages() -> None:
    """It would wait forever for messages that take other branches."""
    sink = Sink("order")
    sink.header = Header(JOB, parse_route(["one.s", [["two.g"], ["three.f"]]]), 1)
    sink.receive(0)
    [item] = sink.sent_to(CLIENT)
    assert item.status == Status.FAILED and "is inside a branch" in str(item.payload) and sink.invoked() == []


def test_ordered_sink_releases_ranges_of_parts_in_order() -> None:
    """A range may arrive in pieces, overlap an earlier one, or be mixed with parts that arrived singly."""
    sink = Sink("order")
    first, second, retried = divide(0, 0, 9, 20), divide(1, 0, 9, 20), divide(0, 0, 7, 20)

    def receive(parts: Sequence[int]) -> None:
        payloads: list[Payload] = [b"%d/%d" % (int(part), path_of(part)[0].position) for part in parts]
        sink.post(BatchReceived(CLIENT, Batch(sink.header.for_item(parts[0]), 0, parts, payloads)))

    for parts in (second[8:], first[10:], second[:12], first[:9]):
        receive(parts)
    assert sink.ran() == []
    sink.receive(first[9])
    assert sink.ran() == [b"%d/%d" % (sequence, position) for sequence in (0, 1) for position in range(20)]
    assert [part for invoke in sink.of(Invoke) for part in invoke.batch.sequences] == [*first, *second]
    sink.forget()
    receive(concatenate_ids(retried[:3], divide(3, 0, 9, 20)))
    assert sink.ran() == [b"0/0", b"0/1", b"0/2"]


def test_ordered_sink_takes_each_part_of_a_range_from_one_attempt() -> None:
    """An earlier stage ran twice for two of the parts, and split them further the first time."""
    sink, parts = Sink("order"), divide(0, 0, 9, 8)
    sink.receive(*divide(parts[0], 1, 7, 2), *divide(parts[3], 1, 7, 2))
    sink.post(BatchReceived(CLIENT, Batch(sink.header.for_item(parts[0]), 0, parts, [b"%d" % n for n in range(8)])))
    assert sink.ran() == [b"0/00", b"0/01", b"1", b"2", b"0/30", b"0/31", b"4", b"5", b"6", b"7"]
