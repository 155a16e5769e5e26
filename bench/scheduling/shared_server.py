"""Two workers run a batch of 20 ms tasks, while another client makes 20 ms calls: the median time of a call."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from statistics import median

from bench.harness.figures import Figure
from bench.scheduling.compare import compare, start_workers
from bench.scheduling.system import System, Workers


def measure(*, smoke: bool, rounds: int) -> Figure:
    return compare("shared_server", "s", at_most=0.06, smoke=smoke, rounds=rounds)


def workload(system: System, workers: Workers, scale: float) -> float:
    start_workers(system, workers, "a", "b")
    with closing(system.connect()) as batch, closing(system.connect()) as caller, ThreadPoolExecutor() as pool:
        caller.call(0.0)
        running = pool.submit(batch.batch, round(800 * scale), 0.02)
        time.sleep(2 * scale)
        waits, end = [], time.monotonic() + 4 * scale
        while (begin := time.monotonic()) < end:
            caller.call(0.02)
            waits.append(time.monotonic() - begin)
        running.result()
    return median(waits)
