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
from palm.core.message import Batch, Failure, Header, Hello, JobId, Peer, Ping, Status
from palm.core.route import parse_route
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import SnapshotChunk, State, TermRequest
from palm.core.store_data.protocol import Code, Op, Request
from palm.core.store_data.rows import Position, StoreRecord
from palm.testing.harness import NS, finished
from palm.wire import store as words
from tests.core.cast import BEGIN, batch_of, instance_of, peer_of
from tests.core.shelf import ME, NEAR, TERM, member
from tests.core.store_world import SERVER, Disk, Place

CALLER = peer_of("caller")


def leading(*members: Peer, disk: Disk | None = None) -> Place:
    """Return a primary whose own replica and those of `members` count."""
    place = Place(ME, disk, BEGIN)
    own = member(ME, disk="" if disk is None else disk.name)
    record = StoreRecord(0, (own, *(member(NEAR)._replace(copy=peer, peer=peer) for peer in members)))
    place.harness.post(
        InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, record, 9)
    )
    return place


READ = words.write_request(Request(Op.GET, "a"))


def asks(
    place: Place, route: str = f"{SERVER}._store", peer: Peer = CALLER, payload: bytes = READ, *, parts: bool = False
) -> list[Effect]:
    header = Header(JobId(CALLER, 7, 1), parse_route(route.split()), 0, parts=parts)
    return place.harness.post(BatchReceived(peer, Batch(header, 0, [1], [payload])))


def told(place: Place, payload: bytes, *, number: int = 1, stage: int = 0) -> list[Effect]:
    """Deliver a command from another instance (`stage` 0), or the answer to one."""
    header = Header(JobId(NEAR.peer, TERM, 0), parse_route(f"{SERVER}._copy"), stage)
    return place.harness.post(BatchReceived(NEAR.peer, Batch(header, 0, [number], [payload])))


def statuses(effects: list[Effect]) -> list[int]:
    """Return the statuses sent to the caller."""
    return [one for effect in effects if isinstance(effect, Send) for one in effect.batch.statuses or [Status.OK]]


def test_instance_that_is_not_the_primary_redirects_callers() -> None:
    assert statuses(asks(Place(ME, None, BEGIN))) == [Status.BUSY]
    assert statuses(asks(leading())) == [Status.OK]


def test_store_is_not_a_route_stage_and_serves_only_direct_authorized_callers() -> None:
    place = leading()
    assert statuses(asks(place, f"{SERVER}._store {SERVER}.f")) == [Status.FAILED]
    assert statuses(asks(place, peer=NEAR.peer)) == statuses(asks(place, parts=True)) == [Status.FAILED]
    assert statuses(asks(place, "other._store")) == [], "it came to the wrong server"
    [refusal] = asks(place, payload=b"\xff")
    assert isinstance(refusal, Send) and isinstance(failure := refusal.batch.payloads[0], Failure)
    assert failure.reason == "BAD_REQUEST" and failure.instance == ME.peer
    place.node.denial_reason = lambda header: "not for you"
    assert statuses(asks(place)) == [Status.FAILED]


@pytest.mark.parametrize("term", [TERM - 1, TERM, TERM + 1])
def test_primary_steps_down_when_it_learns_of_a_later_one(term: int) -> None:
    """It may learn that from the registry, a command or an answer."""
    place = leading()
    place.harness.post(InstanceUp(replace(ME, term=TERM + 1)))
    assert place.node.primary is not None
    place.harness.post(InstanceUp(replace(NEAR, term=term)))
    assert (place.node.primary is None) == (term > TERM)

    place = leading()
    told(place, words.write_command(TermRequest(term)))
    assert (place.node.primary is None) == (term > TERM)

    place = leading()
    assert (primary := place.node.primary) is not None
    told(
        place,
        words.write_answer(State(term, NEAR.peer, False, Position(), 0)),
        number=primary.backups.last_number,
        stage=1,
    )
    assert (place.node.primary is None) == (term > TERM)
    assert (NEAR.peer in primary.backups.by_name) == (term == TERM)


@pytest.mark.parametrize("is_known", ["first", "later"])
def test_store_known_only_to_callers_waits_for_its_replicas(is_known: str) -> None:
    """The registry has lost its data, and an empty store would give wrong answers. The wait ends after 10 s."""
    place = Place(ME, None, BEGIN)
    place.harness.post(InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, None, 0))
    hello = ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x", TERM + 1))
    alone = StoreRecord(TERM, (member(ME),))
    if is_known == "first":
        place.harness.post(hello)
        assert statuses(asks(place)) == []
    else:
        asks(place)
        assert statuses(place.harness.post(ReplicaSetWritten(TERM, alone, 9))) == [Status.OK], "nobody has told it"
        place.harness.post(hello)
        assert statuses(asks(place)) == []
    [said] = [one for one in place.harness.advance(9.9) if isinstance(one, Send)]
    reply = words.read_reply(said.batch.payloads[0])
    assert reply.code == Code.WAITING and "the registry has lost data" in reply.text
    place.harness.advance(0.2)
    assert statuses(asks(place) + place.harness.post(ReplicaSetWritten(TERM, alone, 9))) == [Status.OK]


