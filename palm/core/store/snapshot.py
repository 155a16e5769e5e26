"""Point-in-time snapshots of a store, used to copy the store to another instance and to compute which changes to write
to disk.

Taking a snapshot is cheap, because it only marks the store's blocks of keys as copy-on-write. The data itself is read
later, one chunk at a time or on the thread that writes to disk, so that handling one event never takes time
proportional to the size of the store.
"""

from __future__ import annotations

from typing import Iterator

from palm.core.store.key_value import StoreContent
from palm.core.store_data.append_buffer import append_buffer_bytes
from palm.core.store_data.items import BLOCK_KEYS, Block
from palm.core.store_data.rows import CallerRow, ExpiryRow, HistoryRow, KeyRow, Position, PositionRow, ReplyRow, Row

CHUNK_ROWS = BLOCK_KEYS


class Snapshot:
    """A snapshot of a store, split into chunks for transfer to another instance.

    Keys are sent in sorted order. The log position is sent last, because the receiving replica must not report that it
    has reached that position until all of the snapshot's data has arrived.
    """

    def __init__(self, store: StoreContent) -> None:
        items, rest = store.snapshot()
        self._blocks = items.blocks[:-1]
        """The store's blocks of keys. Each block is sent as one chunk."""
        self._tail = [row for block in items.blocks[-1:] for row in _key_rows(block)] + rest

    def chunk(self, number: int) -> tuple[tuple[Row, ...], bool]:
        """Return the rows in the chunk with the given index, and whether that chunk is the last one."""
        if number < len(self._blocks):
            return tuple(_key_rows(self._blocks[number])), False
        first = (number - len(self._blocks)) * CHUNK_ROWS
        return tuple(self._tail[first : first + CHUNK_ROWS]), first + CHUNK_ROWS >= len(self._tail)


def _key_rows(block: Block) -> list[Row]:
    return [KeyRow(key, item) for key, item in block]


class SnapshotDifference:
    """An iterable of the row changes that turn the store `old` into the store `new`.

    The changes can be iterated over once, on any thread, and later writes to either store do not affect them.
    """

    def __init__(self, old: StoreContent, new: StoreContent) -> None:
        self._old, self._old_rest = old.snapshot()
        self._new, self._new_rest = new.snapshot()

    def __repr__(self) -> str:
        return f"SnapshotDifference({len(self._old)} keys, {len(self._new)} keys)"

    def __iter__(self) -> Iterator[Row]:
        old, new = self._old, self._new
        yield from (KeyRow(key, None, append_buffer_bytes(item.value)) for key, item in old if new.get(key) is None)
        for key, item in new:
            before = old.get(key)
            if before != item:
                if before is not None and append_buffer_bytes(before.value):
                    yield KeyRow(
                        key, None, append_buffer_bytes(before.value)
                    )  # the new value may not extend the old one
                yield KeyRow(key, item)
        rest = {_deletion_of(row): row for row in self._old_rest}
        changed = [row for row in self._new_rest if rest.pop(_deletion_of(row), None) != row]
        yield from rest
        yield from changed


def _deletion_of(row: Row) -> Row:
    """Return the row that deletes `row`, which is the same for all versions of it."""
    match row:
        case ReplyRow(job, sequence, _):
            return ReplyRow(job, sequence, None)
        case CallerRow(job, _, _):
            return CallerRow(job, None)
        case ExpiryRow():
            return row._replace(at_ms=0)
        case HistoryRow():
            return HistoryRow(())
    return PositionRow(0, Position())  # never deleted, because every replica has one
