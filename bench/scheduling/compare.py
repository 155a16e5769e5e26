"""Runs one workload on every system that is installed, each in a fresh cluster.

The functions sleep, in workers that run one task at a time. `on_celery` and `on_dask` describe the peers' settings.
"""

from __future__ import annotations

import shutil
import sys
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Callable

from bench.harness.figures import Figure, by_system, is_installed
from bench.harness.processes import Fleet, ask
from bench.scheduling.system import System, Workers

Workload = Callable[[System, Workers, float], float]
"""Takes a scale from 0 to 1 for its duration, and returns its figure."""

PALM = {"RegisteredServer": "on_palm:Registered", "ButterflyServer": "on_palm:Parallel"}
SMOKE_SCALE = 0.2


def installed_peers() -> dict[str, str]:
    peers = {}
    if find_spec("celery") and find_spec("redis") and shutil.which("redis-server"):
        peers["Celery"] = "on_celery:CeleryCluster"
    else:
        print("Celery is left out: it needs the extra `bench` and redis-server", file=sys.stderr)
    if is_installed("Dask", "distributed"):
        peers["Dask"] = "on_dask:DaskCluster"
    return peers


def compare(
    name: str, unit: str, *, at_most: float | None = None, at_least: float = 0, smoke: bool, rounds: int
) -> Figure:
    """Measure the `workload` of the module `name`. PALM's figure is that of the kind of server that does worse."""
    systems = {**PALM, **installed_peers()}
    run = partial(ask, f"{__name__}:run_once", name=name, scale=SMOKE_SCALE if smoke else 1.0)
    results = by_system(rounds, {label: partial(run, system=system) for label, system in systems.items()})
    medians = {system: median(figures) for system, figures in results.items()}
    worst = (min if at_most is None else max)(medians[kind] for kind in PALM)
    return Figure(
        bench=name,
        unit=unit,
        palm=worst,
        raw=None,
        ratio=None,
        target=f"at least {at_least:g}" if at_most is None else f"at most {at_most:g}",
        met=worst >= at_least if at_most is None else worst <= at_most,
        palm_rounds=results["RegisteredServer"],
        systems=medians,
        more={"system_rounds": results},
    )


def run_once(name: str, system: str, scale: float) -> float:
    module, _, cluster = system.partition(":")
    workload: Workload = import_module(f"bench.scheduling.{name}").workload
    with TemporaryDirectory() as folder, Fleet() as fleet:
        workers = Workers(fleet, Path(folder))
        return workload(getattr(import_module(f"bench.scheduling.{module}"), cluster)(workers), workers, scale)


def start_workers(system: System, workers: Workers, *names: str) -> None:
    for name in names:
        system.add_worker(name)
    for name in names:
        workers.ready_at(name)
