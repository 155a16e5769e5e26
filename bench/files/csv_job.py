"""The CPU time of a named job from one CSV file to another through a function with dataclass hints.

It counts the client and the server. The baseline is a loop with the `csv` module that calls the same function.

`python -m bench.files.csv_job [ROWS]` prints the share of the client's CPU time that goes to the final merge of a
job that writes one CSV file and one Parquet file.
"""

from __future__ import annotations

import csv
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, fields
from functools import partial
from pathlib import Path

import palm
from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import Fleet, ask, cpu_s, journal_folder


@dataclass
class Order:
    id: int
    customer: str
    quantity: int
    price: float


@dataclass
class Invoice:
    id: int
    customer: str
    total: float


class Billing(palm.RegisteredServer):
    def bill(self, order: Order) -> Invoice:
        return Invoice(order.id, order.customer, order.quantity * order.price)


def measure(*, smoke: bool, rounds: int) -> Figure:
    with Fleet() as fleet:
        etcd = fleet.registry()
        server = fleet.server("billing", etcd, f"{__name__}:Billing")
        ask("bench.harness.client:instances", etcd=etcd, server="billing", count=1)
        start = partial(fleet.rounds, f"{__name__}:costs", rows=2_000 if smoke else 100_000)
        systems = {"PALM": start(etcd=etcd, servers=[server.pid]), "plain loop": start(etcd=None, servers=[])}
        return among("csv_job", "µs of CPU per row", by_system(rounds, systems), "plain loop", "at most", 3)


def costs(etcd: str | None, servers: list[int], rows: int) -> Iterator[float]:
    """Yield the CPU time per row (µs) of one job after another, on PALM or, if `etcd` is None, in a loop."""
    run, pids = _in_loop if etcd is None else partial(_on_palm, etcd), [os.getpid(), *servers]
    with journal_folder() as folder:
        source, expected = Path(folder, "in.csv"), Path(folder, "expected.csv")
        _write_orders(source, rows)
        _in_loop(source, expected)
        while True:
            with journal_folder() as state:
                sink, begin_s = Path(state, "out.csv"), cpu_s(pids)
                run(source, sink)
                used_s = cpu_s(pids) - begin_s
                assert sorted(sink.read_text().splitlines()) == sorted(expected.read_text().splitlines()), "wrong rows"
            yield used_s / rows * 1e6


class _TimedFiles(palm.Files):
    merge_s = 0.0

    def finish(self) -> None:
        begin_s = time.thread_time()
        super().finish()
        self.merge_s = time.thread_time() - begin_s


def print_merge_share(rows: int) -> None:
    with Fleet() as fleet, journal_folder() as folder:
        etcd, source = fleet.registry(), Path(folder, "in.csv")
        fleet.server("billing", etcd, "bench.files.csv_job:Billing")
        ask("bench.harness.client:instances", etcd=etcd, server="billing", count=1)
        _write_orders(source, rows)
        sinks = {suffix: _TimedFiles(Path(folder, f"out.{suffix}")) for suffix in ("csv", "parquet")}
        with palm.Client(etcd, journal=f"{folder}/journal.db") as client:
            begin_s = time.process_time()
            client.run("invoices", palm.Files(source), "billing.bill", into=list(sinks.values()))
            used_s = time.process_time() - begin_s
    for suffix, sink in sinks.items():
        print(f"merging {suffix}: {sink.merge_s / used_s:.0%} of the client's {used_s:.1f} s of CPU time")


def _write_orders(path: Path, rows: int) -> None:
    lines = (f"{n},customer {n % 1000},{n % 9 + 1},{n % 400 / 4}\n" for n in range(rows))
    path.write_text("id,customer,quantity,price\n" + "".join(lines))


def _on_palm(etcd: str, source: Path, sink: Path) -> None:
    with palm.Client(etcd, journal=f"{sink.parent}/journal.db") as client:
        client.run("invoices", palm.Files(source), "billing.bill", into=palm.Files(sink))


def _in_loop(source: Path, sink: Path) -> None:
    bill = Billing().bill
    with source.open(newline="") as orders, sink.open("w", newline="") as invoices:
        writer = csv.DictWriter(invoices, [field.name for field in fields(Invoice)])
        writer.writeheader()
        for row in csv.DictReader(orders):
            order = Order(int(row["id"]), row["customer"], int(row["quantity"]), float(row["price"]))
            writer.writerow(vars(bill(order)))


if __name__ == "__main__":
    print_merge_share(int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
