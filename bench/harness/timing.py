"""Times sequential calls."""

from __future__ import annotations

from time import perf_counter_ns
from typing import Callable


def timed_calls(call: Callable[[], object], calls: int, warm_up: int) -> list[int]:
    """Return how long each call took (ns), without the first `warm_up` calls."""
    times = []
    for _ in range(warm_up + calls):
        begin = perf_counter_ns()
        call()
        times.append(perf_counter_ns() - begin)
    return times[warm_up:]
