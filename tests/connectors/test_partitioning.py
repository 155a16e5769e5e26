"""`Files(..., partition_by=...)`: the folders that results go to, and what other tools read back from them."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any

import duckdb
import pyarrow.dataset
import pyarrow.parquet
import pytest

from palm import Client, Files, RegisteredServer
from palm.connectors.files.sink import partitioning
from palm.connectors.files.sink.partition_tables import group_tables, split_table
from palm.connectors.files.sink.partitioning import Partitioner
from palm.connectors.files.storage.locations import Location
from palm.errors import BadRequest, ResultRejected
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples

TEXTS = [
    "../x", "..", "a/b", "a=b", "%20", "%", " ", "a b", "a+b", "é/日本", "{id}", "*", "[a]", "?", "a\\b", "a\nb",
    "a::b", "#", "'\"", ".hidden", "_SUCCESS", "a_$folder$", "DE", "de", "x" * 251, None,
]  # fmt: skip


@dataclass
class Sale:
    day: date
    is_paid: bool
    n: int


class Shop(RegisteredServer):
    def sale(self, n: int) -> Sale:
        return Sale(date(2026, 12, 1 + n % 2), n < 2, n)

    def table(self, days: list[Any]) -> pyarrow.Table:
        return pyarrow.table({"n": range(len(days)), "day": days})


def names_in(folder: Path) -> set[str]:
    return {str(path.parent.relative_to(folder)) for path in folder.rglob("*.*") if path.is_file()}


@pytest.mark.parametrize("suffix", ["parquet", "csv", "jsonl"])
def test_any_text_comes_back_from_its_folder(simulated: Client, tmp_path: Path, suffix: str) -> None:
    out, expected = tmp_path / "out", [(f"n{number}", text) for number, text in enumerate(TEXTS)]
    rows = [{"key": text, "n": name} for name, text in expected]
    simulated.run("write", rows, "letters.echo", into=Files(out / f"{{id}}.{suffix}", partition_by="key"))
    assert [path.name for path in tmp_path.iterdir()] == ["out"] and len(list(out.iterdir())) == len(TEXTS)

    read = [json.loads(outcome.payload) for outcome in simulated.run("read", Files(out), "letters.echo").outcomes()]
    assert sorted((row["n"], row["key"]) for row in read) == sorted(expected)
    format = suffix.removesuffix("l")
    table = pyarrow.dataset.dataset(out, format=format, partitioning="hive").to_table()
    assert sorted((row["n"], row["key"]) for row in table.to_pylist()) == sorted(expected)
    query = f"SELECT n, key FROM read_{format}('{out}/*/*.{suffix}', hive_partitioning = true)"
    assert sorted(duckdb.sql(query).fetchall()) == sorted(expected)


def test_the_folders_go_above_the_name_and_the_files_lack_their_columns(sim: Simulation, tmp_path: Path) -> None:
    sim.serve(Shop, name="shop")
    sink = Files(tmp_path / "part-{id}.parquet", partition_by=["day", "is_paid"])
    sim.client().run("job", range(4), "shop.sale", into=sink)
    assert names_in(tmp_path) == {f"day=2026-12-0{day}/is_paid={paid}" for day in (1, 2) for paid in ("true", "false")}
    assert {tuple(pyarrow.parquet.read_schema(path).names) for path in tmp_path.rglob("part-*.parquet")} == {("n",)}


@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_all_partitions_share_one_schema(simulated: Client, tmp_path: Path, suffix: str) -> None:
    rows = [{"day": 1, "a": 1, "b": None}, {"day": 2, "c": "x", "a": 1.5, "b": "y"}]
    simulated.run("job", rows, "letters.echo", into=Files(tmp_path / f"{{id}}.{suffix}", partition_by="day"))
    first, second = sorted(tmp_path.rglob(f"*.{suffix}"))
    if suffix == "csv":
        assert first.read_text().split()[0] == second.read_text().split()[0]
    else:
        assert pyarrow.parquet.read_schema(first) == pyarrow.parquet.read_schema(second)


@pytest.mark.parametrize(
    ("bad", "cause"),
    [
        ({"n": 0}, "has no column 'key'"),
        (7, "has no column 'key'"),
        ({"key": 1.5, "n": 0}, "needs text, integers"),
        ({"key": [1], "n": 0}, "needs text, integers"),
        ({"key": "é" * 126, "n": 0}, "too long"),
        ({"key": "/" * 84, "n": 0}, "too long"),
        ({"key": "a"}, "only the columns of partition_by"),
    ],
)
def test_a_result_without_a_partition_fails_alone(simulated: Client, tmp_path: Path, bad: Any, cause: str) -> None:
    rows = [json.dumps(row).encode() for row in ({"key": "a", "n": 1}, bad, {"key": "", "n": 2})]
    run = simulated.run(
        "job", rows, "letters.echo", into=Files(tmp_path / "{id}.parquet", partition_by="key"), max_failures=None
    )
    assert [(failure.sequence, cause in str(failure.error)) for failure in run.failures()] == [(1, True)]
    assert pyarrow.dataset.dataset(tmp_path, partitioning="hive").to_table().sort_by("n").to_pydict() == {
        "n": [1, 2],
        "key": ["a", None],
    }


@pytest.mark.parametrize("value", [datetime(2026, 12, 30, 1), Decimal("1.5"), b"bytes"])
def test_a_value_that_is_text_only_in_json_fails(simulated: Client, tmp_path: Path, value: Any) -> None:
    sink = Files(tmp_path / "{id}.jsonl", partition_by="key")
    [failure] = simulated.run("job", [{"key": value, "n": 1}], "letters.echo", into=sink, max_failures=None).failures()
    assert "needs text, integers" in str(failure.error) and not names_in(tmp_path)


@pytest.mark.parametrize("suffix", ["parquet", "jsonl"])
def test_returned_tables_are_partitioned(sim: Simulation, tmp_path: Path, suffix: str) -> None:
    sim.serve(Shop, name="shop")
    sink = Files(tmp_path / f"{{id}}.{suffix}", partition_by="day")
    run = sim.client().run("job", [[1, 2, 1], [], [0.5], [None]], "shop.table", into=sink, max_failures=None)
    assert [failure.sequence for failure in run.failures()] == [2]
    table = pyarrow.dataset.dataset(tmp_path, format=suffix.removesuffix("l"), partitioning="hive").to_table()
    assert [(row["day"], row["n"]) for row in table.to_pylist()] == [(1, 0), (1, 2), (2, 1), (None, 0)]


@pytest.mark.parametrize("name", ["all.csv", "{id}.txt", "{id}.png"])
def test_partitions_need_a_folder_of_rows(simulated: Client, tmp_path: Path, name: str) -> None:
    with pytest.raises(BadRequest, match="partition_by needs a folder"):
        simulated.run("job", [{"day": 1}], "letters.echo", into=Files(tmp_path / name, partition_by="day"))


@pytest.mark.parametrize("columns", ["", ["a", "a"], [1], {"a"}, "_day", ".day"])
def test_unusable_columns_are_refused(columns: Any) -> None:
    with pytest.raises(BadRequest, match="partition_by"):
        Files("out/{id}.csv", partition_by=columns)


def test_many_partitions_give_one_warning_that_names_the_column(simulated, tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(partitioning, "MANY_PARTITIONS", 5)
    rows = [{"day": number % 2, "user": number, "n": 0} for number in range(12)]
    simulated.run("job", rows, "letters.echo", into=Files(tmp_path / "{id}.jsonl", partition_by=["day", "user"]))
    [warning] = caplog.messages
    assert warning.endswith("fewer values than 'user'") and len(names_in(tmp_path)) == 12


def test_tables_and_lines_give_the_same_partitions() -> None:
    values = [TEXTS[:20] + ["", None], [0, -1, 2**40, None], [True, False, None], [date(2026, 1, 2), None], [None]]

    @random_examples(40)
    def check(seed: int) -> None:
        rng = Random(seed)
        columns = {name: rng.choices(rng.choice(values), k=30) for name in "abc"[: rng.randint(1, 3)]}
        partitioner = Partitioner(list(columns), Location("memory://out/{id}.csv", {}, is_output=True), "csv")
        table = pyarrow.table(columns | {"n": range(30)})
        lines = "".join(json.dumps(row, default=str) + "\n" for row in table.to_pylist()).encode()
        groups = partitioner.split_lines(lines, None).groups()
        expected = {partition: list(map(json.loads, group.splitlines())) for partition, group in groups.items()}

        if rng.random() < 0.5:
            table = table.set_column(0, "a", table["a"].dictionary_encode())
        cut = rng.randint(1, 29)
        pieces = [split_table(partitioner, piece) for piece in (table[:cut], table[cut:])]
        found = group_tables([piece.table for piece in pieces], [piece.partitions for piece in pieces])
        assert {partition: rows.to_pylist() for partition, rows in found} == expected

    check()


@pytest.mark.parametrize("column", [[1.0], [datetime(2026, 1, 1)], [b"a"], [[1]], [{"a": 1}], [Decimal(1)]])
def test_a_table_with_a_column_of_another_type_is_rejected(column: list) -> None:
    partitioner = Partitioner(["key"], Location("memory://out/{id}.csv", {}, is_output=True), "csv")
    with pytest.raises(ResultRejected, match="needs text, integers"):
        split_table(partitioner, pyarrow.table({"key": column, "n": [1]}))
