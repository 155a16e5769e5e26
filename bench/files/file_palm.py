"""The servers and the client of the benchmarks of file jobs. The previous release runs this module too."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from time import perf_counter, process_time, sleep
from typing import Any

import palm
from bench.files import orders
from bench.files.orders import Invoice, Order
from bench.harness.processes import journal_folder, peak_rss_kib

SLEEP_S = 0.005


class Convert(palm.RegisteredServer):
    def run(self, order: Order) -> Invoice:
        return orders.invoice_for(order)


class Slow(palm.RegisteredServer):
    def run(self, order: Order) -> Invoice:
        sleep(SLEEP_S)
        return orders.invoice_for(order)


class Totals(palm.MapReduceServer):
    def map(self, order: Order) -> list[tuple[str, int]]:
        return orders.amounts_of(order)

    def run(self, first: int, second: int) -> int:
        return orders.add(first, second)


def jobs(etcd: str, workload: str, warm_up: str, source: str, out: str, options: dict[str, Any]) -> Iterator[Any]:
    """Run a job from the folder `warm_up`, and then jobs from `source`. Yields the client's measurements of each."""
    sink, folder = f"{out}/{{id}}.{'jsonl' if workload == 'totals' else 'parquet'}", warm_up
    while True:
        with journal_folder() as state:
            begin_s, begin_cpu_s = perf_counter(), process_time()
            with palm.Client(etcd, journal=f"{state}/journal.db") as client:
                client.run("job", palm.Files(f"{folder}/*.csv"), f"{workload}.run", into=palm.Files(sink), **options)
            measured = {
                "seconds": perf_counter() - begin_s,
                "client_cpu_s": process_time() - begin_cpu_s,
                "client_kib": peak_rss_kib(os.getpid()),
                "journal_mb": sum(file.stat().st_size for file in Path(state).iterdir()) / 1e6,
            }
        yield measured
        folder = source
