"""Where a new primary gets its store's data, and how long it waits for instances that may have it."""

from __future__ import annotations

import pytest

from palm.core.effect import LogWarning
from palm.core.message import Instance
from palm.core.store.backups import REPLICA_LOST_AFTER_NS, RESEND_AFTER_NS
from palm.core.store.key_value import StoreContent
from palm.core.store.recovery import RESET_GRACE_NS
from palm.core.store.replica import Fetch, SnapshotChunk, State
from palm.core.store_data.protocol import Op, Request
from palm.core.store_data.rows import LogEntry, Position, StoreRecord
from tests.core.shelf import CALLER, EPOCH, FAR, LAST, ME, NEAR, TERM, Shelf, counting, member


def pieces() -> list[SnapshotChunk]:
    """Return the snapshot chunks of another instance's more advanced replica."""
    store = StoreContent.empty(EPOCH)
    for version in range(1, 5):
        store.apply(LogEntry(Position(EPOCH, version), Request(Op.SET, f"k{version}", b"x"), CALLER, version))
    rows = tuple(store.rows())
    return [
        SnapshotChunk(TERM, 0, False, rows[:2]),
        SnapshotChunk(TERM, 1, False, rows[2:3]),
        SnapshotChunk(TERM, 2, True, rows[3:]),
    ]


def fetches(shelf: Shelf) -> list[tuple[Instance, int]]:
    """Return the source and chunk number of each fetch."""
    known = ((one, shelf.primary.backups.by_peer.get(one.peer)) for one in (NEAR, FAR, LAST))
    return [
        (one, other.command.number) for one, other in known if other is not None and isinstance(other.command, Fetch)
    ]


def sends(shelf: Shelf, who: Instance, piece: SnapshotChunk) -> None:
    shelf.primary.on_answer(who.peer, shelf.primary.backups.by_peer[who.peer].number, piece, shelf.now)
    shelf.turn()


def test_primary_without_a_valid_replica_fetches_one() -> None:
    """It fetches chunks from one instance, and starts over with the next if that one fails."""
    first, second, third = pieces()
    shelf = Shelf(NEAR, FAR)
    shelf.find(counting(NEAR, FAR))
    shelf.say(NEAR)
    assert fetches(shelf) == [(NEAR, 0)]
    shelf.say(FAR)
    shelf.primary.on_bounced(NEAR.peer)
    shelf.turn()
    assert (FAR, 0) in fetches(shelf)
    sends(shelf, NEAR, first)
    assert fetches(shelf) == [(FAR, 0)], "that was a piece of another copy"
    sends(shelf, FAR, first)
    assert fetches(shelf) == [(FAR, 1)]
    del shelf.siblings[FAR.peer]
    shelf.primary.backups.links.on_message(NEAR.peer, shelf.now)
    shelf.turn()
    sends(shelf, NEAR, second)
    assert fetches(shelf) == [(NEAR, 0)], "what was asked for before does not count"
    for piece in (first, second, third):
        assert not shelf.primary.is_serving and len(shelf.copy.store) == 1
        sends(shelf, NEAR, piece)
    assert fetches(shelf) == [] and len(shelf.copy.store) == 4


def test_slow_chunk_is_accepted_from_a_suspected_sender() -> None:
    """On a slow link it delays the pings. It counts if there was no other source."""
    first, second, third = pieces()
    shelf = Shelf(NEAR)
    shelf.find(counting(NEAR))
    shelf.say(NEAR)
    for number, piece in enumerate((first, second, third)):
        assert fetches(shelf) == [(NEAR, number)]
        shelf.primary.on_bounced(NEAR.peer)
        shelf.turn()
        sends(shelf, NEAR, piece)
    assert len(shelf.copy.store) == 4


