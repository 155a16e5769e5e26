"""A worker that can do 50 calls a second gets 100, each with a deadline of 1 s: the answers in time per second."""

from __future__ import annotations

import time
from contextlib import closing

from bench.harness.figures import Figure
from bench.scheduling.compare import compare, start_workers
from bench.scheduling.system import System, Workers


def measure(*, smoke: bool, rounds: int) -> Figure:
    return compare("overload", "answers in time per s", at_least=45, smoke=smoke, rounds=rounds)


def workload(system: System, workers: Workers, scale: float) -> float:
    start_workers(system, workers, "a")
    seconds = 9 * scale
    with closing(system.connect()) as client:
        client.call(0.0)
        begin = time.time() + 0.5
        answered = client.offer([begin + number / 100 for number in range(round(100 * seconds))], 0.02, 1.0)
    # The first third is left out, because the queue is still building up then.
    return sum(begin + seconds / 3 <= at < begin + seconds for at in answered) / (seconds * 2 / 3)
