"""A direct job with a function that sleeps 5 ms, on eight workers, which must all stay busy to the end.

The input is one file, so the workers have to share it. The ideal time counts exactly 5 ms for each row.
"""

from __future__ import annotations

from bench.files.file_data import Orders
from bench.files.file_jobs import SMOKE_ROWS, bounded, set_up
from bench.files.file_palm import SLEEP_S
from bench.harness.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Figure:
    rows, workers = (SMOKE_ROWS // 10, 2) if smoke else (100_000, 8)
    ideal_s = rows * SLEEP_S / workers
    with set_up("slow", Orders(rows, files=1)) as setup:
        run = setup.start_palm(is_direct=True, workers=workers)
        shares = [run().seconds / ideal_s for _ in range(rounds)]
    return bounded("direct_slow", "times the ideal time", {"PALM": shares}, "at most", 1.25)