def test_reelected_primary_starts_afresh() -> None:
    """Answers to its earlier commands are ignored, and waiting clients are told to retry."""
    place = Place(ME, None, BEGIN)
    place.harness.post(InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS))
    assert (first := place.node.primary) is not None and statuses(asks(place)) == []
    place.harness.post(ReplicaSetRead(TERM, None, 0, registry_lost_data=True))
    assert list(first.backups.by_peer) == [NEAR.peer], "it may have what the registry lost"
    number = first.backups.last_number
    assert statuses(place.harness.post(Elected(TERM + 1, BEGIN + 99 * NS))) == [Status.BUSY]
    place.harness.post(ReplicaSetRead(TERM + 1, None, 0, registry_lost_data=True))
    assert (second := place.node.primary) is not None and second.term == TERM + 1
    for garbled in (b"\xff", words.write_answer(State(TERM + 1, NEAR.peer, False, Position(), 0))):
        assert told(place, garbled, number=number, stage=1) == [] and not second.backups.by_name


def test_in_memory_data_ends_with_its_last_instance() -> None:
    """The next primary then need not wait for it."""
    assert leading().node.closing_record() == StoreRecord(0, (), closed=True)
    assert leading(NEAR.peer).node.closing_record() is None
    assert leading(disk=Disk(0)).node.closing_record() is None
    assert Place(ME, None, BEGIN).node.closing_record() is None


def test_primary_sleeps_until_something_is_due() -> None:
    """Other instances wake only to check their callers."""
    place = Place(ME, None, BEGIN)
    place.harness.post(ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x")))
    assert place.node.deadline == place.node.inner.deadline is not None
    place = leading()
    assert place.node.primary is not None and place.node.deadline == place.node.primary.deadline
    assert place.node.is_being_copied and not Place(ME, None, BEGIN).node.is_being_copied


def test_only_its_own_servers_listing_shows_who_may_have_a_replica() -> None:
    """Another server's listing may arrive first."""
    place = Place(ME, None, BEGIN)
    gone = StoreRecord(0, (member(ME), member(instance_of(SERVER, 9))))
    place.harness.post(InstancesListed("other"), Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, gone, 9))
    assert place.node.primary is not None and not place.node.primary.undecided
    place.harness.post(InstancesListed(SERVER))
    assert place.node.primary.undecided == [StoreRecord(0, (member(ME),))]


def links(effects: list[Effect]) -> list[type[Effect]]:
    return [type(effect) for effect in effects if isinstance(effect, WatchServer | Dial | HangUp)]


@pytest.mark.parametrize("first", ["leads", "sends"])
def test_link_stays_open_while_the_store_or_its_server_needs_it(first: str) -> None:
    """A function may send results to instances that also hold replicas."""
    place = Place(ME, None, BEGIN)
    place.harness.post(
        ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x")), InstanceUp(NEAR), InstancesListed(SERVER)
    )
    header = Header(JobId(CALLER, 7, 1), parse_route([f"{SERVER}.f", f"{SERVER}.f"]), 0)

    def leads() -> list[Effect]:
        place.harness.advance(0.1)
        found = ReplicaSetRead(TERM, StoreRecord(0, (member(ME),)), 9)
        return place.harness.post(Elected(TERM, BEGIN + 99 * NS), found)

    def sends() -> list[Effect]:
        place.harness.post(BatchReceived(CALLER, batch_of(0, header=header)))
        [invoke] = place.harness.of(Invoke)
        return place.harness.post(finished(invoke, lambda payload: payload))

    both = (leads, sends) if first == "leads" else (sends, leads)
    assert [links(does()) for does in both] == [[WatchServer, Dial], [Dial]]
    primary, deadline = place.node.primary, place.node.inner.deadline
    assert primary is not None and primary.deadline is not None and deadline is not None
    assert place.node.deadline == min(primary.deadline, deadline), "each looks after its own link"
    if first == "leads":
        assert links(place.harness.post(Deposed())) == []
    assert links(place.harness.post(InstanceDown(SERVER, NEAR.peer))) == [HangUp]
    assert links(place.harness.post(Deposed())) == []


