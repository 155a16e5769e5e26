"""The peak memory of the direct job of `partition_jobs` with ten times the rows, and with ten times the partitions.

Each size has fresh processes, because Linux keeps only one peak for each.

It starts from a million rows, and reports the process that grows most.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.files.file_jobs import SMOKE_ROWS
from bench.files.folder_jobs import Measured, memory_growth
from bench.files.partition_jobs import PARTITIONS, set_up
from bench.harness.figures import Figure

ROWS = 1_000_000
MAX_GROWTH = 1.5


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    rows, partitions = (SMOKE_ROWS, 5) if smoke else (ROWS, PARTITIONS)
    usual = _run(rows, partitions)
    yield memory_growth("partition_memory_rows", usual, _run(10 * rows, partitions), MAX_GROWTH)
    yield memory_growth("partition_memory_partitions", usual, _run(rows, 10 * partitions), MAX_GROWTH)


def _run(rows: int, partitions: int) -> Measured:
    with set_up(rows, partitions) as setup:
        return setup.start_palm(direct=True)()
