"""No-op tasks with stored results, enqueued in bulk. PALM syncs to disk, and Celery's Redis does not."""

from __future__ import annotations

from bench.figures import Figure
from bench.tasks.compare import bulk, compare


def measure(*, smoke: bool, rounds: int) -> Figure:
    unit, target = "tasks/s", "at least 10 times Celery"
    return compare(
        "tasks_bulk", bulk, unit, target, lambda palm, ratio: ratio >= 10, syncs=False, smoke=smoke, rounds=rounds
    )
