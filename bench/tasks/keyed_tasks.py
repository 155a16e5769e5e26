"""The CPU time of tasks with keys on PostgreSQL, compared with PgQueuer and Procrastinate.

One worker process runs a backlog in which the tasks of each key must run one at a time, and in order. `one_key` has
tasks that do nothing. `many_keys` has 100 keys, whose tasks sleep for up to a second, so that they end one by one.
Procrastinate calls a key a `lock`. PgQueuer has no keys, so it gets an entrypoint with `concurrency_limit=1` for each.

A figure is the CPU time of the worker and of all of PostgreSQL's processes, for each task of the backlog's middle part.
The peers need the extra `bench`, and store no results.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

import psycopg

import palm
from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import Fleet, ask, cpu_s, journal_folder
from bench.tasks.postgres_tasks import await_report, execute, start_postgres

CONCURRENCY = 200

Step = tuple[int, int, float]
"""A task's payload: its key, its position among that key's tasks, and how many seconds it sleeps."""


class Workload(NamedTuple):
    keys: int
    tasks_per_key: int
    max_sleep_s: float

    def steps(self) -> list[list[Step]]:
        """Return the tasks of each key, which are the same for all systems."""
        sleep_s = partial(Random(1).uniform, 0, self.max_sleep_s)
        return [[(key, position, sleep_s()) for position in range(self.tasks_per_key)] for key in range(self.keys)]


WORKLOADS = {"one_key": Workload(1, 400, 0), "many_keys": Workload(100, 14, 1)}
SMOKE_WORKLOADS = {"one_key": Workload(1, 20, 0), "many_keys": Workload(5, 4, 0.05)}


class Meter:
    """Runs the tasks in a worker, and writes the CPU time for each to the file `BENCH_REPORT`."""

    def __init__(self) -> None:
        count = int(os.environ["BENCH_TASKS"])
        # Before that, statements are still being prepared, and after it the keys run out of tasks.
        self._first, self._last = count // 5, count * 4 // 5
        self._started = 0
        self._ended_by_key = defaultdict[int, int](int)
        self._is_in_order = True
        self._database_pids: list[int] = []
        self._cpu_before_s = 0.0, 0.0

    async def run(self, step: Step) -> None:
        key, position, sleep_s = step
        self._is_in_order &= position == self._ended_by_key[key]
        self._started += 1
        if self._started == self._first:
            self._database_pids = _database_pids()
            self._cpu_before_s = self._cpu_s()
        elif self._started == self._last:
            spent = zip(self._cpu_before_s, self._cpu_s(), strict=True)
            cpu_ms = [1000 * (after - before) / (self._last - self._first) for before, after in spent]
            Path(os.environ["BENCH_REPORT"]).write_text(json.dumps([*cpu_ms, self._is_in_order]) + "\n")
        if sleep_s:
            await asyncio.sleep(sleep_s)
        self._ended_by_key[key] += 1

    def _cpu_s(self) -> tuple[float, float]:
        return time.process_time(), cpu_s(self._database_pids)


def _database_pids() -> list[int]:
    """List PostgreSQL's sessions and background processes, except those that come and go."""
    with psycopg.connect(os.environ["BENCH_URL"]) as connection:
        rows = connection.execute(
            "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND backend_type <> 'autovacuum worker' "
            "AND COALESCE(datname, current_database()) = current_database()"
        )
        return [pid for (pid,) in rows]


