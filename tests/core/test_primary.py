"""How a store's primary maintains the set of in-sync replicas."""

from __future__ import annotations

from dataclasses import replace

from palm.core.effect import Dial, ReadReplicaSet, WriteReplicaSet
from palm.core.event import Elected, InstanceDown, InstancesListed, InstanceUp, ReplicaSetRead, ReplicaSetWritten, Tick
from palm.core.message import Refused
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS
from palm.core.store.backups import REPLICA_LOST_AFTER_NS
from palm.core.store.key_value import StoreContent
from palm.core.store.primary import REDIAL_AFTER_NS
from palm.core.store.recovery import REPLICA_WAIT_NS, RESET_GRACE_NS
from palm.core.store.replica import Fetch, State
from palm.core.store.requests import HOLD_TIMEOUT_NS
from palm.core.store_data.rows import Position, StoreRecord
from palm.testing.harness import NS
from tests.core.nodes import BEGIN, instance_of
from tests.core.store_primary import FAR, LAST, NEAR, OWN, TERM, PrimaryHarness, in_service, member, record_of
from tests.core.store_world import SERVER, Process

# -- registry replies -------------------------------------------------------------------------------------------------


def test_registry_reply_for_an_earlier_term_is_ignored() -> None:
    """Both terms may belong to this instance."""
    harness = PrimaryHarness(NEAR)
    [look] = harness.advance()
    assert look == ReadReplicaSet(TERM) and harness.advance() == []
    harness.primary.on_record_read(TERM - 1, record_of(NEAR), 3)
    assert harness.advance() == [] and harness.primary.record is None
    harness.find(record_of(OWN))
    [both] = harness.answer_from(NEAR)
    assert both == record_of(OWN, NEAR)
    harness.primary.on_replica_set_written(TERM - 1, both, None)
    harness.primary.on_replica_set_written(TERM, record_of(OWN), 11)
    assert harness.advance() == []
    harness.send_request()
    assert harness.answer_count == 0, "the other replica may be in sync by now"


def test_pending_record_counts_until_a_later_one_is_written() -> None:
    """Otherwise a replica named in the registry could lack acknowledged writes."""
    harness = PrimaryHarness(NEAR)
    harness.find(record_of(OWN))
    [both] = harness.answer_from(NEAR)
    harness.primary.on_replica_set_written(TERM, both, None)
    assert harness.advance() == [ReadReplicaSet(TERM)]
    harness.siblings.clear()
    assert harness.find(record_of(OWN)) == [record_of(OWN)], "rewriting the record invalidates the pending write"
    harness.send_request()
    assert harness.answer_count == 0
    harness.confirm_written(record_of(OWN))
    assert harness.answer_count == 1 and harness.advance() == []


def test_primary_that_resumes_its_term_remembers_its_pending_record() -> None:
    """It was paused past its lease, and the registry did not notice."""
    process, alone = Process(OWN, None, BEGIN), StoreRecord(0, (member(OWN),))
    post = process.harness.post
    post(InstanceUp(NEAR), InstancesListed(SERVER), Elected(TERM, BEGIN + NS), ReplicaSetRead(TERM, alone, 9))
    assert (primary := process.node.primary) is not None
    primary.on_answer(NEAR.peer, primary.backups.last_number, State(TERM, NEAR.peer, False, Position(), 0), BEGIN)
    [both] = [effect for effect in post(Tick()) if isinstance(effect, WriteReplicaSet)]
    assert len(both.record.members) == 2
    process.harness.advance(ns=2 * NS)
    assert process.node.primary is None
    effects = post(InstanceDown(SERVER, NEAR.peer), Elected(TERM, BEGIN + 9 * NS), ReplicaSetRead(TERM, alone, 9))
    assert [effect for effect in effects if isinstance(effect, WriteReplicaSet)] == [WriteReplicaSet(TERM, alone, 9)]
    post(ReplicaSetWritten(TERM, alone, 10))
    process.harness.advance(ns=9 * NS)
    effects = post(Elected(TERM, BEGIN + 99 * NS), ReplicaSetRead(TERM, alone, 10))
    assert not [effect for effect in effects if isinstance(effect, WriteReplicaSet)], "no write is unconfirmed"


