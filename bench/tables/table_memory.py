"""The peak memory of the direct jobs of `table_jobs` when each input file has ten times the rows.

It compares half the usual rows with five times as many, which take 3 GB in /var/tmp. Each size has fresh processes,
because Linux keeps only one peak for each.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.files.folder_jobs import Measured, memory_growth
from bench.harness.figures import Figure
from bench.tables.table_data import ROWS, Parcels
from bench.tables.table_jobs import set_up, usual_input

MAX_GROWTH = 1.2


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    for workload in ROWS:
        rows = usual_input(workload, smoke=smoke).rows // 2
        yield memory_growth(f"table_memory_{workload}", _run(workload, rows), _run(workload, 10 * rows), MAX_GROWTH)


def _run(workload: str, rows: int) -> Measured:
    with set_up(Parcels(workload, rows, files=4)) as setup:
        return setup.start_palm(direct=True)()
