"""Which copies of a store its primary counts, and what it does where it cannot know. To the moment."""

from __future__ import annotations

from dataclasses import replace

from palm.core.effect import LookUp, WriteReplicaSet
from palm.core.event import Elected, Enlisted, InstanceDown, InstanceUp, Listed, StoreFound, Tick
from palm.core.message import Refused
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS
from palm.core.store.backups import REPLICA_LOST_AFTER_NS
from palm.core.store.key_value import StoreCopy
from palm.core.store.recovery import REPLICA_WAIT_NS, RESET_GRACE_NS
from palm.core.store.replica import Fetch, State
from palm.core.store.requests import HOLD_TIMEOUT_NS
from palm.core.store_data.rows import Position, StoreRecord
from palm.testing.harness import NS
from tests.core.cast import BEGIN, instance_of
from tests.core.shelf import FAR, LAST, ME, NEAR, TERM, Shelf, counting, in_service, member
from tests.core.store_world import SERVER, Place

# -- what the registry says, and when ----------------------------------------------------------------------------------


def test_an_answer_to_an_earlier_leader_is_none_to_this_one() -> None:
    """Both may have been this instance. What the present one writes counts until its own answer comes."""
    shelf = Shelf(NEAR)
    [look] = shelf.turn()
    assert look == LookUp(TERM) and shelf.turn() == []
    shelf.primary.on_record_read(TERM - 1, counting(NEAR), 3)
    assert shelf.turn() == [] and shelf.primary.record is None
    shelf.find(counting(ME))
    [both] = shelf.say(NEAR)
    assert both == counting(ME, NEAR)
    shelf.primary.on_replica_set_written(TERM - 1, both, None)
    shelf.primary.on_replica_set_written(TERM, counting(ME), 11)
    assert shelf.turn() == []
    shelf.ask()
    assert shelf.answers == 0, "the other copy may count by now"


def test_a_record_that_may_yet_be_written_counts_until_a_later_one_is() -> None:
    """Else a copy that the registry names could lack answered writes."""
    shelf = Shelf(NEAR)
    shelf.find(counting(ME))
    [both] = shelf.say(NEAR)
    shelf.primary.on_replica_set_written(TERM, both, None)
    assert shelf.turn() == [LookUp(TERM)]
    shelf.siblings.clear()
    assert shelf.find(counting(ME)) == [counting(ME)], "the same again, so that the other can be written no more"
    shelf.ask()
    assert shelf.answers == 0
    shelf.written(counting(ME))
    assert shelf.answers == 1 and shelf.turn() == []


def test_who_leads_again_in_its_term_remembers_what_it_was_writing() -> None:
    """It slept over its lease, and the registry has not noticed."""
    place, alone = Place(ME, None, BEGIN), StoreRecord(0, (member(ME),))
    post = place.harness.post
    post(InstanceUp(NEAR), Listed(SERVER), Elected(TERM, BEGIN + NS), StoreFound(TERM, alone, 9))
    assert (primary := place.node.primary) is not None
    primary.on_answer(NEAR.peer, primary.others.number, State(TERM, NEAR.peer, False, Position(), 0), BEGIN)
    [both] = [effect for effect in post(Tick()) if isinstance(effect, WriteReplicaSet)]
    assert len(both.record.members) == 2
    place.harness.advance(ns=2 * NS)
    assert place.node.primary is None
    effects = post(InstanceDown(SERVER, NEAR.peer), Elected(TERM, BEGIN + 9 * NS), StoreFound(TERM, alone, 9))
    assert [effect for effect in effects if isinstance(effect, WriteReplicaSet)] == [WriteReplicaSet(TERM, alone, 9)]
    post(Enlisted(TERM, alone, 10))
    place.harness.advance(ns=9 * NS)
    effects = post(Elected(TERM, BEGIN + 99 * NS), StoreFound(TERM, alone, 10))
    assert not [effect for effect in effects if isinstance(effect, WriteReplicaSet)], "all is known"


# -- which copies count ------------------------------------------------------------------------------------------------


def test_a_copy_counts_once_it_has_all_and_three_are_enough() -> None:
    """Nothing is written where the record says so already."""
    shelf = Shelf(NEAR, FAR, LAST)
    assert shelf.find(counting(ME)) == shelf.wants() == []
    assert list(shelf.primary.others.by_peer) == [NEAR.peer, FAR.peer]
    assert shelf.say(NEAR, version=1) == []
    assert shelf.say(NEAR, version=2) == [counting(ME, NEAR)]
    assert shelf.say(FAR) == [], "one record is written at a time"
    shelf.primary.on_replica_set_written(TERM, counting(ME, NEAR), 10)
    assert shelf.wants() == [counting(ME, NEAR, FAR)]
    shelf.written(counting(ME, NEAR, FAR))
    assert shelf.wants() == []


