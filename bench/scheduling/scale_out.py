"""One worker starts a batch of 100 ms tasks, and three more join: the time for the batch over the ideal time."""

from __future__ import annotations

import time
from contextlib import closing
from threading import Timer

from bench.harness.figures import Figure
from bench.scheduling.compare import compare, start_workers
from bench.scheduling.system import System, Workers

LATE_WORKERS = ("b", "c", "d")


def measure(*, smoke: bool, rounds: int) -> Figure:
    return compare("scale_out", "times the ideal time", at_most=1.1, smoke=smoke, rounds=rounds)


def workload(system: System, workers: Workers, scale: float) -> float:
    start_workers(system, workers, "a")
    count = round(250 * scale)
    with closing(system.connect()) as client:
        client.call(0.0)
        begin = time.time()
        for name in LATE_WORKERS:
            Timer(2 * scale, system.add_worker, [name]).start()
        client.batch(count, 0.1)
        took = time.time() - begin
    ready = sorted(workers.ready_at(name) - begin for name in LATE_WORKERS)
    # Ideally every worker is busy from the moment that it is ready. One that is ready too late does not help.
    return took / min((0.1 * count + sum(ready[:late])) / (late + 1) for late in range(len(LATE_WORKERS) + 1))
