"""The job of the benchmarks of `partition_by`: that of `file_convert`, with a folder for each customer.

Consecutive rows belong to different customers, so every split has rows for every partition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import duckdb

from bench.files.file_data import Orders
from bench.files.folder_jobs import Measured, Workers, clear
from bench.harness.processes import Fleet, journal_folder

PARTITIONS = 100


class Setup:
    """One input. Each `start` method starts a system, and returns a function that runs and checks a job."""

    def __init__(self, fleet: Fleet, folder: Path, orders: Orders) -> None:
        self._fleet = fleet
        self._folder = folder
        self._partitions = orders.customers
        self._out = folder / "out"
        orders.write(folder / "in")
        invoices = f"SELECT id, customer, quantity * cents AS total, upper(note) AS note FROM '{folder}/in/*.csv'"
        self._expected = _summary(invoices)

    def start_palm(self, *, direct: bool) -> Callable[[], Measured]:
        workers = Workers(self._fleet, "bench.files.file_palm:Convert", self._folder)
        sink = {"path": f"{self._out}/{{id}}.parquet", "partition_by": "customer"}
        next_job = workers.start_client("run", {"path": f"{self._folder}/in/*.csv"}, sink, direct=direct)

        def run() -> Measured:
            clear(self._out)
            measured = next_job()
            self._check()
            return measured

        return run

    def start_spark(self) -> Callable[[], float]:
        next_job = self._fleet.rounds(
            "bench.files.partition_spark:seconds",
            source=f"{self._folder}/in",
            out=str(self._out),
            partitions=self._partitions,
        )

        def run() -> float:
            clear(self._out)
            seconds = float(next_job())
            self._check()
            return seconds

        return run

    def count_files(self) -> int:
        """Return the number of files that the last job has written."""
        return len(list(self._out.glob("*/*.parquet")))

    def _check(self) -> None:
        written = f"SELECT * FROM read_parquet('{self._out}/*/*.parquet', hive_partitioning = true)"
        assert _summary(written) == self._expected, "the partitions have wrong rows"


@contextmanager
def set_up(rows: int, partitions: int = PARTITIONS) -> Iterator[Setup]:
    with journal_folder() as folder, Fleet() as fleet:
        yield Setup(fleet, Path(folder), Orders(rows, customers=partitions))


def _summary(invoices: str) -> object:
    with duckdb.connect() as database:
        return database.sql(f"SELECT count(*), sum(hash(id, customer, total, note)) FROM ({invoices})").fetchall()