def test_a_fourth_copy_does_not_count_while_one_of_three_may_come_back() -> None:
    """The list of instances is not complete yet."""
    shelf = Shelf(NEAR, LAST, listed=False)
    shelf.find(counting(ME, NEAR, FAR))
    shelf.say(NEAR)
    assert shelf.say(LAST) == []
    shelf.listed = True
    assert shelf.wants() == [counting(ME, NEAR, LAST)]


def test_an_instance_that_ends_gets_no_copy_where_another_one_can() -> None:
    """It would be the first to go."""
    shelf = Shelf(replace(NEAR, draining=True), FAR, LAST)
    shelf.find(counting(ME))
    shelf.turn()
    assert list(shelf.primary.others.by_peer) == [FAR.peer, LAST.peer]


def test_a_copy_that_was_silent_since_the_term_began_is_struck_off() -> None:
    """At once where a word to it came back."""
    shelf = Shelf(NEAR, FAR)
    assert shelf.find(counting(ME, NEAR, FAR)) == []
    shelf.primary.on_bounced(FAR.peer)
    assert shelf.wants() == [counting(ME, NEAR)]


def test_a_copy_that_is_heard_and_does_not_answer_is_struck_off() -> None:
    """After three seconds, as its disk may hang; and one whose disk refuses what it is sent at once."""
    shelf = in_service(NEAR, FAR)
    shelf.ask()
    assert shelf.say(FAR, 3) == []
    for moment in range(0, REPLICA_LOST_AFTER_NS, HEARTBEAT_INTERVAL_NS):
        assert shelf.wants(min(HEARTBEAT_INTERVAL_NS, REPLICA_LOST_AFTER_NS - 1 - moment)) == []
        for one in (NEAR, FAR):
            shelf.primary.others.links.on_message(one.peer, shelf.now)
    assert shelf.wants(1) == [counting(ME, FAR)] and shelf.answers == 0
    shelf.written(counting(ME, FAR))
    assert shelf.wants() == [] and shelf.answers == 1
    shelf = in_service(NEAR, FAR)
    shelf.ask()
    assert shelf.say(FAR, error="it is full") == [counting(ME, NEAR)]
    shelf.written(counting(ME, NEAR))
    assert shelf.say(NEAR, 3) == [] and shelf.answers == 1


def test_a_copy_on_a_disk_may_be_back_at_another_address() -> None:
    """Who has not said which copy it holds may hold that one; one in memory is gone with its instance."""
    away = member(LAST, disk="disk-1")
    shelf = Shelf(NEAR, FAR)
    assert shelf.find(counting(ME, away)) == []
    assert shelf.say(FAR, version=1) == []
    assert shelf.say(NEAR, disk="disk-1") == [counting(ME, member(NEAR, disk="disk-1")._replace(durable=True))]
    for says in (False, True):
        shelf = Shelf(NEAR)
        assert shelf.find(counting(ME, away)) == []
        if says:
            assert shelf.say(NEAR, version=1) == [counting(ME)]
        else:
            assert shelf.wants(REPLICA_LOST_AFTER_NS - 1) == [] and shelf.wants(1) == [counting(ME)]
    assert Shelf(NEAR).find(counting(ME, LAST)) == [counting(ME)]


def test_the_own_copy_is_found_at_its_present_address() -> None:
    """The instance was started again with its disk."""
    shelf = Shelf(disk="disk-0")
    assert shelf.find(counting(member(LAST, disk="disk-0"))) == [counting(member(ME, disk="disk-0"))]


def test_who_may_be_cut_off_strikes_nobody_off_unless_a_client_waits() -> None:
    """Else the next leader had to wait for this one."""
    shelf = in_service(NEAR)
    shelf.primary.on_bounced(NEAR.peer)
    assert shelf.wants(REPLICA_LOST_AFTER_NS - 1) == [] and shelf.wants(1) == []
    shelf = in_service(NEAR)
    shelf.ask()
    shelf.primary.on_bounced(NEAR.peer)
    assert shelf.wants(REPLICA_LOST_AFTER_NS - 1) == []
    shelf.primary.is_unreachable = True
    assert shelf.wants(1) == []
    shelf.primary.is_unreachable = False
    assert shelf.wants() == [counting(ME)]


