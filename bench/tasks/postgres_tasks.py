"""Background tasks on PostgreSQL, compared with PgQueuer. Gives two figures from each round.

A producer first enqueues tasks with one commit each, and then adds a backlog in bulk. One worker process then runs all
the tasks, 200 at a time, and is timed from the start of the first to the start of the last. PALM also stores each
result, and PgQueuer does not. PgQueuer uses asyncpg and uvloop, and needs the extra `bench`.

The benchmark starts its own PostgreSQL server, with default settings, so every commit is synced to disk.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

import palm
from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import ROUND_S, Fleet, ask, free_port, journal_folder

CONCURRENCY = 200
POLL_S = 0.02


class Backlog:
    """Counts the tasks in a worker. When the last starts, it writes their rate to the file `BENCH_REPORT`."""

    def __init__(self) -> None:
        self._count = int(os.environ["BENCH_TASKS"])
        self._payloads: list[bytes] = []
        self._began = 0.0

    def add(self, payload: bytes) -> None:
        self._began = self._began or time.perf_counter()
        self._payloads.append(payload)
        if len(self._payloads) == self._count:
            rate = self._count / (time.perf_counter() - self._began)
            is_right = sorted(self._payloads) == sorted(_payloads(self._count))
            Path(os.environ["BENCH_REPORT"]).write_text(f"{rate if is_right else 'a task has run twice'}\n")


class Work(palm.RegisteredServer):
    def on_start(self) -> None:
        self._backlog = Backlog()

    @palm.function(concurrency=CONCURRENCY)
    async def count(self, payload: bytes) -> bytes:
        self._backlog.add(payload)
        return payload


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    singles, total = (20, 200) if smoke else (500, 10_000)
    systems = ["PALM", *["PgQueuer"] * is_installed("PgQueuer", "pgqueuer", "asyncpg", "uvloop")]
    enqueues: dict[str, list[float]] = {system: [] for system in systems}
    backlogs: dict[str, list[float]] = {system: [] for system in systems}
    with journal_folder() as folder, Fleet() as fleet:
        server, etcd = start_postgres(fleet, Path(folder)), fleet.registry()
        for number, system in enumerate(systems * rounds):
            url, report = f"{server}/round{number}", Path(folder, f"round{number}")
            execute(f"{server}/postgres", f"CREATE DATABASE round{number}")
            enqueues[system].append(ask(f"{__name__}:fill_{system.lower()}", url=url, singles=singles, total=total))
            execute(url, "ANALYZE")
            backlogs[system].append(_drain(system, url, etcd, total, report))
    yield among("postgres_enqueue", "tasks/s", enqueues, "PgQueuer", "at least")
    yield among("postgres_backlog", "tasks/s", backlogs, "PgQueuer", "at least")


def fill_palm(url: str, singles: int, total: int) -> float:
    """Enqueue `total` tasks, and return the rate of the first `singles`, which are enqueued one at a time."""
    first, *payloads = _payloads(total)
    with palm.Client(journal=url) as client:
        client.enqueue("work.count", first)
        begin = time.perf_counter()
        for payload in payloads[:singles]:
            client.enqueue("work.count", payload)
        rate = singles / (time.perf_counter() - begin)
        client.enqueue_many("work.count", payloads[singles:])
    return rate


def fill_pgqueuer(url: str, singles: int, total: int) -> float:
    import asyncpg
    import uvloop
    from pgqueuer import AsyncpgDriver, Queries

    async def fill() -> float:
        first, *payloads = _payloads(total)
        queries = Queries(AsyncpgDriver(await asyncpg.connect(url)))
        await queries.install()
        await queries.enqueue("count", first)
        begin = time.perf_counter()
        for payload in payloads[:singles]:
            await queries.enqueue("count", payload)
        rate, rest = singles / (time.perf_counter() - begin), payloads[singles:]
        await queries.enqueue(["count"] * len(rest), rest, [0] * len(rest))
        return rate

    return float(uvloop.run(fill()))


def work_pgqueuer(url: str) -> None:
    import asyncpg
    import uvloop
    from pgqueuer import AsyncpgDriver, Queries, QueueManager

    backlog = Backlog()

    async def count(job: Any) -> None:
        backlog.add(job.payload)

    async def work() -> None:
        manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(url))))
        manager.entrypoint("count")(count)
        await manager.run(batch_size=CONCURRENCY // 2, max_concurrent_tasks=CONCURRENCY)

    uvloop.run(work())


def _payloads(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def _drain(system: str, url: str, etcd: str, total: int, report: Path) -> float:
    """Start a worker, and return the rate at which it runs the backlog."""
    with Fleet() as fleet:
        start = partial(fleet.start, BENCH_TASKS=str(total), BENCH_REPORT=str(report))
        if system == "PALM":
            worker = start("-m", "palm", "run", f"{__name__}:Work", "--etcd", etcd, "--journal", url)
        else:
            worker = start("-m", "bench.harness.child", f"{__name__}:work_pgqueuer", f'{{"url": "{url}"}}')
        rate = float(await_report(worker, report))
    if system == "PALM":
        with palm.Client(journal=url) as client:
            unfinished = client.tasks("waiting") + client.tasks("running") + client.tasks("failed")
            assert not unfinished, "a task has no stored result"
    return rate


def await_report(worker: subprocess.Popen[str], report: Path) -> str:
    """Return the line that a worker writes to the file `report`."""
    give_up = time.monotonic() + ROUND_S
    while not (report.exists() and report.read_text().endswith("\n")):
        if worker.poll() is not None or time.monotonic() > give_up:
            raise RuntimeError(f"{worker.args!r} did not finish the backlog; run it by hand to see why")
        time.sleep(POLL_S)
    return report.read_text()


def start_postgres(fleet: Fleet, folder: Path, *settings: str) -> str:
    """Start a server with its data in `folder`, and return its URL without a database name."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    if (initdb := shutil.which("initdb", path=os.pathsep.join([*map(str, debian), *os.get_exec_path()]))) is None:
        raise RuntimeError("PostgreSQL is not installed (apt-get install postgresql)")
    as_owner = []
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        shutil.chown(folder, "postgres")
        as_owner = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
    data, port, programs = str(folder / "data"), str(free_port()), Path(initdb).parent
    options = ["--username=palm", "--auth=trust", "--encoding=UTF8", "--no-sync"]
    subprocess.run([*as_owner, initdb, *options, data], cwd=folder, check=True, capture_output=True)
    address = ["-h", "127.0.0.1", "-p", port, "-k", ""]
    server = fleet.program(*as_owner, str(programs / "postgres"), "-D", data, *address, *settings)
    while subprocess.run([programs / "pg_isready", "--quiet", "-h", "127.0.0.1", "-p", port]).returncode:
        if server.poll() is not None:
            raise RuntimeError(f"{server.args!r} ended before it was ready; run it by hand to see why")
        time.sleep(POLL_S)
    return f"postgresql://palm@127.0.0.1:{port}"


def execute(url: str, statement: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(statement.encode())