# -- the replica set --------------------------------------------------------------------------------------------------


def test_replica_is_in_sync_once_it_has_caught_up_and_three_are_enough() -> None:
    """An unchanged record is not rewritten."""
    harness = PrimaryHarness(NEAR, FAR, LAST)
    assert harness.find(record_of(OWN)) == harness.proposals() == []
    assert list(harness.primary.backups.by_peer) == [NEAR.peer, FAR.peer]
    assert harness.answer_from(NEAR, version=1) == []
    assert harness.answer_from(NEAR, version=2) == [record_of(OWN, NEAR)]
    assert harness.answer_from(FAR) == [], "one record is written at a time"
    harness.primary.on_replica_set_written(TERM, record_of(OWN, NEAR), 10)
    assert harness.proposals() == [record_of(OWN, NEAR, FAR)]
    harness.confirm_written(record_of(OWN, NEAR, FAR))
    assert harness.proposals() == []


def test_fourth_replica_is_not_added_while_one_of_three_may_return() -> None:
    """The list of instances is not complete yet."""
    harness = PrimaryHarness(NEAR, LAST, listed=False)
    harness.find(record_of(OWN, NEAR, FAR))
    harness.answer_from(NEAR)
    assert harness.answer_from(LAST) == []
    harness.listed = True
    assert harness.proposals() == [record_of(OWN, NEAR, LAST)]


def test_draining_instance_gets_no_replica_if_another_can() -> None:
    """It would be the first to leave."""
    harness = PrimaryHarness(replace(NEAR, draining=True), FAR, LAST)
    harness.find(record_of(OWN))
    harness.advance()
    assert list(harness.primary.backups.by_peer) == [FAR.peer, LAST.peer]


def test_replica_silent_since_the_start_of_the_term_is_removed() -> None:
    """It is removed at once if a message to it bounces."""
    harness = PrimaryHarness(NEAR, FAR)
    assert harness.find(record_of(OWN, NEAR, FAR)) == []
    harness.primary.on_bounced(FAR.peer)
    assert harness.proposals() == [record_of(OWN, NEAR)]


def test_responsive_replica_that_does_not_acknowledge_is_removed() -> None:
    """It gets three seconds, in case its disk hangs, or none if its disk refuses a write."""
    harness = in_service(NEAR, FAR)
    harness.send_request()
    assert harness.answer_from(FAR, 3) == []
    for moment in range(0, REPLICA_LOST_AFTER_NS, HEARTBEAT_INTERVAL_NS):
        assert harness.proposals(min(HEARTBEAT_INTERVAL_NS, REPLICA_LOST_AFTER_NS - 1 - moment)) == []
        for one in (NEAR, FAR):
            harness.primary.backups.links.on_message(one.peer, harness.now)
    assert harness.proposals(1) == [record_of(OWN, FAR)] and harness.answer_count == 0
    harness.confirm_written(record_of(OWN, FAR))
    assert harness.proposals() == [] and harness.answer_count == 1
    harness = in_service(NEAR, FAR)
    harness.send_request()
    assert harness.answer_from(FAR, error="it is full") == [record_of(OWN, NEAR)]
    harness.confirm_written(record_of(OWN, NEAR))
    assert harness.answer_from(NEAR, 3) == [] and harness.answer_count == 1


def test_persistent_replica_may_return_at_another_address() -> None:
    """Any unidentified instance may hold it. An in-memory replica is lost with its instance."""
    away = member(LAST, disk="disk-1")
    harness = PrimaryHarness(NEAR, FAR)
    assert harness.find(record_of(OWN, away)) == []
    assert harness.answer_from(FAR, version=1) == []
    assert harness.answer_from(NEAR, disk="disk-1") == [
        record_of(OWN, member(NEAR, disk="disk-1")._replace(durable=True))
    ]
    for says in (False, True):
        harness = PrimaryHarness(NEAR)
        assert harness.find(record_of(OWN, away)) == []
        if says:
            assert harness.answer_from(NEAR, version=1) == [record_of(OWN)]
        else:
            assert harness.proposals(REPLICA_LOST_AFTER_NS - 1) == [] and harness.proposals(1) == [record_of(OWN)]
    assert PrimaryHarness(NEAR).find(record_of(OWN, LAST)) == [record_of(OWN)]


