"""`max_failures`: a job gives the right rows, or raises and keeps the old ones."""

from __future__ import annotations

import gzip
import json
import pickle
import shutil
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

import palm
from palm import ConnectorError, Files, TooManyFailures
from palm.errors import BadRequest
from palm.testing import Simulation

MODES = pytest.mark.parametrize("direct", [False, True, "shipped"])
OUTPUTS = pytest.mark.parametrize("into", ["rows.jsonl", "{id}.jsonl"])


@dataclass
class Sale:
    shop: str
    cents: int


class Shop:
    """Two servers, and the folders of their jobs. The numbers and shops in `broken` fail."""

    def __init__(self, sim: Simulation, folder: Path) -> None:
        self.broken: set[Any] = set()
        self.calls: list[int] = []
        self.folder, self.out = folder, folder / "out"
        broken, calls = self.broken, self.calls

        class Sales(palm.RegisteredServer):
            def copy(self, sale: Sale) -> Sale:
                calls.append(sale.cents)
                assert sale.cents not in broken, "no such price"
                return sale

        def to_sale(shop: str, cents: int) -> Sale:
            assert shop not in broken, "no such shop"
            return Sale(shop, cents)

        class Totals(palm.MapReduceServer):
            def map(self, sale: Sale) -> list[tuple[str, int]]:
                assert sale.cents not in broken, "no such price"
                return [(sale.shop, sale.cents)]

            @palm.function(finish=to_sale)
            def add(self, left: int, right: int) -> int:
                return left + right

        for server in Sales, Totals:
            sim.serve(server, instances=2, allow_files=[folder])
        self.client = sim.client(timeout=60)

    def write(self, name: str, *rows: str) -> None:
        (self.folder / f"{name}.csv").write_text("".join(f"{row}\n" for row in ["shop,cents", *rows]))

    def run(self, name: str, into: str, route: str = "sales.copy", *, sink: Any = None, **options: Any) -> palm.Run:
        [source] = self.folder.glob(f"{name}.csv*")
        sink = {"replace": "{id}" in into} if sink is None else sink
        return self.client.run(name, Files(source), route, into=Files(self.out / into, **sink), **options)

    def fail(self, *arguments: Any, **options: Any) -> TooManyFailures:
        with pytest.raises(TooManyFailures) as raised:
            self.run(*arguments, **options)
        return raised.value

    def cents(self) -> list[int]:
        paths = [path for path in self.out.rglob("*.jsonl") if ".palm-" not in str(path)]
        return sorted(json.loads(line)["cents"] for path in paths for line in path.read_text().splitlines())


@pytest.fixture
def shop(sim: Simulation, tmp_path: Path) -> Shop:
    shop = Shop(sim, tmp_path)
    shop.write("monday", "a,100")
    shop.write("tuesday", "a,1", "a,2", "b,4", "b,8")
    shop.broken.update([2, 8])
    return shop


@MODES
def test_the_error_carries_the_run_and_shows_the_failures_and_the_next_step(shop: Shop, direct) -> None:
    for _ in range(2):
        error = shop.fail("tuesday", "rows.jsonl", direct=direct, max_failures=1)
        assert (error.run.ledger.delivered, len(list(error.run.failures()))) == (2, 2)
        for text in "2 failures", "no such price", "tuesday.csv, line 3", "palm jobs retry tuesday", "max_failures=2":
            assert text in str(error)
    assert shop.cents() == [1, 4], "output that replaces nothing appears"
    assert str(pickle.loads(pickle.dumps(error))) == str(error)


def test_the_next_step_for_an_unreadable_row_does_not_double_the_others(shop: Shop) -> None:
    shop.write("typo", "a,1", "a,one")
    error = str(shop.fail("typo", "{id}.jsonl", sink={}))
    assert "first remove those that this job has added" in error and "palm jobs retry" not in error


@MODES
@OUTPUTS
@pytest.mark.parametrize("way", ["retry", "limit", "both"])
def test_old_output_stays_until_a_retry_or_a_higher_limit(shop: Shop, into: str, direct, way: str) -> None:
    shop.run("monday", into)
    for _ in range(2):
        assert "withheld" in str(shop.fail("tuesday", into, direct=direct))
        assert shop.cents() == [100]
    if way != "retry":
        shop.run("tuesday", into, direct=direct, max_failures=2)
        assert shop.cents() == [1, 4]
    if way != "limit":
        shop.broken.clear()
        shop.client.named_jobs.retry("tuesday")
        shop.run("tuesday", into, direct=direct)
        assert shop.cents() == [1, 2, 4, 8]
    assert shop.calls.count(1) == shop.calls.count(4) == 1
    assert not list(shop.out.glob(".palm-*"))


@OUTPUTS
@pytest.mark.parametrize("deletes", [False, True])
@pytest.mark.parametrize("order", list(permutations(["tuesday", "wednesday"])))
def test_the_latest_job_wins_in_any_order_of_publishing(shop: Shop, into: str, order, deletes: bool) -> None:
    shop.write("wednesday", "a,2", "a,16")
    shop.run("monday", into)
    shop.fail("tuesday", into)
    shop.fail("wednesday", into)
    for name in order:
        shop.run(name, into, max_failures=None)
        if deletes:
            shop.client.named_jobs.delete(name)
    assert shop.cents() == [16]


@OUTPUTS
@pytest.mark.parametrize("has_old_output", [False, True])
def test_a_retry_adds_nothing_to_the_output_of_a_later_job(shop: Shop, into: str, has_old_output, caplog) -> None:
    shop.write("wednesday", "a,16")
    if has_old_output:
        shop.run("monday", into)
    shop.fail("tuesday", into)
    shop.run("wednesday", into)
    shop.broken.clear()
    shop.client.named_jobs.retry("tuesday")
    shop.run("tuesday", into)
    assert shop.cents() == [16] and "a later job has replaced" in caplog.text


