"""The workloads for tasks, and their comparison with Celery. Every round starts new processes."""

from __future__ import annotations

import time
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Callable, Protocol

import psutil

from bench.figures import Figure, alternate, compared
from bench.load.compare import installed_peers
from bench.processes import Fleet, ask

SMOKE_SCALE = 0.02


class Tasks(Protocol):
    """A running system with one worker, whose only function returns the time. Results are stored."""

    pids: list[int]
    """The processes that are needed to store and run tasks, apart from PALM's registry."""

    def round_trip(self) -> float:
        """Enqueue a task and wait for it. Returns the Unix time at which it ran."""
        ...

    def run(self, count: int, in_bulk: bool) -> None:
        """Enqueue tasks, and wait until all their results are stored."""
        ...


def bulk(tasks: Tasks, scale: float, is_palm: bool) -> float:
    return _rate(tasks, round((50_000 if is_palm else 5_000) * scale), in_bulk=True)


def single(tasks: Tasks, scale: float, is_palm: bool) -> float:
    return _rate(tasks, round(3_000 * scale), in_bulk=False)


def _rate(tasks: Tasks, count: int, in_bulk: bool) -> float:
    began = time.perf_counter()
    tasks.run(count, in_bulk)
    return count / (time.perf_counter() - began)


def start(tasks: Tasks, scale: float, is_palm: bool) -> float:
    delays_ms = []
    for number in range(max(2, round(20 * scale))):
        time.sleep(scale * (12 if number % 10 == 0 else 0.3))  # in the long pauses, PALM closes its connections
        began = time.time()
        delays_ms.append(1000 * (tasks.round_trip() - began))
    return quantiles(delays_ms, n=20, method="inclusive")[-1]


def idle(tasks: Tasks, scale: float, is_palm: bool) -> float:
    def cpu_s() -> float:
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in tasks.pids)

    time.sleep(5 * scale)
    before = cpu_s()
    time.sleep(30 * scale)
    return 100 * max(cpu_s() - before, 0.01) / (30 * scale)  # the kernel counts in steps of 10 ms


def compare(
    name: str,
    workload: Callable[[Tasks, float, bool], float],
    unit: str,
    target: str,
    is_met: Callable[[float, float], bool],
    *,
    syncs: bool,
    smoke: bool,
    rounds: int,
) -> Figure:
    """Measure PALM, with Celery as the baseline if it is installed. `syncs` makes Redis sync every write to disk."""
    run = partial(ask, f"{__name__}:run_once", name=workload.__name__, scale=SMOKE_SCALE if smoke else 1.0, syncs=syncs)
    if "Celery" in installed_peers():
        palm, celery = alternate(rounds, partial(run, system="on_palm"), partial(run, system="on_celery"))
        return compared(name, unit, palm, celery, target, is_met)
    [palm] = alternate(rounds, partial(run, system="on_palm"))
    met = is_met(median(palm), 0.0)
    return Figure(bench=name, unit=unit, palm=median(palm), raw=None, ratio=None, target=target, met=met)


def run_once(name: str, system: str, scale: float, syncs: bool) -> float:
    with TemporaryDirectory() as folder, Fleet() as fleet:
        tasks: Tasks = import_module(f"bench.tasks.{system}").Tasks(fleet, Path(folder), syncs)
        tasks.round_trip()
        figure: float = globals()[name](tasks, scale, system == "on_palm")
        return figure
