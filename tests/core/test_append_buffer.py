"""The cost of an append in bytes: on disk, on the link to replicas, and in memory."""

from __future__ import annotations

import pytest

from palm.core.message import JobId
from palm.core.store.change_log import MAX_HISTORY_BYTES, ROW_BYTES
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Append
from palm.core.store.snapshot import SnapshotDifference
from palm.core.store_data.append_buffer import BLOCK_BYTES, AppendBuffer
from palm.core.store_data.items import StoreItem
from palm.core.store_data.protocol import Op, StoreRequest
from palm.core.store_data.rows import KeyRow, LogEntry, Position
from palm.wire.store import disk_changes, write_command
from tests.core.nodes import peer_of
from tests.core.store_world import rows_of

JOB = JobId(peer_of("client"), 5, 1)


def append(store: StoreContent, value: bytes, key: str = "book") -> tuple[LogEntry, int]:
    """Append, and return the log entry and the number of bytes written to disk."""
    version = store.version + 1
    entry = LogEntry(Position(9, version), StoreRequest(Op.APPEND, key, value), JOB, version, version)
    _, rows, _ = store.apply(entry)
    return entry, sum(len(key) + len(value or b"") for key, value in disk_changes(rows))


@pytest.mark.parametrize("size", [1_000_000, 16_000_000])
def test_append_cost_does_not_depend_on_the_size_of_the_value(size: int) -> None:
    """It writes at most one block to disk, and sends only the new bytes."""
    store = StoreContent.empty(9)
    append(store, bytes(size))
    append(store, b"x")
    for _ in range(300):
        entry, written = append(store, b"x" * 100)
        assert written < BLOCK_BYTES + 1_000
        assert len(write_command(Append(9, store.position, (entry,)))) < 400
    item = store.items.get("book")
    assert item is not None and bytes(item.value) == bytes(size) + b"x" * 30_001


def test_versions_of_a_value_share_their_common_prefix() -> None:
    """Ten thousand versions use one buffer, and a rolled-back version does not affect the next."""
    first = AppendBuffer(bytearray(b"a" * 1_000))
    states = [first]
    for _ in range(10_000):
        states.append(states[-1].appended(b"b"))
    assert len({id(state._buffer) for state in states}) == 1
    assert bytes(first) == b"a" * 1_000 and bytes(states[5]) == b"a" * 1_000 + b"b" * 5
    assert bytes(states[5].appended(b"c")) == b"a" * 1_000 + b"b" * 5 + b"c" and bytes(states[6])[-1:] == b"b"


def test_replacing_a_replica_writes_only_the_values_that_differ() -> None:
    """All three values have grown to the same size."""
    one, same, other = stores = [StoreContent.empty(9) for _ in range(3)]
    for store, end in zip(stores, (b"a", b"a", b"b"), strict=True):
        append(store, bytes(BLOCK_BYTES))
        append(store, end)
        assert isinstance(store.items.get("book").value, AppendBuffer)  # type: ignore[union-attr]  # it was just written
    assert list(SnapshotDifference(one, same)) == []
    written = [row.item for row in SnapshotDifference(one, other) if isinstance(row, KeyRow)]
    assert written[-1] is other.items.get("book")


def test_watch_history_stays_bounded_when_long_values_are_replaced() -> None:
    """An appended value counts against the history once it is overwritten."""
    store = StoreContent.empty(9)
    for key in map(str, range(30)):
        append(store, bytes(BLOCK_BYTES), key)
        append(store, bytes(4_000_000), key)
        version = store.version + 1
        store.apply(LogEntry(Position(9, version), StoreRequest(Op.SET, key, b""), JOB, version, version))
    persisted = {id(change.value): len(change.value) for past in store.change_log._entries for change in past.changes}
    assert 0 < sum(persisted.values()) <= MAX_HISTORY_BYTES


@pytest.mark.parametrize("last", [Op.SET, Op.DELETE, Op.DROP])
def test_long_value_counts_against_the_history_once_it_is_deleted(last: Op) -> None:
    """Until then it counts against the store."""
    store, weights = StoreContent.empty(9), list[int]()
    for op, value in ((Op.SET, b""), (Op.APPEND, bytes(BLOCK_BYTES + 1)), (Op.APPEND, bytes(5)), (last, b"")):
        version, before = store.version + 1, store.change_log._bytes
        store.apply(LogEntry(Position(9, version), StoreRequest(op, "book", value), JOB, version, version))
        weights.append(store.change_log._bytes - before - ROW_BYTES)
    assert weights == [0, BLOCK_BYTES + 1, 5, BLOCK_BYTES + 6]


def test_short_value_is_written_whole() -> None:
    """Short means up to one block."""
    store = StoreContent.empty(9)
    for size, form in ((BLOCK_BYTES - 1, bytes), (1, bytes), (1, AppendBuffer)):
        append(store, bytes(size))
        item = store.items.get("book")
        assert item is not None and type(item.value) is form


def test_overwriting_with_a_grown_value_leaves_no_old_blocks() -> None:
    """This holds however the old value was stored."""
    short, long = AppendBuffer(bytearray(b"s" * (BLOCK_BYTES + 1))), AppendBuffer(bytearray(b"l" * (3 * BLOCK_BYTES)))
    disk = dict(disk_changes([KeyRow("k", StoreItem(long, 1))]))
    disk |= disk_changes([KeyRow("k", None, len(long)), KeyRow("k", StoreItem(short, 2))])
    there = {key: value for key, value in disk.items() if value is not None}
    assert there == dict(disk_changes([KeyRow("k", StoreItem(short, 2))]))


def test_replacing_a_replica_leaves_no_old_blocks() -> None:
    """This covers deleted keys and keys whose value became shorter."""
    old, new = StoreContent.empty(9), StoreContent.empty(9)
    for store, key, size in ((old, "gone", 3), (old, "kept", 3), (new, "kept", 1)):
        for value in (b"x", bytes(size * BLOCK_BYTES)):
            append(store, value, key)
    disk = dict(disk_changes(rows_of(old))) | dict(disk_changes(SnapshotDifference(old, new)))
    assert {key: value for key, value in disk.items() if value is not None} == dict(disk_changes(rows_of(new)))
