"""Which replicas a store's primary counts, and what it does when it cannot tell."""

from __future__ import annotations

from dataclasses import replace

from palm.core.effect import ReadReplicaSet, WriteReplicaSet
from palm.core.event import Elected, InstanceDown, InstancesListed, InstanceUp, ReplicaSetRead, ReplicaSetWritten, Tick
from palm.core.message import Refused
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS
from palm.core.store.backups import REPLICA_LOST_AFTER_NS
from palm.core.store.key_value import StoreContent
from palm.core.store.recovery import REPLICA_WAIT_NS, RESET_GRACE_NS
from palm.core.store.replica import Fetch, State
from palm.core.store.requests import HOLD_TIMEOUT_NS
from palm.core.store_data.rows import Position, StoreRecord
from palm.testing.harness import NS
from tests.core.cast import BEGIN, instance_of
from tests.core.shelf import FAR, LAST, ME, NEAR, TERM, Shelf, counting, in_service, member
from tests.core.store_world import SERVER, Place

# -- registry replies -------------------------------------------------------------------------------------------------


def test_registry_reply_for_an_earlier_term_is_ignored() -> None:
    """Both terms may belong to this instance."""
    shelf = Shelf(NEAR)
    [look] = shelf.turn()
    assert look == ReadReplicaSet(TERM) and shelf.turn() == []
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


def test_pending_record_counts_until_a_later_one_is_written() -> None:
    """Otherwise a replica named in the registry could lack acknowledged writes."""
    shelf = Shelf(NEAR)
    shelf.find(counting(ME))
    [both] = shelf.say(NEAR)
    shelf.primary.on_replica_set_written(TERM, both, None)
    assert shelf.turn() == [ReadReplicaSet(TERM)]
    shelf.siblings.clear()
    assert shelf.find(counting(ME)) == [counting(ME)], "the same again, so that the other can be written no more"
    shelf.ask()
    assert shelf.answers == 0
    shelf.written(counting(ME))
    assert shelf.answers == 1 and shelf.turn() == []


def test_primary_that_resumes_its_term_remembers_its_pending_record() -> None:
    """It was paused past its lease, and the registry did not notice."""
    place, alone = Place(ME, None, BEGIN), StoreRecord(0, (member(ME),))
    post = place.harness.post
    post(InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + NS), ReplicaSetRead(TERM, alone, 9))
    assert (primary := place.node.primary) is not None
    primary.on_answer(NEAR.peer, primary.backups.last_number, State(TERM, NEAR.peer, False, Position(), 0), BEGIN)
    [both] = [effect for effect in post(Tick()) if isinstance(effect, WriteReplicaSet)]
    assert len(both.record.members) == 2
    place.harness.advance(ns=2 * NS)
    assert place.node.primary is None
    effects = post(InstanceDown(SERVER, NEAR.peer), Elected(TERM, BEGIN + 9 * NS), ReplicaSetRead(TERM, alone, 9))
    assert [effect for effect in effects if isinstance(effect, WriteReplicaSet)] == [WriteReplicaSet(TERM, alone, 9)]
    post(ReplicaSetWritten(TERM, alone, 10))
    place.harness.advance(ns=9 * NS)
    effects = post(Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, alone, 10))
    assert not [effect for effect in effects if isinstance(effect, WriteReplicaSet)], "all is known"


# -- the replica set --------------------------------------------------------------------------------------------------


def test_replica_counts_once_it_has_caught_up_and_three_are_enough() -> None:
    """An unchanged record is not rewritten."""
    shelf = Shelf(NEAR, FAR, LAST)
    assert shelf.find(counting(ME)) == shelf.wants() == []
    assert list(shelf.primary.backups.by_peer) == [NEAR.peer, FAR.peer]
    assert shelf.say(NEAR, version=1) == []
    assert shelf.say(NEAR, version=2) == [counting(ME, NEAR)]
    assert shelf.say(FAR) == [], "one record is written at a time"
    shelf.primary.on_replica_set_written(TERM, counting(ME, NEAR), 10)
    assert shelf.wants() == [counting(ME, NEAR, FAR)]
    shelf.written(counting(ME, NEAR, FAR))
    assert shelf.wants() == []


