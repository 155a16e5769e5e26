"""Chooses how many rows a worker reads at once."""

from __future__ import annotations

from typing import Callable

BLOCK_NS = 200_000_000
"""How long the function should take for a block. Its rows wait in the instance's queue for up to this long."""

MAX_GROWTH = 8
"""The factor by which a block can be larger than the one before, because a few rows say little about the rest."""


class BlockSize:
    """Follows the function's speed, which shows in the time from one read to the next.

    `min_rows` keep the function busy, and `now` returns the time in nanoseconds.
    """

    def __init__(self, min_rows: int, now: Callable[[], int]) -> None:
        self._min_rows = min_rows
        self._now = now
        self._rows = min_rows
        self._read_rows = 0
        self._read_at = 0

    def next_rows(self, max_rows: int) -> int:
        if self._read_rows:
            elapsed_ns = max(1, self._now() - self._read_at)
            suitable_rows = self._read_rows * BLOCK_NS // elapsed_ns
            self._rows = max(self._min_rows, min(suitable_rows, MAX_GROWTH * self._rows, max_rows))
            self._read_rows = 0
        return min(self._rows, max_rows)

    def record(self, rows: int) -> None:
        """Note that a block has been read."""
        self._read_rows = rows
        self._read_at = self._now()
