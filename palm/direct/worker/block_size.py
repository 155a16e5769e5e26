"""Chooses how many rows a worker reads at once."""

from __future__ import annotations

from palm.runtime.user_code.function_stats import FunctionStats

BLOCK_NS = 200_000_000
"""How long the function should take for a block. Its rows wait in the instance's queue for up to this long."""

MAX_GROWTH = 8
"""The factor by which a block can be larger than the one before, because a few rows say little about the rest."""


class BlockSize:
    """Follows the time that a function spends on each row. `min_rows` keep the function busy.

    The time from one block to the next would include the wait behind other messages. On a busy instance, the blocks
    would then shrink to one row for each turn.

    Attributes:
        max_rows: A limit in addition to the reader's, or None.
    """

    def __init__(self, min_rows: int, stats: FunctionStats) -> None:
        self.max_rows: int | None = None
        self._min_rows = min_rows
        self._stats = stats
        self._rows = min_rows
        self._seen_count = stats.count
        self._seen_run_time_ns = stats.run_time_ns

    def max_files_ahead(self) -> int | None:
        """Return a limit for the read-ahead, or None if the reader's own speed is that of the function.

        A concurrent function takes its first rows without delay, however slow it is.
        """
        if self._min_rows == 1:
            return None
        rows_per_block = self._min_rows * self._stats.count * BLOCK_NS // max(1, self._stats.run_time_ns)
        return max(self._min_rows // 2, rows_per_block)

    def next_rows(self, max_rows: int) -> int:
        if self.max_rows is not None:
            max_rows = min(max_rows, self.max_rows)
        ended = self._stats.count - self._seen_count
        if ended:
            run_time_ns = self._stats.run_time_ns - self._seen_run_time_ns
            self._seen_count += ended
            self._seen_run_time_ns += run_time_ns
            suitable_rows = self._min_rows * ended * BLOCK_NS // max(1, run_time_ns)
            self._rows = max(self._min_rows, min(suitable_rows, MAX_GROWTH * self._rows, max_rows))
        return min(self._rows, max_rows)
