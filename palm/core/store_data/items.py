"""The keys of a store in order, with their values: a copy-on-write B-tree of two levels.

Copying it, and removing or inserting all keys with a prefix, costs a step for each block and not for each key. There
may be millions of keys, and no step of a node may grow with them. Empty blocks are removed; blocks are never joined.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import chain, dropwhile, islice
from typing import Iterator

import msgspec

from palm.core.store_data.append_buffer import Value, grown_bytes

BLOCK_KEYS = 2_048
BLOCK_BYTES = 1024 * 1024
"""A block larger than this has a single key."""

_HIGHEST = "\U0010ffff" * 129
"""Sorts after the rest of any key: no key with a prefix comes after the prefix and this."""


class StoreItem(msgspec.Struct, frozen=True, gc=False):
    """The value of a key. Made so that the garbage collector need not look at millions of them."""

    value: Value
    version: int


class Block:
    """Some consecutive keys; at least one."""

    __slots__ = ("items", "first", "bytes", "grown", "is_shared")

    def __init__(self, items: dict[str, StoreItem], first: str) -> None:
        self.items = items
        """In any order. The garbage collector skips such a dictionary, but would look at each item of a list."""
        self.first = first
        """No key of the block comes before it."""
        self.bytes = sum(map(len, items)) + sum(len(item.value) for item in items.values())
        self.grown = sum(map(_grown, items.values()))
        """The bytes of its values that have grown."""
        self.is_shared = False
        """Another copy uses the block, too, perhaps on another thread, so it must not be changed."""

    def __iter__(self) -> Iterator[tuple[str, StoreItem]]:
        """In order."""
        return ((key, self.items[key]) for key in sorted(self.items))

    def copy(self) -> Block:
        block = Block({}, self.first)
        block.items, block.bytes, block.grown = self.items.copy(), self.bytes, self.grown
        return block

    def cut(self, keys: list[str], at: int) -> list[Block]:
        """Cut the block in two. `keys` are its keys in order."""
        return [Block({key: self.items[key] for key in part}, part[0]) for part in (keys[:at], keys[at:])]

    def parts(self) -> list[Block]:
        """The block, or if it is too large its parts."""
        count = len(self.items)
        if count == 1 or (count <= BLOCK_KEYS and self.bytes <= BLOCK_BYTES):
            return [self]
        return [part for half in self.cut(sorted(self.items), count // 2) for part in half.parts()]


class StoreItems:
    """The keys of a store. `blocks` are in order; only this class changes them."""

    def __init__(self, blocks: list[Block] | None = None) -> None:
        self.blocks: list[Block] = []
        self.bytes = 0
        """The bytes of all keys and values."""
        self._firsts: list[str] = []
        """`first` of each block."""
        self._replace(0, 0, blocks or [])

    @property
    def grown(self) -> int:
        """The bytes of values that have grown."""
        return sum(block.grown for block in self.blocks)

    def __len__(self) -> int:
        return sum(len(block.items) for block in self.blocks)

    def __iter__(self) -> Iterator[tuple[str, StoreItem]]:
        return chain.from_iterable(self.blocks)

    def get(self, key: str) -> StoreItem | None:
        return self.blocks[self._place(key)].items.get(key) if self.blocks else None

    def keys(self, first: str) -> Iterator[str]:
        """The keys from `first` on."""
        blocks = islice(self.blocks, self._place(first), None)
        return dropwhile(first.__gt__, chain.from_iterable(sorted(block.items) for block in blocks))

    def put(self, key: str, item: StoreItem | None) -> StoreItem | None:
        """Set the item of the key, or delete it with None. Returns the previous item."""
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
                self._replace(place + 1, place + 1, [Block({key: item}, key)])  # keys in order fill their blocks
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
        """Add all these keys. Quick if they are in order and come after all present keys."""
        if keys and keys == sorted(set(keys)) and (not self.blocks or max(self.blocks[-1].items) < keys[0]):
            block = Block(dict(zip(keys, items, strict=True)), keys[0])
            self._replace(len(self.blocks), len(self.blocks), block.parts())
            return
        for key, item in zip(keys, items, strict=True):
            self.put(key, item)

    def copy(self) -> StoreItems:
        return self._part(0, len(self.blocks))

    def under(self, prefix: str) -> StoreItems:
        """A copy with the keys that begin with `prefix`."""
        start = self._cut(prefix)
        return self._part(start, self._cut(prefix + _HIGHEST))

    def remove(self, part: StoreItems) -> None:
        """Remove all keys between the first and the last key of `part`."""
        start = self._cut(part.blocks[0].first)
        self._replace(start, self._cut(max(part.blocks[-1].items) + "\0"), [])

    def insert(self, part: StoreItems) -> None:
        """Insert all keys of `part`, which must fit between two neighbouring keys."""
        at = self._cut(part.blocks[0].first)
        self._replace(at, at, part.blocks)

    def _place(self, key: str) -> int:
        """The index of the block for that key."""
        return max(0, bisect_right(self._firsts, key) - 1)

    def _cut(self, key: str) -> int:
        """Make a block begin with the first key that is not before `key`. Returns its index."""
        if not self.blocks:
            return 0
        place = self._place(key)
        block = self.blocks[place]
        keys = sorted(block.items)
        at = bisect_left(keys, key)
        if at == 0:
            block.first = self._firsts[place] = keys[0]  # those before it may have gone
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