class Work(palm.RegisteredServer):
    def on_start(self) -> None:
        self._meter = Meter()

    @palm.function(concurrency=CONCURRENCY)
    async def step(self, step: Step) -> None:
        await self._meter.run(step)


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    systems = ["PALM"]
    systems += ["PgQueuer"] * is_installed("PgQueuer", "pgqueuer", "asyncpg", "uvloop")
    systems += ["Procrastinate"] * is_installed("Procrastinate", "procrastinate")
    with journal_folder() as folder, Fleet() as fleet:
        server, etcd = start_postgres(fleet, Path(folder)), fleet.registry()
        for name, workload in (SMOKE_WORKLOADS if smoke else WORKLOADS).items():
            totals_ms: dict[str, list[float]] = {system: [] for system in systems}
            database_ms: dict[str, list[float]] = {system: [] for system in systems}
            for number, system in enumerate(systems * rounds):
                database = f"{name}{number}"
                execute(f"{server}/postgres", f"CREATE DATABASE {database}")
                of_worker, of_database = _cpu_ms(system, workload, f"{server}/{database}", etcd, Path(folder, database))
                totals_ms[system].append(of_worker + of_database)
                database_ms[system].append(of_database)
            best_peer = min(systems[1:], key=lambda system: median(totals_ms[system]), default="PgQueuer")
            figure = among(f"tasks_{name}", "ms of CPU", totals_ms, best_peer, "at most", 0.5)
            figure.more["database_ms"] = {system: round(median(spent), 3) for system, spent in database_ms.items()}
            yield figure


def _cpu_ms(system: str, workload: Workload, url: str, etcd: str, report: Path) -> tuple[float, float]:
    """Run a workload, and return the CPU time of the worker and of PostgreSQL for each task."""
    ask(f"{__name__}:fill_{system.lower()}", url=url, steps_by_key=workload.steps())
    execute(url, "ANALYZE")
    with Fleet() as fleet:
        count = workload.keys * workload.tasks_per_key
        start = partial(fleet.start, BENCH_TASKS=str(count), BENCH_REPORT=str(report), BENCH_URL=url)
        if system == "PALM":
            worker = start("-m", "palm", "run", f"{__name__}:Work", "--etcd", etcd, "--journal", url)
        else:
            arguments = json.dumps({"url": url, "keys": workload.keys})
            worker = start("-m", "bench.harness.child", f"{__name__}:work_{system.lower()}", arguments)
        of_worker, of_database, is_in_order = json.loads(await_report(worker, report))
    assert is_in_order, f"{system} has run the tasks of a key together, or out of order"
    return of_worker, of_database


def fill_palm(url: str, steps_by_key: list[list[Step]]) -> None:
    with palm.Client(journal=url) as client:
        for key, steps in enumerate(steps_by_key):
            client.enqueue_many("work.step", steps, key=key)


def fill_pgqueuer(url: str, steps_by_key: list[list[Step]]) -> None:
    import asyncpg
    from pgqueuer import AsyncpgDriver, Queries

    async def fill() -> None:
        queries = Queries(AsyncpgDriver(await asyncpg.connect(url)))
        await queries.install()
        for key, steps in enumerate(steps_by_key):
            payloads = [json.dumps(step).encode() for step in steps]
            await queries.enqueue([f"key{key}"] * len(steps), payloads, [0] * len(steps))

    asyncio.run(fill())


def work_pgqueuer(url: str, keys: int) -> None:
    import asyncpg
    import uvloop
    from pgqueuer import AsyncpgDriver, Queries, QueueManager

    meter = Meter()

    async def step(job: Any) -> None:
        await meter.run(json.loads(job.payload))

    async def work() -> None:
        manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(url))))
        for key in range(keys):
            manager.entrypoint(f"key{key}", concurrency_limit=1)(step)
        await manager.run(batch_size=CONCURRENCY // 2, max_concurrent_tasks=CONCURRENCY)

    uvloop.run(work())


def fill_procrastinate(url: str, steps_by_key: list[list[Step]]) -> None:
    import procrastinate

    with procrastinate.App(connector=procrastinate.SyncPsycopgConnector(conninfo=url)).open() as app:
        app.schema_manager.apply_schema()
        for key, steps in enumerate(steps_by_key):
            app.configure_task("step", lock=str(key)).batch_defer(*({"step": step} for step in steps))


def work_procrastinate(url: str, keys: int) -> None:
    import procrastinate

    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=url))
    meter = Meter()

    async def step(step: Step) -> None:
        await meter.run(step)

    app.task(name="step")(step)
    # With more slots than keys, it would look for the next task only every five seconds.
    app.run_worker(concurrency=keys)
