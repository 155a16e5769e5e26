"""A job with `continues` keeps the floats of its folder, and otherwise chooses its own types."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pandas
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

import palm
from palm import Files
from palm.testing import Simulation
from tests.support.examples import scaled

pytestmark = pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])

PRINTED_FLOAT = 1_798_790_400_123_457_000
"""A time in nanoseconds. The nearest float prints with the same digits, but is larger by 24."""


@dataclass
class Whole:
    price: int


@dataclass
class Sale:
    price: Any
    fee: Any
    paid_at: datetime | None


class Prices(palm.RegisteredServer):
    def row(self, row: dict) -> dict:
        return row

    def frame(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame

    def reindexed(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.dropna(axis="columns").reindex(columns=frame.columns)

    def table(self, table: pa.Table) -> pa.Table:
        return table

    def whole(self, row: dict) -> Whole:
        return Whole(row["price"])

    def paid_on_night_4(self, row: dict) -> Sale:
        paid_at = datetime(2027, 1, 4, tzinfo=UTC) if row["night"] == 4 else None
        return Sale(row["price"], row["fee"], paid_at)

    def int32(self, table: pa.Table) -> pa.Table:
        return pa.table({"price": table["price"].cast("int32")})

    def float32(self, table: pa.Table) -> pa.Table:
        return pa.table({"price": table["price"].cast("float32")})


class Nights:
    """Runs a chain of jobs, in which `job-1` continues `job-0`."""

    def __init__(self, sim, folder, direct):
        sim.serve(Prices, name="prices", allow_files=[folder])
        self.client, self._folder, self._direct = sim.client(), folder, direct
        self._night = 0

    def load(self, job, price, function="row", **options):
        """Load a file with one price, and return the column that has been written."""
        self._night += 1
        if "types" in options:
            (self._folder / f"in-{self._night}.csv").write_text(f"price\n{price}\n")
        else:
            (self._folder / f"in-{self._night}.jsonl").write_text(json.dumps({"night": self._night, "price": price}))
        before = set(self._folder.rglob("*.parquet"))
        assert list(self.run(job, function, **options).failures()) == []
        [file] = set(self._folder.rglob("*.parquet")) - before
        return pq.ParquetFile(file).read()["price"]

    def run(self, job, function="row", out="lake/{id}.parquet", types=None, partition_by=None, chunk=None):
        continues = f"job-{job - 1}" if job else None
        source = Files(self._folder / "in-*", incremental=True, continues=continues, types=types, chunk=chunk)
        sink = Files(self._folder / out, partition_by=partition_by)
        return self.client.run(
            f"job-{job}", source, f"prices.{function}", into=sink, direct=self._direct, max_failures=None
        )


@pytest.fixture
def nights(sim, tmp_path, direct):
    return Nights(sim, tmp_path, direct)


@settings(max_examples=scaled(15), phases=[Phase.explicit, Phase.generate], suppress_health_check=list(HealthCheck))
@given(
    jobs=st.lists(st.lists(st.sampled_from([20, 4.5, None]), max_size=3), min_size=1, max_size=3),
    function=st.sampled_from(["row", "frame", "table"]),
    shape=st.sampled_from(["%s", "[%s]", '{"net": %s, "count": 1}']),
    partition_by=st.sampled_from([None, "night"]),
)
@example(jobs=[[20, 4.5]], function="frame", shape="%s", partition_by="night")
@example(jobs=[[], [None, 20, 4.5]], function="row", shape="[%s]", partition_by=None)
def test_chain_of_jobs_keeps_the_floats_of_the_first(direct, jobs, function, shape, partition_by):
    with TemporaryDirectory() as name, Simulation(seed=1) as sim:
        nights = Nights(sim, Path(name), direct)
        first = nights.load(0, json.loads(shape % 19.99), function, partition_by=partition_by)
        for job, prices in enumerate(jobs, 1):
            nights.run(job, function, partition_by=partition_by)
            nights.client.named_jobs.delete(f"job-{job - 1}")
            for price in prices:
                value = json.loads(shape % json.dumps(price))
                column = nights.load(job, value, function, partition_by=partition_by)
                assert column.to_pylist() == [value]
                assert price is None or column.type == first.type


@pytest.mark.parametrize(
    ("earlier", "price", "options", "expected"),
    [
        (0.5, 20, {"out": "lake/new-{id}.parquet"}, "double"),
        (0.5, 20, {"out": "other/{id}.parquet"}, "int64"),
        (0.5, 20, {"function": "whole"}, "int64"),
        (0.5, 20, {"function": "int32"}, "int32"),
        (0.5, 20, {"function": "frame", "types": {"price": int}}, "int64"),
        (0.5, 2**53 + 1, {}, "int64"),
        (0.5, 2**53 + 1, {"function": "table"}, "int64"),
        (0.5, "20", {}, "string"),
        (1, 0.5, {}, "double"),
    ],
)
def test_only_inferred_integers_that_fit_are_widened_in_the_same_folder(nights, earlier, price, options, expected):
    nights.load(0, earlier)
    assert nights.load(1, price, **options).equals(pa.chunked_array([[price]], expected))


@pytest.mark.parametrize(("function", "expected"), [("table", "float32"), ("row", "int64")])
def test_only_tables_get_narrow_floats(nights, function, expected):
    nights.load(0, 0.5, "float32")
    for price in 1, 2:
        assert nights.load(1, price, function).equals(pa.chunked_array([[price]], expected))


@settings(max_examples=scaled(15), phases=[Phase.explicit, Phase.generate], suppress_health_check=list(HealthCheck))
@given(
    begins_empty=st.booleans(),
    prices=st.lists(st.sampled_from([4.5, 2**53 + 1, PRINTED_FLOAT]) | st.integers(1 - 2**63, 2**63 - 1), max_size=4),
    function=st.sampled_from(["row", "frame", "table"]),
    shape=st.sampled_from(["%s", "[%s]", '{"net": %s, "count": 1}']),
    partition_by=st.sampled_from([None, "night"]),
)
@example(begins_empty=False, prices=[2**53 + 1, 4.5], function="frame", shape="%s", partition_by="night")
@example(begins_empty=True, prices=[2**53 + 1, 4.5, PRINTED_FLOAT], function="row", shape="[%s]", partition_by=None)
@example(begins_empty=True, prices=[4.5, 2**53 + 1], function="table", shape="[%s]", partition_by=None)
def test_widened_column_stores_every_integer(direct, begins_empty, prices, function, shape, partition_by):
    with TemporaryDirectory() as name, Simulation(seed=1) as sim:
        nights = Nights(sim, Path(name), direct)
        first = nights.load(0, json.loads(shape % 19.99), function, partition_by=partition_by)
        if begins_empty:
            nights.load(1, json.loads(shape % "null"), function, partition_by=partition_by)
        for price in 1, *prices:
            value = json.loads(shape % price)
            column = nights.load(1, value, function, partition_by=partition_by)
            assert column.to_pylist() == [value]
            assert (column.type == first.type) == (abs(price) <= 2**53)


@pytest.mark.parametrize("function", ["row", "table"])
def test_large_integers_change_only_their_own_column_and_cause_a_warning(nights, tmp_path, caplog, function):
    ids = [0.5, 1, 2**53 + 1, 2**53 + 3]
    for night, id in enumerate(ids):
        (tmp_path / f"in-{night}.jsonl").write_text(json.dumps({"id": id, "price": night or 0.5}))
        nights.run(min(night, 1), function)
    tables = [pq.read_table(file) for file in tmp_path.glob("lake/*.parquet")]
    assert sorted(table["id"][0].as_py() for table in tables) == ids
    assert {table["price"].type for table in tables} == {pa.float64()}
    assert not any(field.metadata for table in tables for field in table.schema)
    assert caplog.text.count("the column 'id' has integers that are too large") == 1


@pytest.fixture
def small_batches(monkeypatch):
    """Make a direct job's worker fit each result to the schema separately."""
    monkeypatch.setattr("palm.direct.worker.outputs.BATCH_ROWS", 1)
    monkeypatch.setattr("palm.direct.worker.block_size.MAX_GROWTH", 1)


