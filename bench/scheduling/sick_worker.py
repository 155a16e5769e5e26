"""One of three workers fails every task at once, and tasks have two retries: the percentage that fails."""

from __future__ import annotations

import time
from contextlib import closing

from bench.harness.figures import Figure
from bench.scheduling.compare import compare, start_workers
from bench.scheduling.system import System, Workers


def measure(*, smoke: bool, rounds: int) -> Figure:
    return compare("sick_worker", "% of tasks fail", at_most=0, smoke=smoke, rounds=rounds)


def workload(system: System, workers: Workers, scale: float) -> float:
    start_workers(system, workers, "a", "b", "sick")
    time.sleep(1)  # a worker is ready shortly before its cluster knows of it
    count = round(300 * scale)
    with closing(system.connect()) as client:
        return 100 * client.batch(count, 0.02, retries=True) / count