@MODES
def test_only_partitions_with_old_files_are_withheld(shop: Shop, direct) -> None:
    sink = {"replace": True, "partition_by": "shop"}
    shop.run("monday", "{id}.jsonl", sink=sink)
    shop.fail("tuesday", "{id}.jsonl", sink=sink, direct=direct)
    assert shop.cents() == [4, 100]
    shop.run("tuesday", "{id}.jsonl", sink=sink, direct=direct, max_failures=2)
    assert shop.cents() == [1, 4]


@OUTPUTS
def test_withheld_rows_that_were_removed_are_not_published(shop: Shop, into: str) -> None:
    shop.run("monday", into)
    shop.fail("tuesday", into)
    shutil.rmtree(next(shop.out.glob(".palm-*")))
    with pytest.raises(ConnectorError, match="were removed"):
        shop.run("tuesday", into, max_failures=None)
    assert shop.cents() == [100]


@MODES
@pytest.mark.parametrize("into", ["rows.jsonl", "{id}.jsonl"])
@pytest.mark.parametrize(("broken", "accepted"), [({2}, [1, 12]), ({"a"}, [12])])
@pytest.mark.parametrize("way", ["retry", "limit"])
def test_a_reduction_publishes_each_total_once(shop: Shop, into: str, direct, broken, accepted, way: str) -> None:
    shop.broken.clear()
    shop.broken.update(broken)
    arguments, options = ("tuesday", into, "totals.add"), {"direct": direct, "sink": {}}
    for _ in range(2):
        assert "has 1 failure," in str(shop.fail(*arguments, **options))
        assert shop.cents() == []
        assert shop.client.named_jobs.retry("tuesday") == 1
    if way == "retry":
        shop.broken.clear()
    shop.run(*arguments, **options, max_failures=0 if way == "retry" else 1)
    assert shop.cents() == ([3, 12] if way == "retry" else accepted)


@MODES
def test_a_retry_cannot_add_a_second_total(shop: Shop, direct) -> None:
    arguments, options = ("tuesday", "{id}.jsonl", "totals.add"), {"direct": direct, "max_failures": 2}
    shop.run(*arguments, **options)
    shop.broken.clear()
    with pytest.raises(BadRequest, match="cannot be retried"):
        shop.client.named_jobs.retry("tuesday")
        shop.run(*arguments, **options)
    assert shop.run(*arguments, **options).ledger.failed == 2
    assert shop.cents() == [1, 4]


@pytest.mark.parametrize("into", ["{id}.parquet", "{id}.parquet.gz"])
def test_a_direct_map_reduce_settles_the_schema_of_withheld_files(sim, tmp_path: Path, monkeypatch, into) -> None:
    def to_row(key: int, count: int) -> dict:
        return {"key": key} | ({"extra": 1.5} if key % 7 == 3 else {})

    class Counts(palm.MapReduceServer):
        def map(self, row: dict) -> list[tuple[int, int]]:
            return [(row["n"], 1)]

        @palm.function(finish=to_row)
        def add(self, left: int, right: int) -> int:
            return left + right

    monkeypatch.setattr("palm.direct.client.plan.MERGE_BYTES", 1)
    (tmp_path / "in.jsonl").write_text("".join(f'{{"n": {n}}}\n' for n in range(12)))
    sim.serve(Counts, instances=2, allow_files=[tmp_path])
    sim.client().run(
        "job", Files(tmp_path / "in.jsonl"), "counts.add", into=Files(tmp_path / "out" / into), direct=True
    )
    contents = [path.read_bytes() for path in (tmp_path / "out").iterdir()]
    tables = [
        pyarrow.parquet.read_table(pyarrow.BufferReader(gzip.decompress(c) if "gz" in into else c)) for c in contents
    ]
    assert sorted(key for table in tables for key in table["key"].to_pylist()) == list(range(12))


@MODES
def test_an_incremental_job_counts_only_the_failures_of_its_run(shop: Shop, direct) -> None:
    def run() -> palm.Run:
        source = Files(shop.folder / "*.csv", incremental=True)
        return shop.client.run("nights", source, "sales.copy", into=Files(shop.out / "{id}.jsonl"), direct=direct)

    with pytest.raises(TooManyFailures, match="2 failures in this run"):
        run()
    shop.write("wednesday", "a,16")
    assert run().ledger.failed == 2
    shop.write("thursday", "a,many")
    with pytest.raises(TooManyFailures, match="1 failure in this run"):
        run()
    shop.broken.discard(2)
    shop.client.named_jobs.retry("nights")
    with pytest.raises(TooManyFailures, match="1 failure in this run"):
        run()
    assert shop.cents() == [1, 2, 4, 16, 100]


@MODES
@OUTPUTS
@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [("empty.csv", b"", [100]), ("empty.csv.gz", gzip.compress(b""), [100]), ("empty.csv", b"shop,cents\n", [])],
    ids=["zero bytes", "compressed", "header"],
)
def test_only_a_header_is_an_empty_result(shop: Shop, into: str, direct, name: str, content: bytes, expected) -> None:
    shop.run("monday", into)
    (shop.folder / name).write_bytes(content)
    shop.run("empty", into, direct=direct)
    assert shop.cents() == expected


@pytest.mark.parametrize("limit", [-1, 0.5, True, "1"])
def test_the_limit_is_a_count(shop: Shop, limit) -> None:
    with pytest.raises(BadRequest, match="max_failures"):
        shop.run("monday", "rows.jsonl", max_failures=limit)
