"""Where a new primary gets its store's data, and how long it waits for instances that may have it."""

from __future__ import annotations

import pytest

from palm.core.effect import LogWarning
from palm.core.message import Instance
from palm.core.store.backups import REPLICA_LOST_AFTER_NS, RESEND_AFTER_NS
from palm.core.store.key_value import StoreContent
from palm.core.store.recovery import RESET_GRACE_NS
from palm.core.store.replica import Fetch, SnapshotChunk, State
from palm.core.store_data.protocol import Op, StoreRequest
from palm.core.store_data.rows import LogEntry, Position, StoreRecord
from tests.core.store_primary import CALLER, EPOCH, FAR, LAST, NEAR, OWN, TERM, PrimaryHarness, member, record_of
from tests.core.store_world import rows_of


def chunks() -> list[SnapshotChunk]:
    """Return the snapshot chunks of another instance's more advanced replica."""
    store = StoreContent.empty(EPOCH)
    for version in range(1, 5):
        store.apply(LogEntry(Position(EPOCH, version), StoreRequest(Op.SET, f"k{version}", b"x"), CALLER, version))
    rows = tuple(rows_of(store))
    return [
        SnapshotChunk(TERM, 0, False, rows[:2]),
        SnapshotChunk(TERM, 1, False, rows[2:3]),
        SnapshotChunk(TERM, 2, True, rows[3:]),
    ]


def fetches(harness: PrimaryHarness) -> list[tuple[Instance, int]]:
    """Return the source and chunk number of each fetch."""
    known = ((one, harness.primary.backups.by_peer.get(one.peer)) for one in (NEAR, FAR, LAST))
    return [
        (one, other.command.number) for one, other in known if other is not None and isinstance(other.command, Fetch)
    ]


def sends(harness: PrimaryHarness, instance: Instance, chunk: SnapshotChunk) -> None:
    harness.primary.on_answer(instance.peer, harness.primary.backups.by_peer[instance.peer].number, chunk, harness.now)
    harness.advance()


def test_primary_without_a_valid_replica_fetches_one() -> None:
    """It fetches chunks from one instance, and starts over with the next if that one fails."""
    first, second, third = chunks()
    harness = PrimaryHarness(NEAR, FAR)
    harness.find(record_of(NEAR, FAR))
    harness.answer_from(NEAR)
    assert fetches(harness) == [(NEAR, 0)]
    harness.answer_from(FAR)
    harness.primary.on_bounced(NEAR.peer)
    harness.advance()
    assert (FAR, 0) in fetches(harness)
    sends(harness, NEAR, first)
    assert fetches(harness) == [(FAR, 0)], "that chunk came from another replica"
    sends(harness, FAR, first)
    assert fetches(harness) == [(FAR, 1)]
    del harness.siblings[FAR.peer]
    harness.primary.backups.links.on_message(NEAR.peer, harness.now)
    harness.advance()
    sends(harness, NEAR, second)
    assert fetches(harness) == [(NEAR, 0)], "chunks from the previous source are ignored"
    for chunk in (first, second, third):
        assert not harness.primary.is_serving and len(harness.replica.store) == 1
        sends(harness, NEAR, chunk)
    assert fetches(harness) == [] and len(harness.replica.store) == 4


def test_slow_chunk_is_accepted_from_a_suspected_sender() -> None:
    """On a slow link it delays the pings. It counts if there was no other source."""
    first, second, third = chunks()
    harness = PrimaryHarness(NEAR)
    harness.find(record_of(NEAR))
    harness.answer_from(NEAR)
    for number, chunk in enumerate((first, second, third)):
        assert fetches(harness) == [(NEAR, number)]
        harness.primary.on_bounced(NEAR.peer)
        harness.advance()
        sends(harness, NEAR, chunk)
    assert len(harness.replica.store) == 4


