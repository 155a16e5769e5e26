"""The store's ordered map from keys to values: a two-level, copy-on-write B-tree.

A store can have millions of keys, and handling one event must not take time proportional to the number of keys. To make
bulk operations fast, the keys are grouped into blocks, which are the leaves of the B-tree. Copying the map, or removing
or inserting all keys with a prefix, takes one operation per block instead of one per key. Empty blocks are removed, but
blocks are never merged.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import chain, dropwhile, islice
from typing import Iterator

import msgspec

from palm.core.store_data.append_buffer import Value, append_buffer_bytes

BLOCK_KEYS = 2_048
BLOCK_BYTES = 1024 * 1024
"""The size in bytes above which a block of keys is split in two. A block may exceed this limit only if the block holds
a single key and therefore cannot be split.
"""

_HIGHEST = "\U0010ffff" * 129
"""A key suffix that sorts after every other possible suffix, so `prefix + _HIGHEST` is an upper bound for all keys with
that prefix.
"""


class StoreItem(msgspec.Struct, frozen=True, gc=False):
    """The value and version of one key. The garbage collector does not track these objects, because a store can have
    millions of them.
    """

    value: Value
    version: int


class Block:
    """A leaf of the store's B-tree, holding one or more consecutive keys."""

    __slots__ = ("items", "first", "bytes", "appended_bytes", "is_shared")

    def __init__(self, items: dict[str, StoreItem], first: str) -> None:
        self.items = items
        """The block's keys and values, in no particular order. The items are kept in a dict to reduce garbage
        collection work. Python's garbage collector scans every list, but skips a dict that contains only untracked
        objects, such as bytes.
        """
        self.first = first
        """A lower bound for the keys in this block."""
        self.bytes = sum(map(len, items)) + sum(len(item.value) for item in items.values())
        self.appended_bytes = sum(map(_appended_bytes, items.values()))
        """The total size of the block's values that are `AppendBuffer` objects."""
        self.is_shared = False
        """Whether another copy of the map, possibly on another thread, uses this block. A shared block must be copied
        before it is modified.
        """

    def __iter__(self) -> Iterator[tuple[str, StoreItem]]:
        """Iterate in key order."""
        return ((key, self.items[key]) for key in sorted(self.items))

    def copy(self) -> Block:
        block = Block({}, self.first)
        block.items, block.bytes, block.appended_bytes = self.items.copy(), self.bytes, self.appended_bytes
        return block

    def split_at(self, keys: list[str], split: int) -> list[Block]:
        """Split the block in two. `keys` is the sorted list of the block's keys, and `keys[split]` becomes the first
        key of the second block.
        """
        return [Block({key: self.items[key] for key in subset}, subset[0]) for subset in (keys[:split], keys[split:])]

    def split_to_fit(self) -> list[Block]:
        """Split this block into blocks that are within the size limits. A block that is already small enough is
        returned as a list of one.
        """
        count = len(self.items)
        if count == 1 or (count <= BLOCK_KEYS and self.bytes <= BLOCK_BYTES):
            return [self]
        return [subset for half in self.split_at(sorted(self.items), count // 2) for subset in half.split_to_fit()]


class StoreItems:
    """The keys and values of a store, as a sorted list of blocks. Code outside this class must not modify the `blocks`
    list.
    """

    def __init__(self, blocks: list[Block] | None = None) -> None:
        self.blocks: list[Block] = []
        self.bytes = 0
        """Total size of all keys and values."""
        self._first_keys: list[str] = []
        """The lower bound of each block's keys, used to find a key's block by binary search."""
        self._replace(0, 0, blocks or [])

    @property
    def appended_bytes(self) -> int:
        """The total size of the values that are `AppendBuffer` objects."""
        return sum(block.appended_bytes for block in self.blocks)

    def __len__(self) -> int:
        return sum(len(block.items) for block in self.blocks)

    def __iter__(self) -> Iterator[tuple[str, StoreItem]]:
        return chain.from_iterable(self.blocks)

    def get(self, key: str) -> StoreItem | None:
        return self.blocks[self._block_index(key)].items.get(key) if self.blocks else None

    def keys(self, first: str) -> Iterator[str]:
        """Iterate in order over the keys that are greater than or equal to `first`."""
        blocks = islice(self.blocks, self._block_index(first), None)
        return dropwhile(first.__gt__, chain.from_iterable(sorted(block.items) for block in blocks))

    def put(self, key: str, item: StoreItem | None) -> StoreItem | None:
        """Set a key's item, or delete the key if `item` is None. Return the previous item."""
        if not self.blocks:
            if item is not None:
                self._replace(0, 0, [Block({key: item}, key)])
            return None
        index = self._block_index(key)
        block = self.blocks[index]
        before = block.items.get(key)
        size = 0 if item is None else len(key) + len(item.value)
        if before is None:
            if item is None:
                return None
            is_full = len(block.items) >= BLOCK_KEYS or block.bytes + size > BLOCK_BYTES
            if is_full and index == len(self.blocks) - 1 and key > max(block.items):
                self._replace(index + 1, index + 1, [Block({key: item}, key)])  # sequential inserts leave full blocks
                return None
        else:
            size -= len(key) + len(before.value)
        if block.is_shared:
            block = self.blocks[index] = block.copy()
        if item is None:
            del block.items[key]
        else:
            block.items[key] = item
        block.bytes += size
        block.appended_bytes += _appended_bytes(item) - _appended_bytes(before)
        self.bytes += size
        if not block.items:
            self._replace(index, index + 1, [])
        elif key < block.first:
            block.first = self._first_keys[index] = key
        if len(block.items) > BLOCK_KEYS or block.bytes > BLOCK_BYTES:
            self._replace(index, index + 1, block.split_to_fit())
        return before

    def add(self, keys: list[str], items: list[StoreItem]) -> None:
        """Insert many keys at once. Insertion is fastest if the new keys are sorted and all come after the existing
        keys.
        """
        if keys and keys == sorted(set(keys)) and (not self.blocks or max(self.blocks[-1].items) < keys[0]):
            block = Block(dict(zip(keys, items, strict=True)), keys[0])
            self._replace(len(self.blocks), len(self.blocks), block.split_to_fit())
            return
        for key, item in zip(keys, items, strict=True):
            self.put(key, item)

    def copy(self) -> StoreItems:
        return self._share_blocks(0, len(self.blocks))

    def with_prefix(self, prefix: str) -> StoreItems:
        """Return a copy that has only the keys starting with `prefix`."""
        start = self._split_at(prefix)
        return self._share_blocks(start, self._split_at(prefix + _HIGHEST))

    def remove(self, subset: StoreItems) -> None:
        """Remove from this map every key that lies between the first and the last key of `subset`, inclusive. `subset`
        is another `StoreItems` map.
        """
        start = self._split_at(subset.blocks[0].first)
        self._replace(start, self._split_at(max(subset.blocks[-1].items) + "\0"), [])

    def insert(self, subset: StoreItems) -> None:
        """Insert all keys of `subset`, another `StoreItems` map, into this map. No existing key may lie between the
        first and the last of the inserted keys.
        """
        split = self._split_at(subset.blocks[0].first)
        self._replace(split, split, subset.blocks)

    def _block_index(self, key: str) -> int:
        """Return the index of the block that `key` belongs in."""
        return max(0, bisect_right(self._first_keys, key) - 1)

    def _split_at(self, key: str) -> int:
        """Find the smallest stored key that is greater than or equal to `key`, and return the index of the block that
        starts with it. If that stored key is in the middle of a block, the block is split there first.
        """
        if not self.blocks:
            return 0
        index = self._block_index(key)
        block = self.blocks[index]
        keys = sorted(block.items)
        split = bisect_left(keys, key)
        if split == 0:
            block.first = self._first_keys[index] = keys[0]  # smaller keys may have been deleted
        elif split < len(keys):
            self._replace(index, index + 1, block.split_at(keys, split))
        return index + (split > 0)

    def _share_blocks(self, start: int, end: int) -> StoreItems:
        blocks = self.blocks[start:end]
        for block in blocks:
            block.is_shared = True
        return StoreItems(blocks)

    def _replace(self, start: int, end: int, blocks: list[Block]) -> None:
        self.bytes += sum(block.bytes for block in blocks) - sum(block.bytes for block in self.blocks[start:end])
        self.blocks[start:end] = blocks
        self._first_keys[start:end] = [block.first for block in blocks]


def _appended_bytes(item: StoreItem | None) -> int:
    return 0 if item is None else append_buffer_bytes(item.value)
