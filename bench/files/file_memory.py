"""The client's peak memory for named jobs between files. It must not grow when there are ten times as many rows.

The source is three CSV files that cover the same hours. The job with windows has a new window for every ten rows of a
file, and all of them stay open until it reads the last file.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import palm
from bench.files.csv_job import Order
from bench.harness.figures import Figure
from bench.harness.processes import Fleet, ask, journal_folder, peak_rss_kib

FILES = 3
JOBS = {
    "csv": ("billing.bill", "out.csv"),
    "jsonl": ("billing.bill", "out.jsonl"),
    "parquet": ("billing.bill", "out.parquet"),
    "parquet_folder": ("billing.bill", "out/{id}.parquet"),
    "windows": ("sales.add", "out.jsonl"),
}
"""The route and the sink of each job."""


class Sales(palm.WindowedServer):
    window = palm.Window(10)

    def time(self, order: Order) -> int:
        return order.id

    def add(self, first: Order, second: Order) -> Order:
        return Order(first.id, first.customer, first.quantity + second.quantity, first.price)


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    many, few = (300, 30) if smoke else (1_500_000, 150_000)
    with Fleet() as fleet:
        etcd = fleet.registry()
        for name, target in ("billing", "bench.files.csv_job:Billing"), ("sales", f"{__name__}:Sales"):
            fleet.server(name, etcd, target)
        for job in ["windows"] if smoke else JOBS:
            at_many, at_few = (ask(f"{__name__}:peak_mib", etcd=etcd, job=job, rows=rows) for rows in (many, few))
            yield Figure(
                bench=f"file_memory_{job}",
                unit=f"MiB peak of the client at {many} rows",
                palm=at_many,
                raw=at_few,
                ratio=at_many / at_few,
                target=f"at most 1.2 of the peak at {few} rows",
                met=at_many <= 1.2 * at_few,
            )


def peak_mib(etcd: str, job: str, rows: int) -> float:
    """Run one of `JOBS`, and return this process's peak memory."""
    route, sink = JOBS[job]
    with journal_folder() as folder:
        for number in range(FILES):
            with Path(folder, f"in-{number}.csv").open("w") as file:
                file.write("id,customer,quantity,price\n")
                file.writelines(f"{n},customer {n % 1000},{n % 9 + 1},{n % 400 / 4}\n" for n in range(rows // FILES))
        with palm.Client(etcd, journal=f"{folder}/journal.db") as client:
            run = client.run(job, palm.Files(f"{folder}/in-*.csv"), route, into=palm.Files(f"{folder}/{sink}"))
            assert run.ledger.delivered == rows, run.ledger
    return peak_rss_kib(os.getpid()) / 1024
