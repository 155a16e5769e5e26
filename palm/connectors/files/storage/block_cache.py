"""A bounded cache for pieces of remote files."""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Hashable, Iterable

BLOCK_BYTES = 1 << 16
"""The usual size of a block. It is that of the sample that shows a file's encoding."""

MIN_BLOCK_COST_BYTES = 1 << 10
"""A tiny block counts as this much, because its key takes memory too."""


class BlockCache:
    """The blocks that were used last, up to `max_bytes`. It is thread-safe."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._held_bytes = 0
        self._blocks: OrderedDict[Hashable, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._blocks)

    def get(self, key: Hashable) -> bytes | None:
        with self._lock:
            block = self._blocks.get(key)
            if block is not None:
                self._blocks.move_to_end(key)
            return block

    def put(self, key: Hashable, block: bytes) -> None:
        with self._lock:
            self._remove(key)
            self._blocks[key] = block
            self._held_bytes += max(len(block), MIN_BLOCK_COST_BYTES)
            self._shrink_to(self._max_bytes)

    def make_room(self, size_bytes: int) -> None:
        """Evict blocks before a large download, whose bytes take memory before they are put here."""
        with self._lock:
            self._shrink_to(self._max_bytes - size_bytes)

    def discard(self, keys: Iterable[Hashable]) -> None:
        with self._lock:
            for key in keys:
                self._remove(key)

    def clear(self) -> None:
        self.make_room(self._max_bytes)

    def _shrink_to(self, size_bytes: int) -> None:
        while self._blocks and self._held_bytes > size_bytes:
            self._remove(next(iter(self._blocks)))

    def _remove(self, key: Hashable) -> None:
        if key in self._blocks:
            self._held_bytes -= max(len(self._blocks.pop(key)), MIN_BLOCK_COST_BYTES)
