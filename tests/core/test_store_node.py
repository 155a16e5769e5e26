"""Which instance is a store's primary, for how long, and how the others answer."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.effect import Dial, Effect, HangUp, Invoke, Persist, PublishRole, Resign, Send, WatchServer
from palm.core.event import (
    BatchReceived,
    ControlReceived,
    Deposed,
    Elected,
    Event,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    Persisted,
    ReplicaSetRead,
    ReplicaSetWritten,
    Tick,
)
from palm.core.message import Batch, Failure, Header, JobId, Peer, Ping, Status
from palm.core.route import parse_route
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import SnapshotChunk, State, TermRequest
from palm.core.store_data.protocol import Code, Op, StoreRequest
from palm.core.store_data.rows import Position, StoreRecord
from palm.testing.harness import NS
from palm.wire import store as words
from tests.core.invocations import finished
from tests.core.nodes import BEGIN, batch_of, hello_to, instance_of, peer_of
from tests.core.store_primary import NEAR, OWN, TERM, member
from tests.core.store_world import SERVER, Disk, Process, rows_of

CALLER = peer_of("caller")


def leading(*members: Peer, disk: Disk | None = None) -> Process:
    """Return a primary whose own replica and those of `members` are in sync."""
    process = Process(OWN, disk, BEGIN)
    own = member(OWN, disk="" if disk is None else disk.name)
    record = StoreRecord(0, (own, *(member(NEAR)._replace(copy=peer, peer=peer) for peer in members)))
    process.harness.post(
        InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, record, 9)
    )
    return process


READ = words.write_request(StoreRequest(Op.GET, "a"))


def asks(
    process: Process,
    route: str = f"{SERVER}._store",
    peer: Peer = CALLER,
    payload: bytes = READ,
    *,
    parts: bool = False,
) -> list[Effect]:
    header = Header(JobId(CALLER, 7, 1), parse_route(route.split()), 0, parts=parts)
    return process.harness.post(BatchReceived(peer, Batch(header, 0, [1], [payload])))


def told(process: Process, payload: bytes, *, number: int = 1, stage: int = 0) -> list[Effect]:
    """Deliver a command from another instance (`stage` 0), or the answer to one."""
    header = Header(JobId(NEAR.peer, TERM, 0), parse_route(f"{SERVER}._copy"), stage)
    return process.harness.post(BatchReceived(NEAR.peer, Batch(header, 0, [number], [payload])))


def statuses(effects: list[Effect]) -> list[int]:
    """Return the statuses sent to the caller."""
    return [one for effect in effects if isinstance(effect, Send) for one in effect.batch.statuses or [Status.OK]]


def test_instance_that_is_not_the_primary_redirects_callers() -> None:
    assert statuses(asks(Process(OWN, None, BEGIN))) == [Status.BUSY]
    assert statuses(asks(leading())) == [Status.OK]


def test_store_is_not_a_route_stage_and_serves_only_direct_authorized_callers() -> None:
    process = leading()
    assert statuses(asks(process, f"{SERVER}._store {SERVER}.f")) == [Status.FAILED]
    assert statuses(asks(process, peer=NEAR.peer)) == statuses(asks(process, parts=True)) == [Status.FAILED]
    assert statuses(asks(process, "other._store")) == [], "the request reached the wrong server"
    [refusal] = asks(process, payload=b"\xff")
    assert isinstance(refusal, Send) and isinstance(failure := refusal.batch.payloads[0], Failure)
    assert failure.reason == "BAD_REQUEST" and failure.instance == OWN.peer
    process.node.denial_reason = lambda header: "not for you"
    assert statuses(asks(process)) == [Status.FAILED]


@pytest.mark.parametrize("term", [TERM - 1, TERM, TERM + 1])
def test_primary_steps_down_when_it_learns_of_a_later_one(term: int) -> None:
    """It may learn that from the registry, a command or an answer."""
    process = leading()
    process.harness.post(InstanceUp(replace(OWN, term=TERM + 1)))
    assert process.node.primary is not None
    process.harness.post(InstanceUp(replace(NEAR, term=term)))
    assert (process.node.primary is None) == (term > TERM)

    process = leading()
    told(process, words.write_command(TermRequest(term)))
    assert (process.node.primary is None) == (term > TERM)

    process = leading()
    assert (primary := process.node.primary) is not None
    told(
        process,
        words.write_answer(State(term, NEAR.peer, False, Position(), 0)),
        number=primary.backups.last_number,
        stage=1,
    )
    assert (process.node.primary is None) == (term > TERM)
    assert (NEAR.peer in primary.backups.by_name) == (term == TERM)


@pytest.mark.parametrize("is_known", ["first", "later"])
def test_store_known_only_to_callers_waits_for_its_replicas(is_known: str) -> None:
    """The registry has lost its data, and an empty store would give wrong answers. The wait ends after 10 s."""
    process = Process(OWN, None, BEGIN)
    process.harness.post(InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, None, 0))
    hello = ControlReceived(CALLER, hello_to(OWN.peer, term=TERM + 1))
    alone = StoreRecord(TERM, (member(OWN),))
    if is_known == "first":
        process.harness.post(hello)
        assert statuses(asks(process)) == []
    else:
        asks(process)
        assert statuses(process.harness.post(ReplicaSetWritten(TERM, alone, 9))) == [Status.OK], (
            "no client has reported a later term"
        )
        process.harness.post(hello)
        assert statuses(asks(process)) == []
    [said] = [one for one in process.harness.advance(9.9) if isinstance(one, Send)]
    reply = words.read_reply(said.batch.payloads[0])
    assert reply.code == Code.WAITING and "the registry has lost data" in reply.text
    process.harness.advance(0.2)
    assert statuses(asks(process) + process.harness.post(ReplicaSetWritten(TERM, alone, 9))) == [Status.OK]


def test_reelected_primary_starts_afresh() -> None:
    """Answers to its earlier commands are ignored, and waiting clients are told to retry."""
    process = Process(OWN, None, BEGIN)
    process.harness.post(InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS))
    assert (first := process.node.primary) is not None and statuses(asks(process)) == []
    process.harness.post(ReplicaSetRead(TERM, None, 0, registry_lost_data=True))
    assert list(first.backups.by_peer) == [NEAR.peer], "the instance may have a replica that the registry forgot"
    number = first.backups.last_number
    assert statuses(process.harness.post(Elected(TERM + 1, BEGIN + 99 * NS))) == [Status.BUSY]
    process.harness.post(ReplicaSetRead(TERM + 1, None, 0, registry_lost_data=True))
    assert (second := process.node.primary) is not None and second.term == TERM + 1
    for garbled in (b"\xff", words.write_answer(State(TERM + 1, NEAR.peer, False, Position(), 0))):
        assert told(process, garbled, number=number, stage=1) == [] and not second.backups.by_name


def test_in_memory_data_ends_with_its_last_instance() -> None:
    """The next primary then need not wait for it."""
    assert leading().node.closing_record() == StoreRecord(0, (), closed=True)
    assert leading(NEAR.peer).node.closing_record() is None
    assert leading(disk=Disk(0)).node.closing_record() is None
    assert Process(OWN, None, BEGIN).node.closing_record() is None


def test_primary_sleeps_until_something_is_due() -> None:
    """Other instances wake only to check their callers."""
    process = Process(OWN, None, BEGIN)
    process.harness.post(ControlReceived(CALLER, hello_to(OWN.peer)))
    assert process.node.deadline == process.node.inner.deadline is not None
    process = leading()
    assert process.node.primary is not None and process.node.deadline == process.node.primary.deadline
    assert process.node.is_being_copied and not Process(OWN, None, BEGIN).node.is_being_copied


def test_only_its_own_servers_listing_shows_who_may_have_a_replica() -> None:
    """Another server's listing may arrive first."""
    process = Process(OWN, None, BEGIN)
    gone = StoreRecord(0, (member(OWN), member(instance_of(SERVER, 9))))
    process.harness.post(InstancesListed("other"), Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, gone, 9))
    assert process.node.primary is not None and not process.node.primary.undecided
    process.harness.post(InstancesListed(SERVER))
    assert process.node.primary.undecided == [StoreRecord(0, (member(OWN),))]


