"""The workers of `distant_tasks`. The variable BENCH_WORKLOAD has their workload, and each prints its rate."""

from __future__ import annotations

import asyncio
import json
import os
from bisect import bisect_left
from time import perf_counter
from typing import Any

import palm

FUNCTIONS, SLOTS, SLEEP_S, WARM_UP_S, MEASURED_S, PREFETCH_S = json.loads(os.environ["BENCH_WORKLOAD"])


class Meter:
    """Prints the rate of the tasks once. It measures from one start to another, because tasks start in bursts."""

    def __init__(self) -> None:
        self._started_at: list[float] = []
        self._payloads: set[bytes] = set()
        self._has_printed = False

    async def run_task(self, payload: bytes) -> None:
        self._started_at.append(perf_counter())
        self._payloads.add(payload)
        if not self._has_printed:
            self._print_if_due()
        await asyncio.sleep(SLEEP_S)

    def _print_if_due(self) -> None:
        times = self._started_at
        first = bisect_left(times, times[0] + WARM_UP_S)
        if first == len(times) or times[-1] - times[first] < MEASURED_S:
            return
        rate = (len(times) - 1 - first) / (times[-1] - times[first])
        print(rate if len(self._payloads) == len(times) else "a task has run twice", flush=True)
        self._has_printed = True


_meter = Meter()


def _new_function() -> Any:
    @palm.function(concurrency=SLOTS, prefetch=PREFETCH_S)
    async def run(self: Any, payload: bytes) -> bytes:
        await _meter.run_task(payload)
        return payload

    return run


Work = type("Work", (palm.RegisteredServer,), {name: _new_function() for name in FUNCTIONS})


def work_pgqueuer(url: str) -> None:
    """PgQueuer is fastest if it takes tasks long before it can start them, so semaphores provide the slots."""
    import asyncpg
    import uvloop
    from pgqueuer import AsyncpgDriver, Queries, QueueManager

    slots = {name: asyncio.Semaphore(SLOTS) for name in FUNCTIONS}
    batch_size = 10 * SLOTS * len(FUNCTIONS)

    async def run(job: Any) -> None:
        async with slots[job.entrypoint]:
            await _meter.run_task(job.payload)

    async def work() -> None:
        manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(url))))
        for name in FUNCTIONS:
            manager.entrypoint(name)(run)
        await manager.run(batch_size=batch_size, max_concurrent_tasks=3 * batch_size)

    uvloop.run(work())
