"""Who keeps a server's store, until when, and what its node says to those who ask somebody else."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.effect import Dial, Effect, Follow, HangUp, Invoke, Persist, PublishRole, Send, StepAside
from palm.core.event import (
    BatchReceived,
    ControlReceived,
    Deposed,
    Elected,
    Enlisted,
    Event,
    InstanceDown,
    InstanceUp,
    Listed,
    Persisted,
    StoreFound,
    Tick,
)
from palm.core.message import Batch, Failure, Header, Hello, JobId, Peer, Ping, Status
from palm.core.route import parse_route
from palm.core.store.key_value import StoreCopy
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
    """Its copy counts, and those of the others."""
    place = Place(ME, disk, BEGIN)
    own = member(ME, disk="" if disk is None else disk.name)
    record = StoreRecord(0, (own, *(member(NEAR)._replace(copy=peer, peer=peer) for peer in members)))
    place.harness.post(InstanceUp(NEAR), Listed(SERVER), Elected(TERM, BEGIN + 99 * NS), StoreFound(TERM, record, 9))
    return place


READ = words.write_request(Request(Op.GET, "a"))


def asks(
    place: Place, route: str = f"{SERVER}._store", peer: Peer = CALLER, payload: bytes = READ, *, parts: bool = False
) -> list[Effect]:
    header = Header(JobId(CALLER, 7, 1), parse_route(route.split()), 0, parts=parts)
    return place.harness.post(BatchReceived(peer, Batch(header, 0, [1], [payload])))


def told(place: Place, payload: bytes, *, number: int = 1, stage: int = 0) -> list[Effect]:
    """Another instance sends it a command (`stage` 0), or the answer to one."""
    header = Header(JobId(NEAR.peer, TERM, 0), parse_route(f"{SERVER}._copy"), stage)
    return place.harness.post(BatchReceived(NEAR.peer, Batch(header, 0, [number], [payload])))


def statuses(effects: list[Effect]) -> list[int]:
    """What the caller is told."""
    return [one for effect in effects if isinstance(effect, Send) for one in effect.batch.statuses or [Status.OK]]


def test_who_keeps_no_store_sends_its_callers_to_look_again() -> None:
    """There is, or will be, another one that does."""
    assert statuses(asks(Place(ME, None, BEGIN))) == [Status.BUSY]
    assert statuses(asks(leading())) == [Status.OK]


def test_a_store_is_no_stage_of_a_route_and_serves_only_who_asks_for_himself() -> None:
    """And nobody who may not use it."""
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
def test_a_leader_ends_when_it_hears_of_a_later_one(term: int) -> None:
    """From the registry, by a command, or by the answer to its own. Of itself it knows."""
    place = leading()
    place.harness.post(InstanceUp(replace(ME, term=TERM + 1)))
    assert place.node.primary is not None
    place.harness.post(InstanceUp(replace(NEAR, term=term)))
    assert (place.node.primary is None) == (term > TERM)

    place = leading()
    told(place, words.write_word(TermRequest(term)))
    assert (place.node.primary is None) == (term > TERM)

    place = leading()
    assert (primary := place.node.primary) is not None
    told(place, words.write_answer(State(term, NEAR.peer, False, Position(), 0)), number=primary.others.number, stage=1)
    assert (place.node.primary is None) == (term > TERM)
    assert (NEAR.peer in primary.others.by_name) == (term == TERM)


@pytest.mark.parametrize("is_known", ["first", "later"])
def test_a_store_that_only_callers_know_of_waits_for_its_copies(is_known: str) -> None:
    """The registry has lost its data, and whoever has a copy is back in a moment: an empty store would answer for it.
    After 10 s nobody has one."""
    place = Place(ME, None, BEGIN)
    place.harness.post(Listed(SERVER), Elected(TERM, BEGIN + 99 * NS), StoreFound(TERM, None, 0))
    hello = ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x", TERM + 1))
    alone = StoreRecord(TERM, (member(ME),))
    if is_known == "first":
        place.harness.post(hello)
        assert statuses(asks(place)) == []
    else:
        asks(place)
        assert statuses(place.harness.post(Enlisted(TERM, alone, 9))) == [Status.OK], "nobody has told it"
        place.harness.post(hello)
        assert statuses(asks(place)) == []
    [said] = [one for one in place.harness.advance(9.9) if isinstance(one, Send)]
    reply = words.read_reply(said.batch.payloads[0])
    assert reply.code == Code.WAITING and "the registry has lost data" in reply.text
    place.harness.advance(0.2)
    assert statuses(asks(place) + place.harness.post(Enlisted(TERM, alone, 9))) == [Status.OK]


def test_a_leader_that_is_elected_anew_begins_anew() -> None:
    """Answers to its earlier commands do not count, and who waits is told to ask again."""
    place = Place(ME, None, BEGIN)
    place.harness.post(InstanceUp(NEAR), Listed(SERVER), Elected(TERM, BEGIN + 99 * NS))
    assert (first := place.node.primary) is not None and statuses(asks(place)) == []
    place.harness.post(StoreFound(TERM, None, 0, is_old=True))
    assert list(first.others.by_peer) == [NEAR.peer], "it may have what the registry lost"
    number = first.others.number
    assert statuses(place.harness.post(Elected(TERM + 1, BEGIN + 99 * NS))) == [Status.BUSY]
    place.harness.post(StoreFound(TERM + 1, None, 0, is_old=True))
    assert (second := place.node.primary) is not None and second.term == TERM + 1
    for garbled in (b"\xff", words.write_answer(State(TERM + 1, NEAR.peer, False, Position(), 0))):
        assert told(place, garbled, number=number, stage=1) == [] and not second.others.by_name


def test_data_in_memory_end_with_the_last_instance_that_has_them() -> None:
    """The next leader need not wait for them then."""
    assert leading().node.last_copy() == StoreRecord(0, (), closed=True)
    assert leading(NEAR.peer).node.last_copy() is None
    assert leading(disk=Disk(0)).node.last_copy() is None
    assert Place(ME, None, BEGIN).node.last_copy() is None


def test_a_leader_sleeps_until_something_is_due() -> None:
    """Not until its lease ends. Who does not lead has its callers to look after."""
    place = Place(ME, None, BEGIN)
    place.harness.post(ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x")))
    assert place.node.deadline == place.node.inner.deadline is not None
    place = leading()
    assert place.node.primary is not None and place.node.deadline == place.node.primary.deadline
    assert place.node.is_being_copied and not Place(ME, None, BEGIN).node.is_being_copied


def test_only_the_list_of_its_own_server_says_who_may_have_a_copy() -> None:
    """Another one may come first."""
    place = Place(ME, None, BEGIN)
    gone = StoreRecord(0, (member(ME), member(instance_of(SERVER, 9))))
    place.harness.post(Listed("other"), Elected(TERM, BEGIN + 99 * NS), StoreFound(TERM, gone, 9))
    assert place.node.primary is not None and not place.node.primary.undecided
    place.harness.post(Listed(SERVER))
    assert place.node.primary.undecided == [StoreRecord(0, (member(ME),))]


def links(effects: list[Effect]) -> list[type[Effect]]:
    return [type(effect) for effect in effects if isinstance(effect, Follow | Dial | HangUp)]


@pytest.mark.parametrize("first", ["leads", "sends"])
def test_a_link_lasts_while_the_store_or_its_server_needs_it(first: str) -> None:
    """A function may send its results to other instances of its own server, which hold copies, too."""
    place = Place(ME, None, BEGIN)
    place.harness.post(ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x")), InstanceUp(NEAR), Listed(SERVER))
    header = Header(JobId(CALLER, 7, 1), parse_route([f"{SERVER}.f", f"{SERVER}.f"]), 0)

    def leads() -> list[Effect]:
        place.harness.advance(0.1)
        found = StoreFound(TERM, StoreRecord(0, (member(ME),)), 9)
        return place.harness.post(Elected(TERM, BEGIN + 99 * NS), found)

    def sends() -> list[Effect]:
        place.harness.post(BatchReceived(CALLER, batch_of(0, header=header)))
        [invoke] = place.harness.of(Invoke)
        return place.harness.post(finished(invoke, lambda payload: payload))

    both = (leads, sends) if first == "leads" else (sends, leads)
    assert [links(does()) for does in both] == [[Follow, Dial], [Dial]]
    primary, deadline = place.node.primary, place.node.inner.deadline
    assert primary is not None and primary.deadline is not None and deadline is not None
    assert place.node.deadline == min(primary.deadline, deadline), "each looks after its own link"
    if first == "leads":
        assert links(place.harness.post(Deposed())) == []
    assert links(place.harness.post(InstanceDown(SERVER, NEAR.peer))) == [HangUp]
    assert links(place.harness.post(Deposed())) == []


def test_the_servers_node_hears_of_those_that_it_asks_for() -> None:
    """Of other servers, and of its own, whose instances the store has known for long."""
    place = Place(ME, None, BEGIN, join="order")
    place.harness.post(ControlReceived(CALLER, Hello(1, ME.peer, "palm", "x")))
    place.harness.post(InstanceUp(ME), InstanceUp(NEAR), Listed(SERVER), Elected(TERM, BEGIN + 99 * NS))

    def sends(job: int, sequence: int) -> list[Effect]:
        header = Header(JobId(CALLER, 7, job), parse_route([f"{SERVER}.f", "other.f"]), 0)
        return place.harness.post(BatchReceived(CALLER, batch_of(sequence, header=header)))

    meet_here = [job for job in range(4) if statuses(sends(job, 1)) != [Status.BUSY]]
    assert 0 < len(meet_here) < 4, "the others meet at the other instance"
    [invoke] = sends(meet_here[0], 0)
    assert isinstance(invoke, Invoke)
    assert Follow("other") in place.harness.post(finished(invoke, lambda payload: payload))
    other = instance_of("other")
    assert links(place.harness.post(InstanceUp(other))) == [Dial]
    assert links(place.harness.post(InstanceDown("other", other.peer))) == [HangUp]


def test_callers_decide_whether_a_primary_that_they_do_not_hear_goes_on() -> None:
    """The others write into the registry whom their callers miss; who is missed by most steps aside."""

    def stands(*events: Event) -> list[PublishRole]:
        return [effect for effect in place.harness.post(*events) if isinstance(effect, PublishRole)]

    hello, missing, content = (
        ControlReceived(CALLER, said) for said in (Hello(1, ME.peer, "palm", "x"), Ping(1, unheard=NEAR.peer), Ping(1))
    )
    place = Place(ME, None, BEGIN)
    assert stands(hello, missing, missing) == [PublishRole("", 0, leader_unreachable_by_client=NEAR.peer)]
    assert stands(content) == [PublishRole("", 0)] and len(stands(missing)) == 1
    assert stands(Elected(TERM, BEGIN + 99 * NS), content, missing) == [PublishRole("keeper", TERM)]
    assert stands(Deposed(), missing) == [
        PublishRole("", 0),
        PublishRole("", 0, leader_unreachable_by_client=NEAR.peer),
    ]

    place = leading()
    assert StepAside() not in place.harness.advance(3)
    place.harness.post(InstanceUp(replace(NEAR, leader_unreachable_by_client=ME.peer)))
    assert StepAside() in place.harness.advance(3)

    place = Place(ME, None, BEGIN, stands=True)
    assert (
        stands(
            hello,
            missing,
            Elected(TERM, BEGIN + 99 * NS),
            InstanceUp(replace(NEAR, leader_unreachable_by_client=ME.peer)),
        )
        == []
    )
    assert StepAside() not in place.harness.advance(3), "who leads workers sees to that itself"


def test_a_write_is_answered_when_the_disk_has_it_or_refuses_it() -> None:
    """Where it is full, with that."""
    for error, code in (("", Code.OK), ("it is full", Code.REFUSED)):
        place = leading(disk=Disk(0))
        [persist] = asks(place, payload=words.write_request(Request(Op.SET, "a", b"x")))
        assert isinstance(persist, Persist)
        [answer] = place.harness.post(Persisted(persist.ticket, error))
        assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
        assert words.read_reply(payload).code == code


def test_a_copy_answers_its_leader_when_its_disk_has_what_it_was_sent() -> None:
    """Once, with how far it is by then."""
    place = Place(ME, Disk(0), BEGIN)
    image = SnapshotChunk(TERM, 0, True, tuple(StoreCopy.empty(TERM).rows()))
    [persist] = told(place, words.write_word(image))
    assert isinstance(persist, Persist) and place.harness.post(Tick()) == []
    [answer] = place.harness.post(Persisted(persist.ticket, ""))
    assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
    said = words.read_answer(payload)
    assert isinstance(said, State) and said.position == Position(TERM, 0) and place.harness.post(Tick()) == []
    [persist] = told(place, words.write_word(image))
    assert isinstance(persist, Persist)
    [answer] = place.harness.post(Persisted(persist.ticket, "it is full"))
    assert isinstance(answer, Send) and isinstance(payload := answer.batch.payloads[0], bytes)
    assert isinstance(said := words.read_answer(payload), State) and said.error == "it is full"
    assert told(place, b"\xff") == [], "as if it were lost"


def test_who_leads_no_more_heeds_no_answers_of_other_copies() -> None:
    """They were on their way when its time was over."""
    place = leading()
    place.harness.post(Deposed())
    state = State(TERM, NEAR.peer, False, Position(TERM, 3), 7)
    answer = words.write_answer(state)
    assert words.read_answer(answer) == state and told(place, answer, stage=1) == []
