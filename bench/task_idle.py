"""The CPU use of an idle server with a dispatcher, compared with that of an idle Celery worker and its Redis."""

from __future__ import annotations

from bench.figures import Figure
from bench.tasks.compare import compare, idle


def measure(*, smoke: bool, rounds: int) -> Figure:
    unit, target = "% of a core", "at most 1% of a core"
    return compare(
        "task_idle", idle, unit, target, lambda palm, ratio: palm <= 1, syncs=False, smoke=smoke, rounds=rounds
    )
