"""A direct job with `partition_by` writes what an ordinary job does, in few files."""

from __future__ import annotations

import csv
import json
import tempfile
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from random import Random
from typing import Any

import pyarrow.parquet
import pytest

import palm
from palm import Files
from palm.direct.worker import outputs, partition_buffer
from palm.testing import Simulation
from tests.connectors.direct_servers import Order, Totals
from tests.support.examples_from_seeds import random_examples

CUSTOMERS = ["ann", "a/b", "a=b", "%20", "../x", "é", "", "x" * 300]


@dataclass
class Visit:
    id: int
    customer: str
    quantity: int


@dataclass
class DatedVisit(Visit):
    day: date


class Visits(palm.RegisteredServer):
    def flat(self, order: Order) -> Visit:
        return Visit(order.id, order.customer, order.quantity)

    def dated(self, order: Order) -> DatedVisit:
        return DatedVisit(order.id, order.customer, order.quantity, date(2026, 12, 1 + order.id % 3))

    def untyped(self, order: Order) -> dict:
        customer = {"customer": order.customer} if order.id % 11 else {}
        return {"id": order.id, "quantity": order.quantity, **customer}

    def table(self, order: Order) -> pyarrow.Table:
        rows = order.id % 3
        return pyarrow.table({"id": [order.id] * rows, "customer": [order.customer] * rows, "quantity": range(rows)})


def write_orders(path: Path, customers: list[str]) -> Files:
    rows = (f"{id},{customer},{id % 2},0.5,tea\n" for id, customer in enumerate(customers))
    path.write_text("id,customer,quantity,price,note\n" + "".join(rows))
    return Files(path)


def rows_by_folder(out: Path) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for path in filter(Path.is_file, out.rglob("*")):
        rows: Any
        if path.suffix == ".parquet":
            rows = pyarrow.parquet.ParquetFile(path).read(use_threads=False).to_pylist()
        else:
            lines = path.read_text().splitlines()
            rows = csv.DictReader(lines) if path.suffix == ".csv" else map(json.loads, lines)
        found.setdefault(str(path.parent.relative_to(out)), []).extend(map(repr, rows))
    return {folder: sorted(rows) for folder, rows in found.items()}


@pytest.mark.parametrize("function", ["flat", "dated", "untyped", "table"])
def test_direct_and_ordinary_jobs_write_the_same_partitions(function: str) -> None:
    @random_examples(3)
    def check(seed: int) -> None:
        rng = Random(seed)
        with Simulation(seed=seed) as sim, pytest.MonkeyPatch.context() as patch:
            patch.setattr(outputs, "BATCH_ROWS", 1)
            patch.setattr(partition_buffer, "MEMORY_BYTES", rng.choice([1, 1 << 20]))
            patch.setattr(partition_buffer, "DISK_BYTES", rng.choice([1000, 1 << 20]))
            sim.serve(Visits, name="visits", allow_files=[sim.folder])
            (sim.folder / "in").mkdir()
            for name in "abc":
                write_orders(sim.folder / f"in/{name}.csv", rng.choices(CUSTOMERS[: rng.choice([7, 8])], k=15))
            columns = ["customer", *rng.choice([[], ["quantity"], ["day"] * (function == "dated")])]
            client, found = sim.client(), []
            for direct in False, True, "shipped":
                folders = [sim.folder / f"{direct}/{suffix}" for suffix in ("parquet", "csv", "jsonl")]
                sinks = [Files(folder / f"{{id}}.{folder.name}", partition_by=columns) for folder in folders]
                run = client.run(
                    str(direct),
                    Files(sim.folder / "in"),
                    f"visits.{function}",
                    into=sinks,
                    direct=direct,
                    max_failures=None,
                )
                found.append((run.ledger, list(map(rows_by_folder, folders))))
            assert found[0] == found[1] == found[2] and found[0][0].delivered > 20 and all(found[0][1])

    check()


@pytest.mark.parametrize("has_disk", [True, False])
def test_a_split_writes_one_file_for_each_partition(sim: Simulation, monkeypatch, has_disk: bool) -> None:
    monkeypatch.setattr(outputs, "BATCH_ROWS", 1)
    monkeypatch.setattr(partition_buffer, "MEMORY_BYTES", 1)
    sim.serve(Visits, name="visits", allow_files=[sim.folder])
    (sim.folder / "in").mkdir()
    for name in "abcde":
        write_orders(sim.folder / f"in/{name}.csv", ["a", "b", "c"] * 5)
    if not has_disk:
        monkeypatch.setattr(tempfile, "tempdir", str(sim.folder / "missing"))
    sink = Files(sim.folder / "out/{id}.parquet", partition_by="customer")
    sim.client().run("job", Files(sim.folder / "in"), "visits.flat", into=sink, direct=True)
    files = sorted((sim.folder / "out").glob("*/*"))
    assert [(file.parent.name, pyarrow.parquet.read_metadata(file).num_rows) for file in files] == [
        (f"customer={customer}", 25) for customer in "abc"
    ]


@pytest.mark.short
def test_a_map_reduce_replaces_the_partitions_of_its_results(sim: Simulation) -> None:
    sim.serve(Totals, name="totals", allow_files=[sim.folder])
    client = sim.client()

    def run(name: str, customers: list[str]) -> None:
        sink = Files(sim.folder / "out/{id}.parquet", partition_by="customer", replace=True)
        client.run(name, write_orders(sim.folder / f"{name}.csv", customers), "totals.finished", into=sink, direct=True)

    run("first", ["a", "b", "a"])
    run("second", ["c", "b"])
    expected = {"ids": ["0,2,", "1,", "0,"], "customer": ["a", "b", "c"]}
    assert pyarrow.parquet.read_table(sim.folder / "out").to_pydict() == expected
    with pytest.raises(palm.PalmError, match="no total"):
        run("failed-key", ["a", "broken"])
    assert pyarrow.parquet.read_table(sim.folder / "out").to_pydict() == expected
