"""Snapshots are sent in small chunks, whatever the store holds, and reproduce the replica exactly."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from functools import partial

import pytest

from palm.core.store.key_value import MAX_STORE_BYTES, StoreContent
from palm.core.store.replica import BLOCKS_FREED_PER_EVENT, Replica, SnapshotChunk
from palm.core.store.snapshot import CHUNK_ROWS, Snapshot, SnapshotDifference
from palm.core.store_data.items import BLOCK_BYTES, StoreItem
from palm.core.store_data.protocol import Op, StoreRequest
from palm.core.store_data.rows import CallerRow, KeyRow, LogEntry, Position, PositionRow, ReplyRow, Row
from tests.core.store_world import rows_of
from tests.core.test_store import CALLERS, written


def large(keys: int, value: bytes = b"") -> StoreContent:
    rows: list[Row] = [KeyRow(f"k/{key:07d}", StoreItem(value, key + 1)) for key in reversed(range(keys))]
    return StoreContent.from_rows([*rows, PositionRow(7, Position(7, keys))])


@pytest.mark.parametrize(
    "make",
    [partial(written, 40), partial(large, 50_000), partial(large, 20, bytes(300_000)), partial(large, 0)],
    ids=["writers", "keys", "values", "empty"],
)
def test_chunked_snapshot_reproduces_the_replica(make: Callable[[], StoreContent]) -> None:
    """It includes keys, callers, answers and position. Each chunk fits one turn of the event loop."""
    store = make()
    source, target = (
        Replica("source-of-a-test-0", store, durable=False),
        Replica("target-of-a-test-0", StoreContent(), durable=False),
    )
    is_complete, number = False, 0
    while not is_complete:
        image = source.chunk(7, number)
        assert len(image.rows) <= CHUNK_ROWS
        assert (
            sum(len(row.item.value) for row in image.rows[:-1] if isinstance(row, KeyRow) and row.item) <= BLOCK_BYTES
        )
        is_complete, number = target.add_chunk(image), number + 1
    whole = target.store
    assert list(SnapshotDifference(store, whole)) == []
    assert (whole.position, whole.bytes, whole.page("", "")) == (store.position, store.bytes, store.page("", ""))


def test_snapshot_reflects_one_moment() -> None:
    """Writes made while it is being sent are not included."""
    store = written(5)
    snapshot, before = Snapshot(store), set(rows_of(store))
    store.put(KeyRow("later", StoreItem(b"", 9)))
    rows, last = snapshot.chunk(0)
    assert last and set(rows) == before


def test_difference_turns_one_replica_into_another() -> None:
    """Applying its rows leaves nothing of the old replica, even while both keep changing."""
    old, new = written(9), large(3)
    for caller in CALLERS:
        old.put(CallerRow(caller, 3))
    rows = SnapshotDifference(old, new)
    old_now = StoreContent.from_rows(list(rows_of(old)))
    new.put(KeyRow("later", StoreItem(b"", 9)))
    for row in rows:
        assert isinstance(row, KeyRow | ReplyRow | CallerRow | PositionRow)
        old_now.put(row)
    assert set(rows_of(old_now)) == set(rows_of(large(3)))


def test_no_step_takes_time_proportional_to_the_keys() -> None:
    """This covers dropping all keys, undoing that, and starting a snapshot."""
    keys = 20_000
    store = large(keys)
    drop = LogEntry(Position(7, keys + 1), StoreRequest(Op.DROP, "k/"), CALLERS[0], 0)
    dropped: list[Row] = []
    steps = (lambda: dropped.extend(store.apply(drop)[2]), lambda: store.undo(dropped), lambda: Snapshot(store))
    tracemalloc.start()
    try:
        for step in steps:
            tracemalloc.reset_peak()
            before, _ = tracemalloc.get_traced_memory()
            step()
            assert tracemalloc.get_traced_memory()[1] - before < 8 * keys
    finally:
        tracemalloc.stop()


class Key(str):
    """A key that reports when it is freed."""

    freed = 0

    def __del__(self) -> None:
        Key.freed += 1


def test_removed_keys_are_freed_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each event frees a few blocks, until none is left."""
    monkeypatch.setattr("palm.core.store_data.items.BLOCK_KEYS", 2)
    for end in ("dropped", "replaced", "dropped on a disk", "fetched again"):
        Key.freed = 0
        store = StoreContent.from_rows(
            [PositionRow(7, Position(7, 0)), *(KeyRow(Key(f"{n:03}"), StoreItem(b"", 1)) for n in range(300))]
        )
        replica = Replica(
            "copy-of-a-test-0", StoreContent() if end == "fetched again" else store, durable="disk" in end
        )
        if end == "fetched again":
            for rows in (tuple(KeyRow(key, item) for key, item in store.items), ()):
                replica.add_chunk(SnapshotChunk(7, 0, False, rows))
            del rows
        del store
        if "dropped" in end:
            replica.apply(LogEntry(Position(7, 1), StoreRequest(Op.DROP, ""), CALLERS[0], 0))
            if replica.durable:
                replica.on_written(replica.start_write()[0].write_id, "")
        elif end == "replaced":
            replica.replace(StoreContent())
        steps = [Key.freed]
        while steps[-1] < 300:
            replica.start_write()
            steps.append(Key.freed)
            assert steps[-1] - steps[-2] in range(1, 2 * BLOCKS_FREED_PER_EVENT + 1)
        assert steps[0] == 0


def test_key_can_be_overwritten_at_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The old value's size is released. One more byte, or a new key, is refused."""
    store = large(2, bytes(100))
    monkeypatch.setattr("palm.core.store.key_value.MAX_STORE_BYTES", store.bytes)
    [key, _], _ = store.page("", "")
    assert store.bytes < MAX_STORE_BYTES
    assert store.rejection_reason(StoreRequest(Op.SET, key, bytes(100))) == ""
    assert "exceed" in store.rejection_reason(StoreRequest(Op.SET, key, bytes(101)))
    assert "exceed" in store.rejection_reason(StoreRequest(Op.APPEND, key, b"x"))
    assert "exceed" in store.rejection_reason(StoreRequest(Op.SET, "n", b""))
    assert "exceed" in store.rejection_reason(StoreRequest(Op.SET, key, b"", generate_key=True)), (
        "the generated key starts with that prefix"
    )
