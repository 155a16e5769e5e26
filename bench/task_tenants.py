"""The time until one tenant's task is done on PostgreSQL, while another tenant has a backlog of 100,000 tasks.

Both have a key with `limit=3`, each task takes 20 ms, and the worker has eight slots. The baseline has no backlog.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from statistics import median

import palm
from bench.durable import journal_folder
from bench.figures import Figure, among
from bench.postgres_tasks import start_postgres
from bench.processes import Fleet

LIMIT = 3


class Work(palm.RegisteredServer):
    @palm.function(concurrency=8)
    async def export(self, payload: bytes) -> None:
        await asyncio.sleep(0.02)


def measure(*, smoke: bool, rounds: int) -> Figure:
    backlog, samples = (500, 3) if smoke else (100_000, 20)
    with journal_folder() as folder, Fleet() as fleet:
        url = f"{start_postgres(fleet, Path(folder))}/postgres"
        fleet.start("-m", "palm", "run", f"{__name__}:Work", "--etcd", fleet.registry(), "--journal", url)
        with palm.Client(journal=url) as client:
            _time_ms(client)  # until the worker has started
            alone = [median(_time_ms(client) for _ in range(samples)) for _ in range(rounds)]
            client.enqueue_many("work.export", [b""] * backlog, key="large", limit=LIMIT)
            beside = [median(_time_ms(client) for _ in range(samples)) for _ in range(rounds)]
    return among("task_tenants", "ms, median", {"PALM": beside, "no backlog": alone}, "no backlog", "at most", 2)


def _time_ms(client: palm.Client) -> float:
    began = time.perf_counter()
    client.enqueue("work.export", key="small", limit=LIMIT).result()
    return (time.perf_counter() - began) * 1e3
