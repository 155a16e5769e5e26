"""The direct jobs of `file_jobs` with ten times the rows. The time may grow in proportion, but the memory must not.

Each size has fresh processes, because Linux keeps only one peak for each. The large input takes 1 GB in /var/tmp.

The memory is the peak of the client, the leader or the largest worker. A ratio of 1 means that it does not grow.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from bench.files.file_data import Orders
from bench.files.file_jobs import SMOKE_ROWS, WORKLOADS, Run, bounded, set_up
from bench.harness.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    rows = SMOKE_ROWS if smoke else Orders().rows
    for workload in WORKLOADS:
        few, many = _runs(workload, rows, rounds), _runs(workload, 10 * rows, rounds)
        name = f"direct_scale_{workload}"
        times = [large.seconds / small.seconds for small, large in zip(few, many, strict=True)]
        yield bounded(name, "times as long", {"PALM": times}, "at most", 11)
        before, after = few[-1].peaks_kib, many[-1].peaks_kib
        growth = max(after[process] / before[process] for process in before)
        figure = bounded(f"{name}_memory", "times the memory", {"PALM": [growth]}, "at most", 1.2)
        peaks = {f"{process}_mib": [before[process] // 1024, after[process] // 1024] for process in before}
        yield replace(figure, more=peaks)


def _runs(workload: str, rows: int, rounds: int) -> list[Run]:
    with set_up(workload, Orders(rows)) as setup:
        run = setup.start_palm(is_direct=True)
        return [run() for _ in range(rounds)]