def test_fourth_replica_does_not_count_while_one_of_three_may_return() -> None:
    """The list of instances is not complete yet."""
    shelf = Shelf(NEAR, LAST, listed=False)
    shelf.find(counting(ME, NEAR, FAR))
    shelf.say(NEAR)
    assert shelf.say(LAST) == []
    shelf.listed = True
    assert shelf.wants() == [counting(ME, NEAR, LAST)]


def test_draining_instance_gets_no_replica_if_another_can() -> None:
    """It would be the first to leave."""
    shelf = Shelf(replace(NEAR, draining=True), FAR, LAST)
    shelf.find(counting(ME))
    shelf.turn()
    assert list(shelf.primary.backups.by_peer) == [FAR.peer, LAST.peer]


def test_replica_silent_since_the_start_of_the_term_is_removed() -> None:
    """It is removed at once if a message to it bounces."""
    shelf = Shelf(NEAR, FAR)
    assert shelf.find(counting(ME, NEAR, FAR)) == []
    shelf.primary.on_bounced(FAR.peer)
    assert shelf.wants() == [counting(ME, NEAR)]


def test_responsive_replica_that_does_not_acknowledge_is_removed() -> None:
    """It gets three seconds, in case its disk hangs, or none if its disk refuses a write."""
    shelf = in_service(NEAR, FAR)
    shelf.ask()
    assert shelf.say(FAR, 3) == []
    for moment in range(0, REPLICA_LOST_AFTER_NS, HEARTBEAT_INTERVAL_NS):
        assert shelf.wants(min(HEARTBEAT_INTERVAL_NS, REPLICA_LOST_AFTER_NS - 1 - moment)) == []
        for one in (NEAR, FAR):
            shelf.primary.backups.links.on_message(one.peer, shelf.now)
    assert shelf.wants(1) == [counting(ME, FAR)] and shelf.answers == 0
    shelf.written(counting(ME, FAR))
    assert shelf.wants() == [] and shelf.answers == 1
    shelf = in_service(NEAR, FAR)
    shelf.ask()
    assert shelf.say(FAR, error="it is full") == [counting(ME, NEAR)]
    shelf.written(counting(ME, NEAR))
    assert shelf.say(NEAR, 3) == [] and shelf.answers == 1


def test_persistent_replica_may_return_at_another_address() -> None:
    """Any unidentified instance may hold it. An in-memory replica is lost with its instance."""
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


def test_own_replica_is_found_at_its_current_address() -> None:
    """The instance was restarted with its disk."""
    shelf = Shelf(disk="disk-0")
    assert shelf.find(counting(member(LAST, disk="disk-0"))) == [counting(member(ME, disk="disk-0"))]


def test_possibly_partitioned_primary_removes_no_replica_unless_a_client_waits() -> None:
    """Otherwise the next primary would have to wait for this one."""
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


def test_store_without_a_registry_record_waits_for_replicas() -> None:
    """A young registry may have lost its data. If callers know a later term it has, and the wait is ten seconds."""
    for highest_client_term, registry_just_started, wait in (
        (0, True, REPLICA_WAIT_NS),
        (TERM, True, REPLICA_WAIT_NS),
        (TERM + 1, False, RESET_GRACE_NS),
    ):
        shelf = Shelf()
        shelf.primary.highest_client_term = highest_client_term
        shelf.ask()
        assert shelf.find(None, registry_just_started=registry_just_started) == shelf.wants(wait - 1) == []
        shelf.ask()
        assert shelf.wants(1) == [counting(ME)]
        shelf.written(counting(ME))
        assert shelf.primary.is_serving and shelf.answers
    shelf = Shelf()
    shelf.primary.highest_client_term = TERM + 1
    shelf.find(counting(ME), registry_just_started=True)
    assert shelf.primary.is_serving, "the registry knows it"
    assert Shelf().find(None) == [], "nobody has asked for it"
    shelf = Shelf()
    shelf.ask()
    assert shelf.find(None) == [counting(ME)], "the registry has run for long"


