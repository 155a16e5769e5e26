"""What an append costs, counted in bytes: on the disk, on the link to other copies, and in memory."""

from __future__ import annotations

import pytest

from palm.core.message import JobId
from palm.core.store.change_log import MAX_HISTORY_BYTES, ROW_BYTES
from palm.core.store.key_value import StoreCopy
from palm.core.store.replica import Append
from palm.core.store.snapshot import SnapshotDifference
from palm.core.store_data.append_buffer import BLOCK_BYTES, AppendBuffer
from palm.core.store_data.items import StoreItem
from palm.core.store_data.protocol import Op, Request
from palm.core.store_data.rows import KeyRow, LogEntry, Position
from palm.wire.store import disk_changes, write_word
from tests.core.cast import peer_of

JOB = JobId(peer_of("client"), 5, 1)


def append(store: StoreCopy, value: bytes, key: str = "book") -> tuple[LogEntry, int]:
    """The entry, and how many bytes its disk is given."""
    version = store.version + 1
    entry = LogEntry(Position(9, version), Request(Op.APPEND, key, value), JOB, version, version)
    _, rows, _ = store.apply(entry)
    return entry, sum(len(key) + len(value or b"") for key, value in disk_changes(rows))


@pytest.mark.parametrize("size", [1_000_000, 16_000_000])
def test_an_append_costs_what_is_appended_whatever_is_there(size: int) -> None:
    """A block at most on the disk, and on the link the new bytes alone."""
    store = StoreCopy.empty(9)
    append(store, bytes(size))
    append(store, b"x")
    for _ in range(300):
        entry, written = append(store, b"x" * 100)
        assert written < BLOCK_BYTES + 1_000
        assert len(write_word(Append(9, store.position, (entry,)))) < 400
    item = store.get("book")
    assert item is not None and bytes(item.value) == bytes(size) + b"x" * 30_001


def test_values_share_the_bytes_that_they_begin_with() -> None:
    """Ten thousand states of a value are one buffer; one that was taken back leaves no trace in the next."""
    first = AppendBuffer(bytearray(b"a" * 1_000))
    states = [first]
    for _ in range(10_000):
        states.append(states[-1].plus(b"b"))
    assert len({id(state._buffer) for state in states}) == 1
    assert bytes(first) == b"a" * 1_000 and bytes(states[5]) == b"a" * 1_000 + b"b" * 5
    assert bytes(states[5].plus(b"c")) == b"a" * 1_000 + b"b" * 5 + b"c" and bytes(states[6])[-1:] == b"b"


def test_a_copy_in_place_of_another_writes_only_the_values_that_differ() -> None:
    """Each of the three has grown to the same size."""
    one, same, other = stores = [StoreCopy.empty(9) for _ in range(3)]
    for store, end in zip(stores, (b"a", b"a", b"b"), strict=True):
        append(store, bytes(BLOCK_BYTES))
        append(store, end)
        assert isinstance(store.items.get("book").value, AppendBuffer)  # type: ignore[union-attr]  # it was just written
    assert list(SnapshotDifference(one, same)) == []
    written = [row.item for row in SnapshotDifference(one, other) if isinstance(row, KeyRow)]
    assert written[-1] is other.get("book")


def test_what_is_kept_for_watches_is_bounded_when_long_values_go() -> None:
    """A value that grew weighs on the past once another stands in its place."""
    store = StoreCopy.empty(9)
    for key in map(str, range(30)):
        append(store, bytes(BLOCK_BYTES), key)
        append(store, bytes(4_000_000), key)
        version = store.version + 1
        store.apply(LogEntry(Position(9, version), Request(Op.SET, key, b""), JOB, version, version))
    persisted = {id(change.value): len(change.value) for past in store._history._entries for change in past.changes}
    assert 0 < sum(persisted.values()) <= MAX_HISTORY_BYTES


@pytest.mark.parametrize("last", [Op.SET, Op.DELETE, Op.DROP])
def test_a_long_value_weighs_on_the_past_once_it_has_gone(last: Op) -> None:
    """Until then it is the store's."""
    store, weights = StoreCopy.empty(9), list[int]()
    for op, value in ((Op.SET, b""), (Op.APPEND, bytes(BLOCK_BYTES + 1)), (Op.APPEND, bytes(5)), (last, b"")):
        version, before = store.version + 1, store._history._bytes
        store.apply(LogEntry(Position(9, version), Request(op, "book", value), JOB, version, version))
        weights.append(store._history._bytes - before - ROW_BYTES)
    assert weights == [0, BLOCK_BYTES + 1, 5, BLOCK_BYTES + 6]


def test_a_short_value_is_written_whole() -> None:
    """Up to the size of a block."""
    store = StoreCopy.empty(9)
    for size, form in ((BLOCK_BYTES - 1, bytes), (1, bytes), (1, AppendBuffer)):
        append(store, bytes(size))
        item = store.get("book")
        assert item is not None and type(item.value) is form


def test_a_grown_value_in_place_of_another_leaves_no_block_of_it() -> None:
    """Whatever stood there, in whichever form."""
    short, long = AppendBuffer(bytearray(b"s" * (BLOCK_BYTES + 1))), AppendBuffer(bytearray(b"l" * (3 * BLOCK_BYTES)))
    disk = dict(disk_changes([KeyRow("k", StoreItem(long, 1))]))
    disk |= disk_changes([KeyRow("k", None, len(long)), KeyRow("k", StoreItem(short, 2))])
    there = {key: value for key, value in disk.items() if value is not None}
    assert there == dict(disk_changes([KeyRow("k", StoreItem(short, 2))]))


def test_a_copy_in_place_of_another_leaves_no_block_of_its_values() -> None:
    """Neither of keys that are gone, nor of shorter values under the same key."""
    old, new = StoreCopy.empty(9), StoreCopy.empty(9)
    for store, key, size in ((old, "gone", 3), (old, "kept", 3), (new, "kept", 1)):
        for value in (b"x", bytes(size * BLOCK_BYTES)):
            append(store, value, key)
    disk = dict(disk_changes(old.rows())) | dict(disk_changes(SnapshotDifference(old, new)))
    assert {key: value for key, value in disk.items() if value is not None} == dict(disk_changes(new.rows()))
