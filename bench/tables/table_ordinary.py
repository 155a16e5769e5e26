"""The jobs of `table_jobs` without `direct`, so that every table passes through the client, compared with Spark.

Spark calls the same functions with `mapInArrow`.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator

from bench.harness.figures import Figure, among, by_system, is_installed
from bench.tables.table_data import ROWS
from bench.tables.table_jobs import set_up, usual_input


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    for workload in ROWS:
        yield _compare(workload, smoke, rounds)


def _compare(workload: str, smoke: bool, rounds: int) -> Figure:
    with set_up(usual_input(workload, smoke=smoke)) as setup:
        on_palm = setup.start_palm(direct=False)
        systems: dict[str, Callable[[], float]] = {"PALM": lambda: on_palm().seconds}
        if is_installed("Spark", "pyspark") and shutil.which("java"):
            systems["Spark"] = setup.start_peer("spark_seconds")
        for warm_up in [] if smoke else systems.values():
            warm_up()
        return among(f"table_ordinary_{workload}", "s", by_system(rounds, systems), "Spark", "at most")
