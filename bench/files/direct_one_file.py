"""The direct jobs of `file_jobs` from one large file, which the workers must share, compared with eight files."""

from __future__ import annotations

from collections.abc import Iterator

from bench.files.file_data import Orders
from bench.files.file_jobs import SMOKE_ROWS, WORKLOADS, set_up
from bench.harness.figures import Figure, among, by_system


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    for workload in WORKLOADS:
        yield _compare(workload, Orders(SMOKE_ROWS) if smoke else Orders(), rounds)


def _compare(workload: str, orders: Orders, rounds: int) -> Figure:
    with set_up(workload, orders._replace(files=1)) as one, set_up(workload, orders) as eight:
        from_one, from_eight = one.start_palm(is_direct=True), eight.start_palm(is_direct=True)
        seconds = by_system(rounds, {"PALM": lambda: from_one().seconds, "eight files": lambda: from_eight().seconds})
    return among(f"direct_one_file_{workload}", "s", seconds, "eight files", "at most", 1.3)
