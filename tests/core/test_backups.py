"""The exact times at which a store's primary resends to a replica or stops waiting for it."""

from __future__ import annotations

import pytest

from palm.core.message import JobId
from palm.core.store.backups import REPLICA_LOST_AFTER_NS, RESEND_AFTER_NS, Backups
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import MAX_APPEND_BYTES, Append, Replica, SnapshotChunk, State, TermRequest, batch_of
from palm.core.store_data.protocol import Op, StoreRequest
from palm.core.store_data.rows import LogEntry, Position
from tests.core.nodes import BEGIN, instance_of
from tests.core.store_world import rows_of

SHELF = instance_of("shelf", 1)
PEER = SHELF.peer


def pending() -> Backups:
    """Return backups whose only replica has been asked for its position."""
    others = Backups(Replica("mine", StoreContent(), durable=False), 5, cluster="palm", server="shelf", last_number=0)
    others.connect_to([PEER], {PEER: SHELF}, BEGIN)
    others.queue_commands(BEGIN, download=(None, 0), has_data=True)
    return others


def test_command_is_resent_if_a_later_ping_is_answered_first() -> None:
    """It keeps its number, because the replica may have received the original."""
    others = pending()
    for arrived_to, times in ((BEGIN + RESEND_AFTER_NS - 1, 1), (BEGIN + RESEND_AFTER_NS, 2)):
        others.by_peer[PEER].link.confirmed_until = arrived_to
        others.queue_commands(arrived_to, download=(None, 0), has_data=True)
        assert others.commands == [(PEER, 1, TermRequest(5))] * times


def test_silent_replica_is_not_waited_for() -> None:
    """Its position is unknown."""
    others = pending()
    assert not others.has_reported(PEER, BEGIN + REPLICA_LOST_AFTER_NS - 1) and others.has_reported(
        PEER, BEGIN + REPLICA_LOST_AFTER_NS
    )


def test_replica_with_a_full_disk_is_paused() -> None:
    """It would only refuse the command again."""
    others = pending()
    others.on_answer(PEER, 1, State(5, "theirs", True, Position(4, 9), 0, "no space"), BEGIN)
    for now, count in ((BEGIN + REPLICA_LOST_AFTER_NS - 1, 1), (BEGIN + REPLICA_LOST_AFTER_NS, 2)):
        others.queue_commands(now, download=(None, 0), has_data=True)
        assert len(others.commands) == count and others.by_peer[PEER].is_unresponsive(now) == (count == 1)
    assert isinstance(others.commands[1].command, SnapshotChunk)


def test_replica_is_found_at_its_new_address() -> None:
    """A disk keeps its identity across processes."""
    others, empty = pending(), instance_of("shelf", 2)
    siblings = {PEER: SHELF, empty.peer: empty}
    others.connect_to([*siblings], siblings, BEGIN)
    others.queue_commands(BEGIN, download=(None, 0), has_data=True)
    for number, peer in enumerate(siblings, start=1):
        others.on_answer(peer, number, State(5, "disk", True, Position(4, number), 4), BEGIN)
    others.connect_to([empty.peer], siblings, BEGIN)
    assert others.by_name == {"disk": others.by_peer[empty.peer]}
    others.connect_to([], siblings, BEGIN)
    assert not others.by_name


def test_only_the_answer_to_the_latest_command_updates_a_replicas_position() -> None:
    """It counts once, and also as a sign of life."""
    others = pending()
    link = others.by_peer[PEER].link
    link.suspected = True
    for peer, number, far in ((PEER, 0, 7), (instance_of("shelf", 2).peer, 1, 7), (PEER, 1, 8), (PEER, 1, 9)):
        others.on_answer(peer, number, State(5, "theirs", True, Position(4, far), 4), BEGIN)
        assert [one.state and one.state.position.version for one in others.by_peer.values()] == [8 if far > 7 else None]
        assert link.suspected == (far == 7)