@pytest.mark.parametrize("known", [None, EPOCH])
def test_most_advanced_replica_wins_after_the_registry_loses_data(known: int | None) -> None:
    """The primary waits until all instances have had time to appear and report their position."""
    shelf = Shelf(NEAR, FAR, listed=False)
    shelf.find(None if known is None else counting(ME), registry_lost_data=True)
    for one, version in ((NEAR, 4), (FAR, 3)):
        shelf.primary.on_answer(
            one.peer,
            shelf.primary.backups.by_peer[one.peer].number,
            State(TERM, one.peer, False, Position(EPOCH, version), EPOCH),
            shelf.now,
        )
    for moment in range(0, REPLICA_LOST_AFTER_NS, REPLICA_LOST_AFTER_NS // 6):
        shelf.turn(min(REPLICA_LOST_AFTER_NS // 6, REPLICA_LOST_AFTER_NS - 1 - moment))
        assert fetches(shelf) == []
        for one in (NEAR, FAR):
            shelf.primary.backups.links.on_message(one.peer, shelf.now)
    shelf.turn(1)
    assert fetches(shelf) == [], "there may be others"
    shelf.listed = True
    shelf.turn()
    for number, piece in enumerate(pieces()):
        assert fetches(shelf) == [(NEAR, number)]
        sends(shelf, NEAR, piece)
    assert len(shelf.copy.store) == 4


def test_empty_store_from_a_new_instance_does_not_replace_the_old_one() -> None:
    """That instance led before the others returned, so its epoch is later."""
    shelf = Shelf(NEAR)
    shelf.find(counting(ME), registry_lost_data=True)
    written = State(TERM, NEAR.peer, False, Position(EPOCH + 1, 4), EPOCH - 1)
    shelf.primary.on_answer(NEAR.peer, shelf.primary.backups.by_peer[NEAR.peer].number, written, shelf.now)
    [warning] = [one.text for one in shelf.turn(REPLICA_LOST_AFTER_NS) if isinstance(one, LogWarning)]
    assert f"continues from the replica on {NEAR.peer}" in warning and f"only {ME.peer} are lost" in warning
    assert fetches(shelf) == [(NEAR, 0)]


def test_own_replica_is_used_if_no_other_is_further_ahead() -> None:
    """The record is written again."""
    shelf = Shelf(NEAR)
    shelf.find(counting(ME), registry_lost_data=True)
    assert shelf.say(NEAR) == []
    assert shelf.wants(REPLICA_LOST_AFTER_NS - 1) == [] and shelf.wants(1) == [counting(ME)]


def test_instance_that_appears_at_the_last_moment_is_asked_too() -> None:
    """It may have the most advanced replica."""
    shelf = Shelf(NEAR)
    shelf.find(counting(ME), registry_lost_data=True)
    shelf.say(NEAR)
    assert shelf.wants(REPLICA_LOST_AFTER_NS - 1) == []
    shelf.siblings[FAR.peer] = FAR
    assert shelf.wants(1) == []
    assert shelf.say(FAR, 4) == [] and fetches(shelf) == [(FAR, 0)]


@pytest.mark.parametrize("closed", [False, True])
def test_record_ahead_of_every_replica_is_still_valid(closed: bool) -> None:
    """It predates the registry's data loss, and its writer is absent. A record of ended data ranks below every replica
    of its epoch.
    """
    shelf = Shelf()
    record = StoreRecord(EPOCH + (not closed), () if closed else (member(LAST, disk="disk-1"),), closed)
    shelf.find(record, registry_lost_data=True)
    shelf.turn(REPLICA_LOST_AFTER_NS)
    shelf.turn()
    assert shelf.copy.store.epoch == (TERM if closed else EPOCH) and not shelf.primary.is_serving


def test_refused_write_of_a_fetched_replica_is_retried_after_a_second() -> None:
    shelf = Shelf(NEAR, disk="disk-0")
    shelf.find(counting(NEAR))
    shelf.say(NEAR)
    for piece in pieces():
        sends(shelf, NEAR, piece)
    [persist] = shelf.copy.start_write()
    assert shelf.wants() == [], "it is on no disk yet"
    assert not shelf.copy.on_written(persist.write_id, "it is full")
    shelf.primary.on_write_failed("it is full", shelf.now)
    shelf.turn(RESEND_AFTER_NS // 2)
    shelf.primary.backups.links.on_message(NEAR.peer, shelf.now)
    shelf.turn(RESEND_AFTER_NS // 2 - 1)
    assert fetches(shelf) == []
    shelf.turn(1)
    assert fetches(shelf) == [(NEAR, 0)]


def test_in_memory_store_is_not_given_up_while_its_instances_may_be_alive() -> None:
    """The timer restarts whenever one is seen."""
    shelf = Shelf()
    shelf.listed = False
    shelf.find(counting(FAR))
    shelf.turn(RESET_GRACE_NS)
    shelf.listed = True
    shelf.turn(RESET_GRACE_NS - 1)
    shelf.siblings[FAR.peer] = FAR
    shelf.turn()
    del shelf.siblings[FAR.peer]
    shelf.turn()
    shelf.turn(RESET_GRACE_NS - 1)
    assert shelf.copy.store.epoch == EPOCH
    assert "all of its replicas are gone" in "".join(one.text for one in shelf.turn(1) if isinstance(one, LogWarning))
    assert shelf.copy.store.epoch == TERM and len(shelf.copy.store) == 0


def test_store_without_a_record_continues_from_its_disk() -> None:
    """A new epoch starts in this term."""
    for writes, epoch in ((2, EPOCH), (0, TERM)):
        shelf = Shelf(writes=writes)
        if not writes:
            shelf.copy.replace(StoreContent())
        shelf.turn()
        shelf.primary.on_record_read(TERM, None, 0)
        shelf.ask()
        assert [one.epoch for one in shelf.primary.undecided] == [epoch] and shelf.copy.store.epoch == epoch


def test_store_that_was_ended_deliberately_restarts_empty_with_a_warning() -> None:
    """The contents of this replica do not matter."""
    shelf = Shelf()
    shelf.turn()
    shelf.primary.on_record_read(TERM, StoreRecord(EPOCH, (), closed=True), 9)
    assert "its last instance exited" in "".join(one.text for one in shelf.turn() if isinstance(one, LogWarning))
    assert shelf.copy.store.epoch == TERM and len(shelf.copy.store) == 0