def links(effects: list[Effect]) -> list[type[Effect]]:
    return [type(effect) for effect in effects if isinstance(effect, WatchServer | Dial | HangUp)]


@pytest.mark.parametrize("first", ["leads", "sends"])
def test_link_stays_open_while_the_store_or_its_server_needs_it(first: str) -> None:
    """A function may send results to instances that also hold replicas."""
    process = Process(OWN, None, BEGIN)
    process.harness.post(ControlReceived(CALLER, hello_to(OWN.peer)), InstanceUp(NEAR), InstancesListed(SERVER))
    header = Header(JobId(CALLER, 7, 1), parse_route([f"{SERVER}.f", f"{SERVER}.f"]), 0)

    def leads() -> list[Effect]:
        process.harness.advance(0.1)
        found = ReplicaSetRead(TERM, StoreRecord(0, (member(OWN),)), 9)
        return process.harness.post(Elected(TERM, BEGIN + 99 * NS), found)

    def sends() -> list[Effect]:
        process.harness.post(BatchReceived(CALLER, batch_of(0, header=header)))
        [invoke] = process.harness.of(Invoke)
        return process.harness.post(finished(invoke, lambda payload: payload))

    both = (leads, sends) if first == "leads" else (sends, leads)
    assert [links(does()) for does in both] == [[WatchServer, Dial], [Dial]]
    primary, deadline = process.node.primary, process.node.inner.deadline
    assert primary is not None and primary.deadline is not None and deadline is not None
    assert process.node.deadline == min(primary.deadline, deadline), (
        "the store and the server each keep their own connection"
    )
    if first == "leads":
        assert links(process.harness.post(Deposed())) == []
    assert links(process.harness.post(InstanceDown(SERVER, NEAR.peer))) == [HangUp]
    assert links(process.harness.post(Deposed())) == []