def test_server_node_is_told_of_the_instances_that_it_watches() -> None:
    """This includes its own server's, which the store already knows."""
    place = Place(ME, None, BEGIN, join="order")
    place.harness.post(ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x")))
    place.harness.post(InstanceUp(ME), InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + 99 * NS))

    def sends(job: int, sequence: int) -> list[Effect]:
        header = Header(JobId(CALLER, 7, job), parse_route([f"{SERVER}.f", "other.f"]), 0)
        return place.harness.post(BatchReceived(CALLER, batch_of(sequence, header=header)))

    meet_here = [job for job in range(4) if statuses(sends(job, 1)) != [Status.BUSY]]
    assert 0 < len(meet_here) < 4, "the others meet at the other instance"
    [invoke] = sends(meet_here[0], 0)
    assert isinstance(invoke, Invoke)
    assert WatchServer("other") in place.harness.post(finished(invoke, lambda payload: payload))
    other = instance_of("other")
    assert links(place.harness.post(InstanceUp(other))) == [Dial]
    assert links(place.harness.post(InstanceDown("other", other.peer))) == [HangUp]


def test_primary_steps_down_if_most_instances_report_unreachable_callers() -> None:
    """The instances publish their callers' reports in the registry."""

    def inner_publishes_role(*events: Event) -> list[PublishRole]:
        return [effect for effect in place.harness.post(*events) if isinstance(effect, PublishRole)]

    hello, missing, content = (
        ControlReceived(CALLER, said) for said in (Hello(1, ME.peer, "palm", "x"), Ping(1, unheard=NEAR.peer), Ping(1))
    )
    place = Place(ME, None, BEGIN)
    assert inner_publishes_role(hello, missing, missing) == [PublishRole("", 0, leader_unreachable_by_client=NEAR.peer)]
    assert inner_publishes_role(content) == [PublishRole("", 0)] and len(inner_publishes_role(missing)) == 1
    assert inner_publishes_role(Elected(TERM, BEGIN + 99 * NS), content, missing) == [PublishRole("keeper", TERM)]
    assert inner_publishes_role(Deposed(), missing) == [
        PublishRole("", 0),
        PublishRole("", 0, leader_unreachable_by_client=NEAR.peer),
    ]

    place = leading()
    assert Resign() not in place.harness.advance(3)
    place.harness.post(InstanceUp(replace(NEAR, leader_unreachable_by_client=ME.peer)))
    assert Resign() in place.harness.advance(3)

    place = Place(ME, None, BEGIN, inner_publishes_role=True)
    assert (
        inner_publishes_role(
            hello,
            missing,
            Elected(TERM, BEGIN + 99 * NS),
            InstanceUp(replace(NEAR, leader_unreachable_by_client=ME.peer)),
        )
        == []
    )
    assert Resign() not in place.harness.advance(3), "who leads workers sees to that itself"


def test_write_is_answered_when_the_disk_accepts_or_refuses_it() -> None:
    """A full disk is reported as such."""
    for error, code in (("", Code.OK), ("it is full", Code.REFUSED)):
        place = leading(disk=Disk(0))
        [persist] = asks(place, payload=words.write_request(Request(Op.SET, "a", b"x")))
        assert isinstance(persist, Persist)
        [answer] = place.harness.post(Persisted(persist.write_id, error))
        assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
        assert words.read_reply(payload).code == code


def test_replica_acknowledges_once_its_disk_has_the_data() -> None:
    """It answers once, with its current position."""
    place = Place(ME, Disk(0), BEGIN)
    image = SnapshotChunk(TERM, 0, True, tuple(StoreContent.empty(TERM).rows()))
    [persist] = told(place, words.write_command(image))
    assert isinstance(persist, Persist) and place.harness.post(Tick()) == []
    [answer] = place.harness.post(Persisted(persist.write_id, ""))
    assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
    said = words.read_answer(payload)
    assert isinstance(said, State) and said.position == Position(TERM, 0) and place.harness.post(Tick()) == []
    [persist] = told(place, words.write_command(image))
    assert isinstance(persist, Persist)
    [answer] = place.harness.post(Persisted(persist.write_id, "it is full"))
    assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
    assert isinstance(said := words.read_answer(payload), State) and said.error == "it is full"
    assert told(place, b"\xff") == [], "as if it were lost"


def test_former_primary_ignores_answers_from_replicas() -> None:
    """They were in transit when its term expired."""
    place = leading()
    place.harness.post(Deposed())
    state = State(TERM, NEAR.peer, False, Position(TERM, 3), 7)
    answer = words.write_answer(state)
    assert words.read_answer(answer) == state and told(place, answer, stage=1) == []