def test_a_store_that_the_registry_does_not_know_waits_for_copies() -> None:
    """A young registry may have lost its data: then those that have copies are back in a moment. Where callers know of
    a later term it has, and ten seconds are waited."""
    for highest_client_term, is_young, wait in (
        (0, True, REPLICA_WAIT_NS),
        (TERM, True, REPLICA_WAIT_NS),
        (TERM + 1, False, RESET_GRACE_NS),
    ):
        shelf = Shelf()
        shelf.primary.highest_client_term = highest_client_term
        shelf.ask()
        assert shelf.find(None, is_young=is_young) == shelf.wants(wait - 1) == []
        shelf.ask()
        assert shelf.wants(1) == [counting(ME)]
        shelf.written(counting(ME))
        assert shelf.primary.is_serving and shelf.answers
    shelf = Shelf()
    shelf.primary.highest_client_term = TERM + 1
    shelf.find(counting(ME), is_young=True)
    assert shelf.primary.is_serving, "the registry knows it"
    assert Shelf().find(None) == [], "nobody has asked for it"
    shelf = Shelf()
    shelf.ask()
    assert shelf.find(None) == [counting(ME)], "the registry has run for long"


def test_a_store_that_the_registry_does_not_know_goes_on_from_any_copy() -> None:
    """Its leader may be new, and have none. If it began an empty store, that would replace all others."""
    shelf = Shelf(NEAR, FAR, writes=0)
    shelf.ask()
    assert shelf.find(None) == []
    assert shelf.say(FAR, version=0) == []
    assert shelf.say(NEAR) == []
    [pending] = [one for one in shelf.primary.others.commands if one.command == Fetch(TERM, 0)]
    assert pending.peer == NEAR.peer
    shelf.primary.on_answer(NEAR.peer, pending.number, Shelf().copy.piece(TERM, 0), shelf.now)
    assert shelf.wants() == [counting(ME, NEAR)] and shelf.copy.store.version == 2


# -- a store that nobody uses, and one that ends ----------------------------------------------------------------------


def test_a_store_that_nobody_uses_costs_one_question() -> None:
    """No link, no record and no look at the clock, until a client comes."""
    shelf = Shelf(NEAR, writes=0)
    assert shelf.turn() == [LookUp(TERM)] and shelf.primary.deadline == BEGIN + HOLD_TIMEOUT_NS // 4
    shelf.primary.on_record_read(TERM, None, 0)
    assert shelf.turn() == [] and shelf.primary.deadline is None and not shelf.primary.is_active
    shelf.ask()
    assert shelf.primary.is_active and shelf.primary.deadline is not None


def test_a_store_that_nobody_uses_is_not_begun_because_the_registry_lost_its_data() -> None:
    """All are asked for a copy, and there is none."""
    shelf = Shelf(NEAR, writes=0)
    shelf.copy.replace(StoreCopy())
    assert shelf.find(None, is_old=True) == []
    state = State(TERM, NEAR.peer, False, Position(), 0)
    shelf.primary.on_answer(NEAR.peer, shelf.primary.others.by_peer[NEAR.peer].number, state, shelf.now)
    assert shelf.wants(REPLICA_LOST_AFTER_NS) == shelf.wants() == []
    assert not shelf.primary.is_active and not shelf.primary.others.by_peer


def test_a_primary_wakes_up_when_something_is_due_and_not_before() -> None:
    """An instant later the next thing is due."""
    shelf = in_service(NEAR)
    for _ in range(5):
        due = shelf.primary.deadline
        assert due is not None and due > shelf.now
        shelf.turn(due - shelf.now)


def test_a_leader_that_ends_waits_until_another_instance_has_a_copy() -> None:
    """Unless there is none that could have one."""
    assert not Shelf(NEAR).primary.is_being_copied, "it knows of no store"
    assert not in_service().primary.is_being_copied
    assert not in_service(NEAR).primary.is_being_copied
    for happens in ("nothing", "says", "refuses", "leaves", "is full"):
        shelf = Shelf(NEAR)
        shelf.find(counting(ME))
        link = shelf.primary.others.by_peer[NEAR.peer].link
        link.refused = Refused("CLUSTER", "") if happens == "refuses" else None
        link.leaving = happens == "leaves"
        if happens in ("says", "is full"):
            shelf.say(NEAR, version=1, error="no space" if happens == "is full" else "")
        assert shelf.primary.is_being_copied == (happens in ("nothing", "says")), happens


def test_who_asks_before_the_store_serves_is_answered_when_it_does() -> None:
    """In the order in which they came."""
    shelf = Shelf()
    shelf.ask()
    shelf.ask()
    shelf.find(counting(ME))
    assert [one.pending.sequence for one in shelf.primary.requests.responses] == [101, 102]


def test_a_copy_on_a_disk_counts_while_somebody_was_not_asked_for_it() -> None:
    """That disk may be with an instance to which there is no link."""
    shelf = Shelf(NEAR, FAR, LAST)
    shelf.find(counting(ME, member(instance_of(SERVER, 9), disk="disk-9")))
    [record] = shelf.say(NEAR)
    assert shelf.say(FAR) == []
    shelf.written(record)
    assert LAST.peer not in shelf.primary.others.by_peer and shelf.primary.record == record
    assert "disk-9" in [one.copy for one in record.members]