def test_server_node_is_told_of_the_instances_that_it_watches() -> None:
    """This includes its own server's, which the store already knows."""
    process = Process(OWN, None, BEGIN, join="order")
    process.harness.post(ControlReceived(CALLER, hello_to(OWN.peer)))
    process.harness.post(InstanceUp(OWN), InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS))

    def sends(job: int, sequence: int) -> list[Effect]:
        header = Header(JobId(CALLER, 7, job), parse_route([f"{SERVER}.f", "other.f"]), 0)
        return process.harness.post(BatchReceived(CALLER, batch_of(sequence, header=header)))

    meet_here = [job for job in range(4) if statuses(sends(job, 1)) != [Status.BUSY]]
    assert 0 < len(meet_here) < 4, "the other jobs go to the other instance"
    [invoke] = sends(meet_here[0], 0)
    assert isinstance(invoke, Invoke)
    assert WatchServer("other") in process.harness.post(finished(invoke, lambda payload: payload))
    other = instance_of("other")
    assert links(process.harness.post(InstanceUp(other))) == [Dial]
    assert links(process.harness.post(InstanceDown("other", other.peer))) == [HangUp]


def test_primary_steps_down_if_most_instances_report_unreachable_callers() -> None:
    """The instances publish their callers' reports in the registry."""

    def inner_publishes_role(*events: Event) -> list[PublishRole]:
        return [effect for effect in process.harness.post(*events) if isinstance(effect, PublishRole)]

    hello, missing, content = (
        ControlReceived(CALLER, said) for said in (hello_to(OWN.peer), Ping(1, unheard=NEAR.peer), Ping(1))
    )
    process = Process(OWN, None, BEGIN)
    assert inner_publishes_role(hello, missing, missing) == [PublishRole("", 0, leader_unreachable_by_client=NEAR.peer)]
    assert inner_publishes_role(content) == [PublishRole("", 0)] and len(inner_publishes_role(missing)) == 1
    assert inner_publishes_role(Elected(TERM, BEGIN + 99 * NS), content, missing) == [PublishRole("keeper", TERM)]
    assert inner_publishes_role(Deposed(), missing) == [
        PublishRole("", 0),
        PublishRole("", 0, leader_unreachable_by_client=NEAR.peer),
    ]

    process = leading()
    assert Resign() not in process.harness.advance(3)
    process.harness.post(InstanceUp(replace(NEAR, leader_unreachable_by_client=OWN.peer)))
    assert Resign() in process.harness.advance(3)

    process = Process(OWN, None, BEGIN, inner_publishes_role=True)
    assert (
        inner_publishes_role(
            hello,
            missing,
            Elected(TERM, BEGIN + 99 * NS),
            InstanceUp(replace(NEAR, leader_unreachable_by_client=OWN.peer)),
        )
        == []
    )
    assert Resign() not in process.harness.advance(3), "the leader of a parallel server resigns by itself"


def test_write_is_answered_when_the_disk_accepts_or_refuses_it() -> None:
    """A full disk is reported as such."""
    for error, code in (("", Code.OK), ("it is full", Code.REFUSED)):
        process = leading(disk=Disk(0))
        [persist] = asks(process, payload=words.write_request(StoreRequest(Op.SET, "a", b"x")))
        assert isinstance(persist, Persist)
        [answer] = process.harness.post(Persisted(persist.write_id, error))
        assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
        assert words.read_reply(payload).code == code


def test_replica_acknowledges_once_its_disk_has_the_data() -> None:
    """It answers once, with its current position."""
    process = Process(OWN, Disk(0), BEGIN)
    image = SnapshotChunk(TERM, 0, True, tuple(rows_of(StoreContent.empty(TERM))))
    [persist] = told(process, words.write_command(image))
    assert isinstance(persist, Persist) and process.harness.post(Tick()) == []
    [answer] = process.harness.post(Persisted(persist.write_id, ""))
    assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
    said = words.read_answer(payload)
    assert isinstance(said, State) and said.position == Position(TERM, 0) and process.harness.post(Tick()) == []
    [persist] = told(process, words.write_command(image))
    assert isinstance(persist, Persist)
    [answer] = process.harness.post(Persisted(persist.write_id, "it is full"))
    assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
    assert isinstance(said := words.read_answer(payload), State) and said.error == "it is full"
    assert told(process, b"\xff") == [], "the command is treated as lost"


def test_former_primary_ignores_answers_from_replicas() -> None:
    """They were in transit when its term expired."""
    process = leading()
    process.harness.post(Deposed())
    state = State(TERM, NEAR.peer, False, Position(TERM, 3), 7)
    answer = words.write_answer(state)
    assert words.read_answer(answer) == state and told(process, answer, stage=1) == []