def test_own_replica_is_found_at_its_current_address() -> None:
    """The instance was restarted with its disk."""
    harness = PrimaryHarness(disk="disk-0")
    assert harness.find(record_of(member(LAST, disk="disk-0"))) == [record_of(member(OWN, disk="disk-0"))]


def test_possibly_partitioned_primary_removes_no_replica_unless_a_client_waits() -> None:
    """Otherwise the next primary would have to wait for this one."""
    harness = in_service(NEAR)
    harness.primary.on_bounced(NEAR.peer)
    assert harness.proposals(REPLICA_LOST_AFTER_NS - 1) == [] and harness.proposals(1) == []
    harness = in_service(NEAR)
    harness.send_request()
    harness.primary.on_bounced(NEAR.peer)
    assert harness.proposals(REPLICA_LOST_AFTER_NS - 1) == []
    harness.primary.is_unreachable = True
    assert harness.proposals(1) == []
    harness.primary.is_unreachable = False
    assert harness.proposals() == [record_of(OWN)]


def test_store_without_a_registry_record_waits_for_replicas() -> None:
    """A young registry may have lost its data. If callers know a later term it has, and the wait is ten seconds."""
    for highest_client_term, registry_just_started, wait in (
        (0, True, REPLICA_WAIT_NS),
        (TERM, True, REPLICA_WAIT_NS),
        (TERM + 1, False, RESET_GRACE_NS),
    ):
        harness = PrimaryHarness()
        harness.primary.highest_client_term = highest_client_term
        harness.send_request()
        assert harness.find(None, registry_just_started=registry_just_started) == harness.proposals(wait - 1) == []
        harness.send_request()
        assert harness.proposals(1) == [record_of(OWN)]
        harness.confirm_written(record_of(OWN))
        assert harness.primary.is_serving and harness.answer_count
    harness = PrimaryHarness()
    harness.primary.highest_client_term = TERM + 1
    harness.find(record_of(OWN), registry_just_started=True)
    assert harness.primary.is_serving, "the registry has a record of the store"
    assert PrimaryHarness().find(None) == [], "no client has used the store"
    harness = PrimaryHarness()
    harness.send_request()
    assert harness.find(None) == [record_of(OWN)], "the registry did not start recently"


def test_store_without_a_registry_record_recovers_from_any_replica() -> None:
    """A new primary may have none, and an empty store would replace all the others."""
    harness = PrimaryHarness(NEAR, FAR, writes=0)
    harness.send_request()
    assert harness.find(None) == []
    assert harness.answer_from(FAR, version=0) == []
    assert harness.answer_from(NEAR) == []
    [pending] = [one for one in harness.primary.backups.commands if one.command == Fetch(TERM, 0)]
    assert pending.peer == NEAR.peer
    harness.primary.on_answer(NEAR.peer, pending.number, PrimaryHarness().replica.chunk(TERM, 0), harness.now)
    assert harness.proposals() == [record_of(OWN, NEAR)] and harness.replica.store.version == 3, "2, and a new branch"


# -- unused stores and draining ---------------------------------------------------------------------------------------


def test_unused_store_costs_one_registry_lookup() -> None:
    """It has no link, record or timer until a client arrives."""
    harness = PrimaryHarness(NEAR, writes=0)
    assert harness.advance() == [ReadReplicaSet(TERM)] and harness.primary.deadline == BEGIN + HOLD_TIMEOUT_NS // 4
    harness.primary.on_record_read(TERM, None, 0)
    assert harness.advance() == [] and harness.primary.deadline is None and not harness.primary.is_active
    harness.send_request()
    assert harness.primary.is_active and harness.primary.deadline is not None


