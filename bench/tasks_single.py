"""No-op tasks with stored results, enqueued one at a time. Both PALM and Celery's Redis sync every write to disk."""

from __future__ import annotations

from bench.figures import Figure
from bench.tasks.compare import compare, single


def measure(*, smoke: bool, rounds: int) -> Figure:
    unit, target = "tasks/s", "faster than Celery"
    return compare(
        "tasks_single", single, unit, target, lambda palm, ratio: ratio > 1, syncs=True, smoke=smoke, rounds=rounds
    )
