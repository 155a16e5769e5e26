"""Runs the benchmarks of named jobs from two million CSV rows to a folder, on two workers, and checks every result.

The workload `convert` calls a function for each row and writes Parquet, and `totals` adds up the rows by customer.
`slow` is `convert` with a function that sleeps. Spark needs the extra `bench`, and Java.

The jobs without `direct` run in every third round. A job's ceiling is the servers' CPU time divided by the client's,
which estimates how many workers one client can keep busy.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from bench.files.file_data import Orders
from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import REPOSITORY, Fleet, ask, cpu_s, journal_folder, peak_rss_kib, python_path
from bench.harness.release import released_tree
from bench.harness.table import RELEASE

WORKLOADS = "convert", "totals"
MIN_CEILING, MAX_JOURNAL_MB = 25, 5

SMOKE_ROWS = 2_000

WARM_UP_SHARE = 0.05
"""The share of the rows with which PALM warms up. A tiny input would reach only one worker."""

SPARK_WARM_UP_JOBS = 2
"""Spark keeps getting faster for a while, as its JVM compiles. These jobs read the whole input."""

SLOW_EVERY = 3
"""A job whose client reads every row takes most of a minute, so it runs only in every third round."""


class Run(NamedTuple):
    """The measurements of one job on PALM."""

    seconds: float
    ceiling: float
    """The CPU time of the servers divided by that of the client: how many workers one client can keep busy."""
    journal_mb: float
    peaks_kib: dict[str, int]
    """The peak memory of each process since it started."""


class Setup:
    """One workload and its input. Each method starts a system, warms it up, and returns a function that runs a job."""

    def __init__(self, fleet: Fleet, folder: Path, workload: str, orders: Orders) -> None:
        self._fleet = fleet
        self._folder = folder
        self._workload = workload
        self._orders = orders
        self._out = folder / "out"
        self._job = {"workload": workload, "source": f"{folder}/in", "out": str(self._out)}
        orders.write(folder / "in")
        orders._replace(rows=int(orders.rows * WARM_UP_SHARE)).write(folder / "warm_up")

    def start_palm(self, package: Path = REPOSITORY, *, is_direct: bool, workers: int = 2) -> Callable[[], Run]:
        fleet, workload, etcd = self._fleet, self._workload, self._fleet.registry()
        command = ["run", f"bench.files.file_palm:{workload.title()}", "--workers", str(workers), "--etcd", etcd]
        options = {}
        if is_direct:
            command += ["--allow-files", str(self._folder)]
            options["direct"] = True
        supervisor = fleet.start("-P", "-m", "palm", *command, PYTHONPATH=python_path(package))
        roles = ask(
            "bench.harness.client:instances", etcd=etcd, server=workload, count=workers + (workload == "totals")
        )
        pids = [supervisor.pid, *(child.pid for child in psutil.Process(supervisor.pid).children(recursive=True))]
        job = self._job | {"etcd": etcd, "warm_up": f"{self._folder}/warm_up"}
        next_job = fleet.rounds("bench.files.file_palm:jobs", package, options=options, **job)
        next_job()

        def run() -> Run:
            self._clear_output()
            begin_s = cpu_s(pids)
            measured = next_job()
            ceiling = (cpu_s(pids) - begin_s) / measured["client_cpu_s"]
            self._orders.check(workload, self._out)
            peaks = {"client": measured["client_kib"]}
            for pid, role in roles.items():  # the largest of each role, because workers do not get equal shares
                # The exact role depends on how far the election had got when the instances were listed.
                group = "leader" if role in ("leader", "alone") else "worker"
                peaks[group] = max(peaks.get(group, 0), peak_rss_kib(int(pid)))
            return Run(measured["seconds"], ceiling, measured["journal_mb"], peaks)

        return run

    def start_spark(self, warm_up_jobs: int) -> Callable[[], float]:
        next_job = self._fleet.rounds("bench.files.file_spark:seconds", REPOSITORY, **self._job)

        def run() -> float:
            self._clear_output()
            seconds = float(next_job())
            self._orders.check(self._workload, self._out)
            return seconds

        for _ in range(warm_up_jobs):
            run()
        return run

    def _clear_output(self) -> None:
        shutil.rmtree(self._out, ignore_errors=True)
        self._out.mkdir()


@contextmanager
def set_up(workload: str, orders: Orders) -> Iterator[Setup]:
    with journal_folder() as folder, Fleet() as fleet:
        yield Setup(fleet, Path(folder), workload, orders)


def compare(workload: str, *, smoke: bool, rounds: int) -> Iterator[Figure]:
    """Measure PALM with and without `direct`, the previous release and Spark, in alternating rounds."""
    with released_tree("palm") as release, set_up(workload, Orders(SMOKE_ROWS) if smoke else Orders()) as setup:
        slow = {"ordinary": setup.start_palm(is_direct=False), "released": setup.start_palm(release, is_direct=False)}
        quick: dict[str, Callable[[], Any]] = {"direct": setup.start_palm(is_direct=True)}
        if is_installed("Spark", "pyspark") and shutil.which("java"):
            quick["Spark"] = setup.start_spark(0 if smoke else SPARK_WARM_UP_JOBS)
        runs: dict[str, list[Any]] = {system: [] for system in quick | slow}
        for number in range(rounds):
            for system, run in (quick if number % SLOW_EVERY else quick | slow).items():
                runs[system].append(run())
    spark = {"Spark": runs["Spark"]} if "Spark" in runs else {}
    direct, ordinary, released = runs["direct"], runs["ordinary"], runs["released"]
    name = f"file_{workload}"
    seconds = {"PALM": _each("seconds", ordinary), RELEASE: _each("seconds", released), **spark}
    yield among(name, "s", seconds, RELEASE, "at most", 1.1)  # no slower, within the noise of a run
    yield among(f"{name}_direct", "s", {"PALM": _each("seconds", direct), **spark}, "Spark", "at most")
    ceilings = {"PALM": _each("ceiling", direct), "without `direct`": _each("ceiling", ordinary)}
    yield bounded(f"{name}_ceiling", "workers", ceilings, "at least", MIN_CEILING)
    journals = {"PALM": _each("journal_mb", direct), "without `direct`": _each("journal_mb", ordinary)}
    yield bounded(f"{name}_journal", "MB", journals, "at most", MAX_JOURNAL_MB)


def bounded(name: str, unit: str, results: dict[str, list[float]], bound: str, limit: float) -> Figure:
    """Like `among`, for a target that is a number and not a ratio."""
    figure = among(name, unit, results, "", bound)
    is_met = figure.palm >= limit if bound == "at least" else figure.palm <= limit
    return replace(figure, target=f"{bound} {limit:g}", met=is_met)


def _each(field: str, runs: list[Run]) -> list[float]:
    return [getattr(run, field) for run in runs]