@pytest.mark.parametrize("known", [None, EPOCH])
def test_most_advanced_replica_wins_after_the_registry_loses_data(known: int | None) -> None:
    """The primary waits until all instances have had time to appear and report their position."""
    harness = PrimaryHarness(NEAR, FAR, listed=False)
    harness.find(None if known is None else record_of(OWN), registry_lost_data=True)
    for one, version in ((NEAR, 4), (FAR, 3)):
        harness.primary.on_answer(
            one.peer,
            harness.primary.backups.by_peer[one.peer].number,
            State(TERM, one.peer, False, Position(EPOCH, version), EPOCH),
            harness.now,
        )
    for moment in range(0, REPLICA_LOST_AFTER_NS, REPLICA_LOST_AFTER_NS // 6):
        harness.advance(min(REPLICA_LOST_AFTER_NS // 6, REPLICA_LOST_AFTER_NS - 1 - moment))
        assert fetches(harness) == []
        for one in (NEAR, FAR):
            harness.primary.backups.links.on_message(one.peer, harness.now)
    harness.advance(1)
    assert fetches(harness) == [], "more instances may appear"
    harness.listed = True
    harness.advance()
    for number, chunk in enumerate(chunks()):
        assert fetches(harness) == [(NEAR, number)]
        sends(harness, NEAR, chunk)
    assert len(harness.replica.store) == 4


def test_empty_store_from_a_new_instance_does_not_replace_the_old_one() -> None:
    """That instance led before the others returned, so its epoch is later."""
    harness = PrimaryHarness(NEAR)
    harness.find(record_of(OWN), registry_lost_data=True)
    written = State(TERM, NEAR.peer, False, Position(EPOCH + 1, 4), EPOCH - 1)
    harness.primary.on_answer(NEAR.peer, harness.primary.backups.by_peer[NEAR.peer].number, written, harness.now)
    [warning] = [one.text for one in harness.advance(REPLICA_LOST_AFTER_NS) if isinstance(one, LogWarning)]
    assert f"continues from the replica on {NEAR.peer}" in warning and f"only {OWN.peer} are lost" in warning
    assert fetches(harness) == [(NEAR, 0)]


def test_own_replica_is_used_if_no_other_is_further_ahead() -> None:
    """The record is written again."""
    harness = PrimaryHarness(NEAR)
    harness.find(record_of(OWN), registry_lost_data=True)
    assert harness.answer_from(NEAR) == []
    assert harness.proposals(REPLICA_LOST_AFTER_NS - 1) == [] and harness.proposals(1) == [record_of(OWN)]


def test_instance_that_appears_at_the_last_moment_is_asked_too() -> None:
    """It may have the most advanced replica."""
    harness = PrimaryHarness(NEAR)
    harness.find(record_of(OWN), registry_lost_data=True)
    harness.answer_from(NEAR)
    assert harness.proposals(REPLICA_LOST_AFTER_NS - 1) == []
    harness.siblings[FAR.peer] = FAR
    assert harness.proposals(1) == []
    assert harness.answer_from(FAR, 4) == [] and fetches(harness) == [(FAR, 0)]


@pytest.mark.parametrize("closed", [False, True])
def test_record_ahead_of_every_replica_is_still_valid(closed: bool) -> None:
    """It predates the registry's data loss, and its writer is absent. A record of ended data ranks below every replica
    of its epoch.
    """
    harness = PrimaryHarness()
    record = StoreRecord(EPOCH + (not closed), () if closed else (member(LAST, disk="disk-1"),), closed)
    harness.find(record, registry_lost_data=True)
    harness.advance(REPLICA_LOST_AFTER_NS)
    harness.advance()
    assert harness.replica.store.epoch == (TERM if closed else EPOCH) and not harness.primary.is_serving


def test_refused_write_of_a_fetched_replica_is_retried_after_a_second() -> None:
    harness = PrimaryHarness(NEAR, disk="disk-0")
    harness.find(record_of(NEAR))
    harness.answer_from(NEAR)
    for chunk in chunks():
        sends(harness, NEAR, chunk)
    [persist] = harness.replica.start_write()
    assert harness.proposals() == [], "the data is not on any disk yet"
    assert not harness.replica.on_written(persist.write_id, "it is full")
    harness.primary.on_write_failed("it is full", harness.now)
    harness.advance(RESEND_AFTER_NS // 2)
    harness.primary.backups.links.on_message(NEAR.peer, harness.now)
    harness.advance(RESEND_AFTER_NS // 2 - 1)
    assert fetches(harness) == []
    harness.advance(1)
    assert fetches(harness) == [(NEAR, 0)]


def test_in_memory_store_is_not_given_up_while_its_instances_may_be_alive() -> None:
    """The timer restarts whenever one is seen."""
    harness = PrimaryHarness()
    harness.listed = False
    harness.find(record_of(FAR))
    harness.advance(RESET_GRACE_NS)
    harness.listed = True
    harness.advance(RESET_GRACE_NS - 1)
    harness.siblings[FAR.peer] = FAR
    harness.advance()
    del harness.siblings[FAR.peer]
    harness.advance()
    harness.advance(RESET_GRACE_NS - 1)
    assert harness.replica.store.epoch == EPOCH
    assert "all of its replicas are gone" in "".join(
        one.text for one in harness.advance(1) if isinstance(one, LogWarning)
    )
    assert harness.replica.store.epoch == TERM and len(harness.replica.store) == 0


def test_store_without_a_record_continues_from_its_disk() -> None:
    """A new epoch starts in this term."""
    for writes, epoch in ((2, EPOCH), (0, TERM)):
        harness = PrimaryHarness(writes=writes)
        if not writes:
            harness.replica.replace(StoreContent())
        harness.advance()
        harness.primary.on_record_read(TERM, None, 0)
        harness.send_request()
        assert [one.epoch for one in harness.primary.undecided] == [epoch] and harness.replica.store.epoch == epoch


def test_store_that_was_ended_deliberately_restarts_empty_with_a_warning() -> None:
    """The contents of this replica do not matter."""
    harness = PrimaryHarness()
    harness.advance()
    harness.primary.on_record_read(TERM, StoreRecord(EPOCH, (), closed=True), 9)
    assert "its last instance exited" in "".join(one.text for one in harness.advance() if isinstance(one, LogWarning))
    assert harness.replica.store.epoch == TERM and len(harness.replica.store) == 0
