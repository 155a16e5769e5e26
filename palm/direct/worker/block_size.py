"""Chooses how many rows a worker reads at once."""

from __future__ import annotations

from palm.runtime.user_code.function_stats import FunctionStats

BLOCK_NS = 200_000_000
"""How long the function should take for a block. Its rows wait in the instance's queue for up to this long."""

MAX_GROWTH = 8
"""The factor by which a block can be larger than the one before, because a few rows say little about the rest."""

MAX_RESULT_BYTES = 16 << 20
"""About the most that a block's results may take. They are converted together, which needs several times as much."""


class BlockSize:
    """Follows the time that a function spends on each row, and the size of its results. `min_rows` keep it busy.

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
        self._result_bytes_per_row = 0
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

    def record_results(self, rows: int, size_bytes: int) -> None:
        """Note the size of the latest block's results."""
        self._result_bytes_per_row = size_bytes // max(1, rows)

    def next_rows(self, max_rows: int) -> int:
        if self.max_rows is not None:
            max_rows = min(max_rows, self.max_rows)
        if self._result_bytes_per_row:
            rows_that_fit = MAX_RESULT_BYTES // self._result_bytes_per_row
            max_rows = min(max_rows, max(self._min_rows, rows_that_fit))
        ended = self._stats.count - self._seen_count
        if ended:
            run_time_ns = self._stats.run_time_ns - self._seen_run_time_ns
            self._seen_count += ended
            self._seen_run_time_ns += run_time_ns
            suitable_rows = self._min_rows * ended * BLOCK_NS // max(1, run_time_ns)
            self._rows = max(self._min_rows, min(suitable_rows, MAX_GROWTH * self._rows, max_rows))
        return min(self._rows, max_rows)
