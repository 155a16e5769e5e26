"""The rate at which one worker runs a backlog of sleeping tasks, with PostgreSQL 2 to 40 ms away, beside PgQueuer.

PALM runs with its default and with `prefetch`. The database and PgQueuer are set up as in `postgres_tasks`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit
from uuid import uuid4

import palm
from bench.harness.figures import Figure, among, by_system, is_installed
from bench.harness.processes import Fleet, first_line, journal_folder
from bench.tasks.postgres_tasks import execute, start_postgres

ROUND_TRIPS_MS = 2, 20, 40
PREFETCH_S = 0.5
PREFETCHING = f"PALM with `prefetch={PREFETCH_S}`"
PREFETCHING_SHARE_OF_PGQUEUER = 0.95
WARM_UP_S = 0.5
MEASURED_S = 2.0
"""The interval of PALM's heartbeats and sweeps, so that each round includes their cost."""

BACKLOG_S = 5
"""How long the backlog would last if no slot ever waited."""


class Workload(NamedTuple):
    function_count: int
    slots: int
    """The tasks that each function runs at a time."""
    sleep_s: float
    share_of_pgqueuer: float

    @property
    def functions(self) -> list[str]:
        return [f"run{number}" for number in range(self.function_count)]

    @property
    def payloads(self) -> list[bytes]:
        """The backlog, in which the functions take turns."""
        tasks_per_slot = round(BACKLOG_S / self.sleep_s)
        return [b"%d" % number for number in range(tasks_per_slot * self.slots * self.function_count)]


WORKLOADS = {
    "one_slot": Workload(function_count=1, slots=1, sleep_s=0.1, share_of_pgqueuer=0.6),
    "eight_slots": Workload(function_count=1, slots=8, sleep_s=0.01, share_of_pgqueuer=0.4),
    "functions": Workload(function_count=20, slots=1, sleep_s=0.1, share_of_pgqueuer=0.5),
}


class Setup(NamedTuple):
    """`near` and `distant` are URLs of the same server. Only the workers use the second."""

    near: str
    distant: str
    etcd: str
    measured_s: float

    def rate_of(self, system: str, workload: Workload) -> float:
        database = f"round_{uuid4().hex}"
        near, distant = f"{self.near}/{database}", f"{self.distant}/{database}"
        execute(f"{self.near}/postgres", f"CREATE DATABASE {database}")
        if system in ("PALM", PREFETCHING):
            _fill_palm(near, self.etcd, workload)
            command = ["palm", "run", "bench.tasks.distant_workers:Work", "--etcd", self.etcd, "--journal", distant]
        else:
            asyncio.run(_fill_pgqueuer(near, workload))
            command = ["bench.harness.child", "bench.tasks.distant_workers:work_pgqueuer", json.dumps({"url": distant})]
        execute(near, "ANALYZE")
        prefetch_s = PREFETCH_S if system == PREFETCHING else None
        settings = json.dumps(
            [workload.functions, workload.slots, workload.sleep_s, WARM_UP_S, self.measured_s, prefetch_s]
        )
        with Fleet() as fleet:
            return float(first_line(fleet.start("-m", *command, BENCH_WORKLOAD=settings)))


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    systems = ["PALM", PREFETCHING, *["PgQueuer"] * is_installed("PgQueuer", "pgqueuer", "asyncpg", "uvloop")]
    with journal_folder() as folder, Fleet() as fleet:
        near, etcd = start_postgres(fleet, Path(folder)), fleet.registry()
        for round_trip_ms in ROUND_TRIPS_MS:
            port = fleet.announcing(
                "bench.harness.slow_link:serve", port=urlsplit(near).port, round_trip_s=round_trip_ms / 1e3
            )
            setup = Setup(near, f"{near.rpartition(':')[0]}:{port}", etcd, 0.2 if smoke else MEASURED_S)
            for name, workload in WORKLOADS.items():
                rates = by_system(rounds, {system: partial(setup.rate_of, system, workload) for system in systems})
                figure = f"distant_{name}_{round_trip_ms}ms"
                yield among(figure, "tasks/s", rates, "PgQueuer", "at least", workload.share_of_pgqueuer)
                rates["PALM"] = rates.pop(PREFETCHING)
                yield among(
                    f"{figure}_prefetch", "tasks/s", rates, "PgQueuer", "at least", PREFETCHING_SHARE_OF_PGQUEUER
                )


def _fill_palm(url: str, etcd: str, workload: Workload) -> None:
    with palm.Client(etcd, journal=url) as client:
        for index, function in enumerate(workload.functions):
            client.enqueue_many(f"work.{function}", workload.payloads[index :: workload.function_count])


async def _fill_pgqueuer(url: str, workload: Workload) -> None:
    import asyncpg
    from pgqueuer import AsyncpgDriver, Queries

    connection = await asyncpg.connect(url)
    queries = Queries(AsyncpgDriver(connection))
    await queries.install()
    count = len(workload.payloads)
    await queries.enqueue(workload.functions * (count // workload.function_count), workload.payloads, [0] * count)
    await connection.close()