def test_large_integers_survive_the_rewrite_for_a_time_zone(nights, tmp_path, small_batches):
    sales = [[(0.5, 0.5)], [(1, 1)], [(PRINTED_FLOAT, 1), (3, 2.5)], [(2, 2)]]
    for night, rows in enumerate(sales, 1):
        lines = [json.dumps({"night": night, "price": price, "fee": fee}) for price, fee in rows]
        (tmp_path / f"in-{night}.jsonl").write_text("\n".join(lines))
        assert list(nights.run(int(night > 1), "paid_on_night_4").failures()) == []
    stored = [row for file in tmp_path.glob("lake/*.parquet") for row in pq.read_table(file).to_pylist()]
    assert sorted((row["price"], row["fee"]) for row in stored) == sorted(row for rows in sales for row in rows)


def test_large_integers_are_stored_if_the_column_is_declared_after_it_was_widened(nights):
    nights.load(0, 0.5)
    assert nights.load(1, 1, "table").type == pa.float64()
    assert nights.load(1, 2**53 + 1, "table", types={"price": int}).to_pylist() == [2**53 + 1]


def test_occasional_large_integers_do_not_multiply_the_files(nights, tmp_path, direct, small_batches):
    nights.load(0, 0.5)
    nights.load(1, 1, "table", chunk=1)
    prices = ([1] * 9 + [2**53 + 1]) * 4
    (tmp_path / "in-3.jsonl").write_text("".join(f'{{"price": {price}}}\n' for price in prices))
    nights.run(1, "table", chunk=1)
    tables = [pq.read_table(file) for file in tmp_path.glob("lake/*.parquet")]
    assert sorted(price for table in tables for price in table["price"].to_pylist()) == sorted([0.5, 1, *prices])
    assert not direct or len(tables) <= 4


