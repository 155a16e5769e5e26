"""The store's ordered map from keys to values: a two-level, copy-on-write B-tree.

A store can have millions of keys, and handling one event must not take time proportional to that. So copying the map,
and removing or inserting all keys with a prefix, costs one step per block and not one per key. Empty blocks are
removed, but blocks are never merged.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import chain, dropwhile, islice
from typing import Iterator

import msgspec

from palm.core.store_data.append_buffer import Value, grown_bytes

BLOCK_KEYS = 2_048
BLOCK_BYTES = 1024 * 1024
"""Size at which a block is split. Only a block with a single key can be larger."""

_HIGHEST = "\U0010ffff" * 129
"""A suffix that sorts after any other, so `prefix + _HIGHEST` is an upper bound for all keys with that prefix."""


class StoreItem(msgspec.Struct, frozen=True, gc=False):
    """The value and version of a key. GC tracking is off, because there can be millions of these."""

    value: Value
    version: int


class Block:
    """A leaf of the tree, with one or more consecutive keys."""

    __slots__ = ("items", "first", "bytes", "grown", "is_shared")

    def __init__(self, items: dict[str, StoreItem], first: str) -> None:
        self.items = items
        """The items, unordered. The garbage collector skips a dict of untracked objects, but would scan a list."""
        self.first = first
        """A lower bound for the keys in this block."""
        self.bytes = sum(map(len, items)) + sum(len(item.value) for item in items.values())
        self.grown = sum(map(_grown, items.values()))
        """Total size of the values that are an `AppendBuffer`."""
        self.is_shared = False
        """Whether another copy of the map, possibly on another thread, uses this block. If so, it must not be
        modified.
        """

    def __iter__(self) -> Iterator[tuple[str, StoreItem]]:
        """Iterate in key order."""
        return ((key, self.items[key]) for key in sorted(self.items))

    def copy(self) -> Block:
        block = Block({}, self.first)
        block.items, block.bytes, block.grown = self.items.copy(), self.bytes, self.grown
        return block

    def cut(self, keys: list[str], at: int) -> list[Block]:
        """Split the block in two at index `at` of `keys`, its sorted keys."""
        return [Block({key: self.items[key] for key in part}, part[0]) for part in (keys[:at], keys[at:])]

    def parts(self) -> list[Block]:
        """Return the block split into blocks within the size limits, or just itself if it is small enough."""
        count = len(self.items)
        if count == 1 or (count <= BLOCK_KEYS and self.bytes <= BLOCK_BYTES):
            return [self]
        return [part for half in self.cut(sorted(self.items), count // 2) for part in half.parts()]


class StoreItems:
    """The keys and values of a store. `blocks` is sorted, and must be modified only by this class."""

    def __init__(self, blocks: list[Block] | None = None) -> None:
        self.blocks: list[Block] = []
        self.bytes = 0
        """Total size of all keys and values."""
        self._firsts: list[str] = []
        """The `first` key of each block, for bisection."""
        self._replace(0, 0, blocks or [])

    @property
    def grown(self) -> int:
        """Total size of the values that are an `AppendBuffer`."""
        return sum(block.grown for block in self.blocks)

    def __len__(self) -> int:
        return sum(len(block.items) for block in self.blocks)

    def __iter__(self) -> Iterator[tuple[str, StoreItem]]:
        return chain.from_iterable(self.blocks)

    def get(self, key: str) -> StoreItem | None:
        return self.blocks[self._place(key)].items.get(key) if self.blocks else None

    def keys(self, first: str) -> Iterator[str]:
        """Iterate in order over the keys that are greater than or equal to `first`."""
        blocks = islice(self.blocks, self._place(first), None)
        return dropwhile(first.__gt__, chain.from_iterable(sorted(block.items) for block in blocks))

    def put(self, key: str, item: StoreItem | None) -> StoreItem | None:
        """Set a key's item, or delete the key if `item` is None. Return the previous item."""
        if not self.blocks:
            if item is not None:
                self._replace(0, 0, [Block({key: item}, key)])
            return None
        place = self._place(key)
        block = self.blocks[place]
        before = block.items.get(key)
        size = 0 if item is None else len(key) + len(item.value)
        if before is None:
            if item is None:
                return None
            is_full = len(block.items) >= BLOCK_KEYS or block.bytes + size > BLOCK_BYTES
            if is_full and place == len(self.blocks) - 1 and key > max(block.items):
                self._replace(place + 1, place + 1, [Block({key: item}, key)])  # sequential inserts leave full blocks
                return None
        else:
            size -= len(key) + len(before.value)
        if block.is_shared:
            block = self.blocks[place] = block.copy()
        if item is None:
            del block.items[key]
        else:
            block.items[key] = item
        block.bytes += size
        block.grown += _grown(item) - _grown(before)
        self.bytes += size
        if not block.items:
            self._replace(place, place + 1, [])
        elif key < block.first:
            block.first = self._firsts[place] = key
        if len(block.items) > BLOCK_KEYS or block.bytes > BLOCK_BYTES:
            self._replace(place, place + 1, block.parts())
        return before

    def add(self, keys: list[str], items: list[StoreItem]) -> None:
        """Insert many keys. This is fast if they are sorted and all come after the existing keys."""
        if keys and keys == sorted(set(keys)) and (not self.blocks or max(self.blocks[-1].items) < keys[0]):
            block = Block(dict(zip(keys, items, strict=True)), keys[0])
            self._replace(len(self.blocks), len(self.blocks), block.parts())
            return
        for key, item in zip(keys, items, strict=True):
            self.put(key, item)

    def copy(self) -> StoreItems:
        return self._part(0, len(self.blocks))

    def under(self, prefix: str) -> StoreItems:
        """Return a copy that has only the keys starting with `prefix`."""
        start = self._cut(prefix)
        return self._part(start, self._cut(prefix + _HIGHEST))

    def remove(self, part: StoreItems) -> None:
        """Remove all keys between the first and the last key of `part`."""
        start = self._cut(part.blocks[0].first)
        self._replace(start, self._cut(max(part.blocks[-1].items) + "\0"), [])

    def insert(self, part: StoreItems) -> None:
        """Insert all keys of `part`. They must all fit between two adjacent existing keys."""
        at = self._cut(part.blocks[0].first)
        self._replace(at, at, part.blocks)

    def _place(self, key: str) -> int:
        """Return the index of the block that `key` belongs in."""
        return max(0, bisect_right(self._firsts, key) - 1)

    def _cut(self, key: str) -> int:
        """Split a block if necessary so that one starts at the first key >= `key`, and return that block's index."""
        if not self.blocks:
            return 0
        place = self._place(key)
        block = self.blocks[place]
        keys = sorted(block.items)
        at = bisect_left(keys, key)
        if at == 0:
            block.first = self._firsts[place] = keys[0]  # smaller keys may have been deleted
        elif at < len(keys):
            self._replace(place, place + 1, block.cut(keys, at))
        return place + (at > 0)

    def _part(self, start: int, end: int) -> StoreItems:
        blocks = self.blocks[start:end]
        for block in blocks:
            block.is_shared = True
        return StoreItems(blocks)

    def _replace(self, start: int, end: int, blocks: list[Block]) -> None:
        self.bytes += sum(block.bytes for block in blocks) - sum(block.bytes for block in self.blocks[start:end])
        self.blocks[start:end] = blocks
        self._firsts[start:end] = [block.first for block in blocks]


def _grown(item: StoreItem | None) -> int:
    return 0 if item is None else grown_bytes(item.value)
