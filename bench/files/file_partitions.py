"""Two million CSV rows in any order into 100 partitions, as `partition_jobs` describes, directly and on Spark."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace

from bench.files.file_data import Orders
from bench.files.file_jobs import SMOKE_ROWS, SPARK_WARM_UP_JOBS
from bench.files.partition_jobs import set_up
from bench.harness.figures import Figure, among, is_installed


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    with set_up(SMOKE_ROWS if smoke else Orders().rows) as setup:
        on_palm = setup.start_palm(direct=True)
        systems: dict[str, Callable[[], float]] = {"PALM": lambda: on_palm().seconds}
        warm_up = [systems["PALM"]]
        if is_installed("Spark", "pyspark") and shutil.which("java"):
            systems["Spark"] = setup.start_spark()
            warm_up += [systems["Spark"]] * SPARK_WARM_UP_JOBS
        for run in [] if smoke else warm_up:
            run()
        seconds: dict[str, list[float]] = {system: [] for system in systems}
        files: dict[str, list[float]] = {system: [] for system in systems}
        for _ in range(rounds):
            for system, run in systems.items():
                seconds[system].append(run())
                files[system].append(setup.count_files())
    yield among("file_partitions", "s", seconds, "Spark", "at most")
    yield replace(among("file_partitions_files", "files", files, "Spark", "at most"), target="none", met=None)
