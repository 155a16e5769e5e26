"""The time from `enqueue` until the function starts on an idle cluster, compared with Celery. Both sync to disk."""

from __future__ import annotations

from bench.figures import Figure
from bench.tasks.compare import compare, start


def measure(*, smoke: bool, rounds: int) -> Figure:
    unit, target = "ms, 95th percentile", "at most 50 ms"
    return compare(
        "task_start", start, unit, target, lambda palm, ratio: palm <= 50, syncs=True, smoke=smoke, rounds=rounds
    )