def test_unused_store_is_not_created_when_the_registry_loses_its_data() -> None:
    """Every instance is asked for a replica, and none has one."""
    harness = PrimaryHarness(NEAR, writes=0)
    harness.replica.replace(StoreContent())
    assert harness.find(None, registry_lost_data=True) == []
    state = State(TERM, NEAR.peer, False, Position(), 0)
    harness.primary.on_answer(NEAR.peer, harness.primary.backups.by_peer[NEAR.peer].number, state, harness.now)
    assert harness.proposals(REPLICA_LOST_AFTER_NS) == harness.proposals() == []
    assert not harness.primary.is_active and not harness.primary.backups.by_peer


def test_primary_wakes_exactly_when_something_is_due() -> None:
    harness = in_service(NEAR)
    for _ in range(5):
        due = harness.primary.deadline
        assert due is not None and due > harness.now
        harness.advance(due - harness.now)


def test_draining_primary_waits_until_another_instance_has_a_replica() -> None:
    """It does not wait if there is no candidate."""
    assert not PrimaryHarness(NEAR).primary.is_being_copied, "the primary has no record of a store"
    assert not in_service().primary.is_being_copied
    assert not in_service(NEAR).primary.is_being_copied
    for happens in ("nothing", "says", "refuses", "leaves", "is full"):
        harness = PrimaryHarness(NEAR)
        harness.find(record_of(OWN))
        link = harness.primary.backups.by_peer[NEAR.peer].link
        link.refused = Refused("CLUSTER", "") if happens == "refuses" else None
        link.draining = happens == "leaves"
        if happens in ("says", "is full"):
            harness.answer_from(NEAR, version=1, error="no space" if happens == "is full" else "")
        assert harness.primary.is_being_copied == (happens in ("nothing", "says")), happens


def test_early_requests_are_answered_in_order_once_the_store_serves() -> None:
    harness = PrimaryHarness()
    harness.send_request()
    harness.send_request()
    harness.find(record_of(OWN))
    assert [one.pending.sequence for one in harness.primary.requests.responses] == [101, 102]


def test_persistent_replica_counts_while_some_instance_has_not_been_asked() -> None:
    """Its disk may belong to an instance that is not connected."""
    harness = PrimaryHarness(NEAR, FAR, LAST)
    harness.find(record_of(OWN, member(instance_of(SERVER, 9), disk="disk-9")))
    [record] = harness.answer_from(NEAR)
    assert harness.answer_from(FAR) == []
    harness.confirm_written(record)
    assert LAST.peer not in harness.primary.backups.by_peer and harness.primary.record == record
    assert "disk-9" in [one.copy for one in record.members]


# -- choosing backups -------------------------------------------------------------------------------------------------


def test_dead_instances_are_not_dialed_in_a_loop() -> None:
    """They stay registered until their leases expire, and there are more of them than the primary needs backups."""
    harness = PrimaryHarness(NEAR, FAR, LAST)
    harness.find(record_of(OWN))
    dialed = []
    for _ in range(100):
        for peer in harness.siblings:
            harness.primary.on_bounced(peer)
        dialed += [effect.peer for effect in harness.advance(REDIAL_AFTER_NS // 100) if isinstance(effect, Dial)]
    assert dialed == []


def test_dropped_instance_is_tried_again_once_a_backup_fails() -> None:
    """It may have recovered, and the failed backup may stay registered forever."""
    harness = PrimaryHarness(NEAR, FAR, LAST)
    harness.find(record_of(OWN))
    harness.primary.on_bounced(NEAR.peer)
    for _ in range(2 * REDIAL_AFTER_NS // HEARTBEAT_INTERVAL_NS):
        harness.advance(HEARTBEAT_INTERVAL_NS)
        assert harness.primary.backups.by_peer.keys() == {FAR.peer, LAST.peer}
        for one in (FAR, LAST):
            harness.primary.backups.links.on_message(one.peer, harness.now)
    harness.primary.on_bounced(FAR.peer)
    harness.advance()
    assert harness.primary.backups.by_peer.keys() == {NEAR.peer, LAST.peer}