def test_replica_that_is_far_behind_gets_a_snapshot_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each chunk is sent once, followed by the writes made in the meantime."""
    monkeypatch.setattr("palm.core.store.snapshot.CHUNK_ROWS", 3)
    replica, other = (
        Replica(name, StoreContent.empty(epoch), durable=False) for name, epoch in (("mine", 5), ("theirs", 4))
    )
    others = Backups(replica, 5, cluster="palm", server="shelf", last_number=0)
    others.connect_to([PEER], {PEER: SHELF}, BEGIN)
    sent = []
    for version in range(1, 9):
        replica.apply(
            LogEntry(Position(5, version), StoreRequest(Op.SET, f"k{version}", b""), JobId(PEER, 1, 1), version)
        )
        others.queue_commands(BEGIN, download=(None, 0), has_data=True)
        [[_, number, command]], others.commands = others.commands, []
        if not isinstance(command, TermRequest):
            assert isinstance(command, SnapshotChunk | Append)
            other.apply_command(command)
            sent.append(command.number if isinstance(command, SnapshotChunk) else "entries")
        others.on_answer(PEER, number, other.state(5), BEGIN)
        assert other.store.epoch == (
            5 if "entries" in sent or (isinstance(command, SnapshotChunk) and command.last) else 4
        )
    assert sent[:3] == [0, 1, "entries"] and sent[-1] == "entries" and other.store.position == replica.store.position


def test_entries_are_batched_up_to_one_mebibyte_or_256_entries() -> None:
    """A larger entry is sent alone."""

    def together(count: int, size: int) -> int:
        request = StoreRequest(Op.SET, "a", bytes(size))
        return len(batch_of(LogEntry(Position(5, version), request, JobId(PEER, 1, 1), 0) for version in range(count)))

    sizes = (
        (300, 1),
        (256, 1),
        (3, MAX_APPEND_BYTES // 2),
        (3, MAX_APPEND_BYTES // 2 + 1),
        (2, 2 * MAX_APPEND_BYTES),
        (0, 1),
    )
    assert [together(*each) for each in sizes] == [256, 256, 2, 1, 1, 0]


def test_replica_applies_each_entry_and_chunk_once_and_in_order() -> None:
    """Duplicates and early arrivals are ignored."""
    entries = [
        LogEntry(Position(5, v), StoreRequest(Op.APPEND, "a", b"%d" % v), JobId(PEER, 1, 1), v) for v in range(1, 6)
    ]
    replica, source = (Replica(name, StoreContent.empty(5), durable=False) for name in ("theirs", "mine"))
    for first, last, there in ((0, 2, b"12"), (3, 5, b"12"), (0, 4, b"1234"), (1, 3, b"1234"), (4, 5, b"12345")):
        replica.apply_command(Append(5, Position(5, first), tuple(entries[first:last])))
        item = replica.store.items.get("a")
        assert item is not None and bytes(item.value) == there
    for number in range(3):
        source.apply(
            LogEntry(Position(5, number + 1), StoreRequest(Op.SET, f"k{number}", b""), JobId(PEER, 1, 1), number)
        )
    rows = tuple(rows_of(source.store))
    for number, keys in ((1, 1), (0, 1), (2, 1), (1, 1), (1, 1), (2, 3)):
        replica.apply_command(
            SnapshotChunk(5, number, number == 2, rows[number : number + 1] if number < 2 else rows[2:])
        )
        assert len(replica.store) == keys


def test_replica_gets_only_entries_that_the_primary_has_persisted() -> None:
    """A replica at the same position of different data counts as empty."""
    replica = Replica("mine", StoreContent.empty(5), durable=True)
    others = Backups(replica, 5, cluster="palm", server="shelf", last_number=0)
    others.connect_to([PEER], {PEER: SHELF}, BEGIN)
    others.queue_commands(BEGIN, download=(None, 0), has_data=True)
    replica.apply(LogEntry(Position(5, 1), StoreRequest(Op.SET, "a", b""), JobId(PEER, 1, 1), 1))
    same = State(5, "theirs", True, Position(5, 1), 5)
    assert [others.version_of(one) for one in (same, same._replace(epoch=4), same._replace(term=4), None)] == [
        1,
        -1,
        -1,
        -1,
    ]
    others.on_answer(PEER, 1, same._replace(epoch=4), BEGIN)
    for count in (1, 2):
        others.queue_commands(BEGIN, download=(None, 0), has_data=True)
        assert len(others.commands) == count
        for persist in replica.start_write():
            replica.on_written(persist.write_id, "")
    assert isinstance(others.commands[1].command, SnapshotChunk)


def test_refetching_a_replica_takes_a_new_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """All chunks reflect the time of the first one."""
    monkeypatch.setattr("palm.core.store.snapshot.CHUNK_ROWS", 2)
    source = Replica("mine", StoreContent.empty(5), durable=False)
    for version in range(1, 4):
        source.apply(
            LogEntry(Position(5, version), StoreRequest(Op.SET, f"k{version}", b""), JobId(PEER, 1, 1), version)
        )
        fetched, number, last = Replica("theirs", StoreContent(), durable=False), 0, False
        while not last and (version == 3 or not number):
            chunk = source.chunk(5, number)
            fetched.apply_command(chunk)
            number, last = number + 1, chunk.last
    assert last and number > 1 and fetched.store.position == Position(5, 3) and len(fetched.store) == 3
    fetched.apply(LogEntry(Position(5, 4), StoreRequest(Op.DELETE, "k1"), JobId(PEER, 1, 1), 4))
    assert len(list(fetched.store.entries_since(Position(5, 3)) or ())) == 1, (
        "replicas at the same position need no snapshot"
    )
