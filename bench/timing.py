"""Times sequential calls, on one thread or several."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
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


def in_threads(count: int, measure: Callable[[], list[int]]) -> list[int]:
    """Run `measure` on `count` threads at once, or on this thread if `count` is 1. Returns all their times."""
    if count == 1:
        return measure()
    with ThreadPoolExecutor(count) as pool:
        return [time for future in [pool.submit(measure) for _ in range(count)] for time in future.result()]