def test_float_member_of_a_widened_struct_takes_a_large_whole_number(nights):
    nights.load(0, {"net": 0.5, "rate": 0.5})
    for value in {"net": 1, "rate": 0.5}, {"net": 2, "rate": 10**16}:
        assert nights.load(1, value).to_pylist() == [value]


def test_integers_that_are_too_large_for_narrow_floats_are_stored(nights):
    nights.load(0, 0.5, "float32")
    for price, expected in (1, "float32"), (2**24 + 1, "int64"), (2, "float32"):
        assert nights.load(1, price, "table").equals(pa.chunked_array([[price]], expected))


@pytest.mark.parametrize(("first", "second"), [(4.5, 2**53 + 1), (20, "text")])
def test_other_values_that_do_not_fit_the_floats_are_rejected(nights, tmp_path, first, second):
    nights.load(0, 0.5)
    nights.load(1, first)
    (tmp_path / "in-last.jsonl").write_text(json.dumps({"night": 3, "price": second}))
    [failure] = nights.run(1).failures()
    assert "'price' has the type double" in str(failure.error)


def test_floats_that_have_never_had_a_value_are_not_inherited(nights, tmp_path):
    pq.write_table(pa.table({"price": pa.nulls(1, pa.int64())}), tmp_path / "in-0.parquet")
    nights.run(0, "reindexed")
    assert pq.read_table(tmp_path / "lake")["price"].type == pa.float64()
    for price in 5, 2**53 + 1:
        assert nights.load(1, price, "reindexed").equals(pa.chunked_array([[price]], "int64"))


def test_job_that_is_corrected_before_its_first_row_keeps_the_floats(nights):
    nights.load(0, 0.5)
    nights.run(1, "table")
    nights.client.named_jobs.delete("job-0")
    assert nights.load(1, 20).type == pa.float64()