def test_store_without_a_registry_record_recovers_from_any_replica() -> None:
    """A new primary may have none, and an empty store would replace all the others."""
    shelf = Shelf(NEAR, FAR, writes=0)
    shelf.ask()
    assert shelf.find(None) == []
    assert shelf.say(FAR, version=0) == []
    assert shelf.say(NEAR) == []
    [pending] = [one for one in shelf.primary.backups.commands if one.command == Fetch(TERM, 0)]
    assert pending.peer == NEAR.peer
    shelf.primary.on_answer(NEAR.peer, pending.number, Shelf().copy.chunk(TERM, 0), shelf.now)
    assert shelf.wants() == [counting(ME, NEAR)] and shelf.copy.store.version == 2


# -- unused stores and draining ---------------------------------------------------------------------------------------


def test_unused_store_costs_one_registry_lookup() -> None:
    """It has no link, record or timer until a client arrives."""
    shelf = Shelf(NEAR, writes=0)
    assert shelf.turn() == [ReadReplicaSet(TERM)] and shelf.primary.deadline == BEGIN + HOLD_TIMEOUT_NS // 4
    shelf.primary.on_record_read(TERM, None, 0)
    assert shelf.turn() == [] and shelf.primary.deadline is None and not shelf.primary.is_active
    shelf.ask()
    assert shelf.primary.is_active and shelf.primary.deadline is not None


def test_unused_store_is_not_created_when_the_registry_loses_its_data() -> None:
    """Every instance is asked for a replica, and none has one."""
    shelf = Shelf(NEAR, writes=0)
    shelf.copy.replace(StoreContent())
    assert shelf.find(None, registry_lost_data=True) == []
    state = State(TERM, NEAR.peer, False, Position(), 0)
    shelf.primary.on_answer(NEAR.peer, shelf.primary.backups.by_peer[NEAR.peer].number, state, shelf.now)
    assert shelf.wants(REPLICA_LOST_AFTER_NS) == shelf.wants() == []
    assert not shelf.primary.is_active and not shelf.primary.backups.by_peer


def test_primary_wakes_exactly_when_something_is_due() -> None:
    shelf = in_service(NEAR)
    for _ in range(5):
        due = shelf.primary.deadline
        assert due is not None and due > shelf.now
        shelf.turn(due - shelf.now)


def test_draining_primary_waits_until_another_instance_has_a_replica() -> None:
    """It does not wait if there is no candidate."""
    assert not Shelf(NEAR).primary.is_being_copied, "it knows of no store"
    assert not in_service().primary.is_being_copied
    assert not in_service(NEAR).primary.is_being_copied
    for happens in ("nothing", "says", "refuses", "leaves", "is full"):
        shelf = Shelf(NEAR)
        shelf.find(counting(ME))
        link = shelf.primary.backups.by_peer[NEAR.peer].link
        link.refused = Refused("CLUSTER", "") if happens == "refuses" else None
        link.draining = happens == "leaves"
        if happens in ("says", "is full"):
            shelf.say(NEAR, version=1, error="no space" if happens == "is full" else "")
        assert shelf.primary.is_being_copied == (happens in ("nothing", "says")), happens


def test_early_requests_are_answered_in_order_once_the_store_serves() -> None:
    shelf = Shelf()
    shelf.ask()
    shelf.ask()
    shelf.find(counting(ME))
    assert [one.pending.sequence for one in shelf.primary.requests.responses] == [101, 102]


def test_persistent_replica_counts_while_some_instance_has_not_been_asked() -> None:
    """Its disk may belong to an instance that is not connected."""
    shelf = Shelf(NEAR, FAR, LAST)
    shelf.find(counting(ME, member(instance_of(SERVER, 9), disk="disk-9")))
    [record] = shelf.say(NEAR)
    assert shelf.say(FAR) == []
    shelf.written(record)
    assert LAST.peer not in shelf.primary.backups.by_peer and shelf.primary.record == record
    assert "disk-9" in [one.copy for one in record.members]
