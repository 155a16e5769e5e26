"""Decides when a job that goes row by row tries a block. Only a worker can time the function itself."""

from __future__ import annotations

SAMPLE_ROWS = 256
"""The number of single rows whose rate is measured together."""

MAX_ROW_S = 0.0005
"""Rows that end further apart show a slow function. Quick ones stay far below this even on an overloaded machine."""

MIN_PAUSE_ROWS, MAX_PAUSE_ROWS = 2048, 65_536
"""How many single rows end before the next trial. The number doubles each time that a worker finds them slow."""

MIN_QUICK_ANSWERS = 32
"""How many quick answers in a row undo the doubling. A function with rare slow rows has a few in every trial."""


class Trials:
    """Watches the single rows of one run, which begins at the monotonic time `now`."""

    def __init__(self, now: float) -> None:
        self._sample_began_at = now
        self._sample_rows = 0
        self._rows_to_wait = 0
        self._next_pause_rows = MIN_PAUSE_ROWS
        self._quick_answers = 0

    def is_due_after(self, rows: int, now: float) -> bool:
        """Count single rows that have ended, and return whether to try a block."""
        self._rows_to_wait -= rows
        self._sample_rows += rows
        if self._sample_rows < SAMPLE_ROWS:
            return False
        is_quick = now - self._sample_began_at < self._sample_rows * MAX_ROW_S
        self._sample_began_at, self._sample_rows = now, 0
        return is_quick and self._rows_to_wait <= 0

    def on_slow(self) -> None:
        self._quick_answers = 0
        self._rows_to_wait = self._next_pause_rows
        self._next_pause_rows = min(2 * self._next_pause_rows, MAX_PAUSE_ROWS)

    def on_quick(self) -> None:
        self._quick_answers += 1
        if self._quick_answers >= MIN_QUICK_ANSWERS:
            self._next_pause_rows = MIN_PAUSE_ROWS
