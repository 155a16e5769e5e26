"""Functions that take and return tables, between files. Most tests run as an ordinary job and as a direct one."""

from __future__ import annotations

import csv
import json
import sqlite3
import time
from datetime import date
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pandas
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm import Client, Files, Table
from palm.errors import ResultRejected, UnreadableRecord
from palm.named_jobs.table_results import compress_tables
from palm.payloads.table_codec import compress_stream, encode_table
from palm.testing import Simulation
from tests.connectors.table_servers import Tables, contents_of, every_type, read_output

Runner = partial[Any]
SINKS = ["out.parquet", "out/{id}.parquet"]


@pytest.fixture
def client(sim: Simulation, tmp_path: Path) -> Client:
    sim.serve(Tables, name="tables", allow_files=[tmp_path])
    return sim.client()


@pytest.fixture(params=["ordinary", "direct"])
def run(request: pytest.FixtureRequest, client: Client) -> Runner:
    return partial(client.run, "job", direct=request.param == "direct", max_failures=None)


def written(tmp_path: Path, sink: str) -> Any:
    return read_output(tmp_path / sink.partition("/")[0])


@pytest.mark.parametrize("sink", SINKS)
@pytest.mark.parametrize("function", ["same", "halves", "parse"])
def test_every_column_keeps_its_type_and_values(run: Runner, tmp_path: Path, function: str, sink: str) -> None:
    pq.write_table(every_type(25), tmp_path / "in.parquet", row_group_size=7)
    ledger = run(Files(tmp_path / "in.parquet", chunk=10), f"tables.{function}", into=Files(tmp_path / sink)).ledger
    assert (ledger.sent, ledger.delivered) == (3, 3)
    assert contents_of(written(tmp_path, sink)) == contents_of(every_type(25))


def test_a_slow_sink_gets_the_tables_of_many_commits_at_once(sim: Simulation, tmp_path: Path) -> None:
    class SlowFiles(Files):
        def write(self, output: Any) -> None:
            time.sleep(100)  # in simulated time
            super().write(output)

    table = pa.table({"id": range(2_000_000)})
    pq.write_table(table, tmp_path / "in.parquet", use_dictionary=False)
    sim.serve(Tables, name="tables", service_s=1)
    source, sink = Files(tmp_path / "in.parquet", chunk=65_536), SlowFiles(tmp_path / "out/{id}.parquet")
    sim.client().run("job", source, "tables.same", into=sink)
    assert written(tmp_path, "out") == table
    assert len(list(tmp_path.glob("out/*.parquet"))) == 2


def test_large_chunks_are_compressed_and_keep_their_values(client: Client, tmp_path: Path) -> None:
    table = every_type(3000)
    pq.write_table(table, tmp_path / "in.parquet")
    source = Files(tmp_path / "in.parquet", chunk=3000)
    [outcome] = client.run("job", source, "tables.same", into=Files(tmp_path / "out.parquet")).outcomes()
    assert contents_of(written(tmp_path, "out.parquet")) == contents_of(table)
    assert len(outcome.payload) < table.nbytes / 2
    assert contents_of(pa.ipc.open_stream(outcome.results[0]).read_all()) == contents_of(table)


@given(repeats=st.integers(1, 5000))
def test_a_stored_result_expands_at_most_eight_times(repeats: int) -> None:
    table = pa.table({"id": numpy.arange(60_000) // repeats})
    stored = compress_tables(encode_table(table))
    assert pa.ipc.open_stream(stored).read_all() == table
    assert table.nbytes <= 8 * len(stored)


def test_results_that_become_rows_are_stored_compressed(client: Client, tmp_path: Path) -> None:
    table = pa.table({"id": range(60_000)})
    [outcome] = client.run("job", [table], "tables.same", into=Files(tmp_path / "out.parquet")).outcomes()
    assert len(outcome.results[0]) < 0.6 * table.nbytes
    assert written(tmp_path, "out.parquet") == table


def test_results_are_not_compressed_if_any_sink_takes_their_bytes(client: Client, tmp_path: Path) -> None:
    table = pa.table({"id": range(60_000)})
    sinks = [Files(tmp_path / "out.parquet"), Files(tmp_path / "out/{id}.arrow")]
    client.run("job", [table], "tables.same", into=sinks)
    [file] = tmp_path.glob("out/*.arrow")
    assert file.read_bytes() == encode_table(table)


def test_a_stream_that_cannot_be_read_after_compression_stays_unchanged() -> None:
    zeros = encode_table(pa.table({"id": pa.repeat(0, 9_000_000)}))
    for payload in zeros, zeros[:1000], b"text":
        assert compress_stream(payload) is payload


def test_chunks_have_a_default_size(run: Runner, tmp_path: Path) -> None:
    pq.write_table(pa.table({"id": range(5000)}), tmp_path / "in.parquet")
    run(Files(tmp_path / "in.parquet"), "tables.size", into=Files(tmp_path / "out.parquet"))
    assert sorted(written(tmp_path, "out.parquet")["rows"].to_pylist()) == [904, 2048, 2048]


@pytest.mark.parametrize(
    ("chunk", "columns", "rows"), [(None, 16, [2, 4, 4, 4, 4]), (100, 15, [2, 4, 4, 4, 4]), (100, 16, [2, 16])]
)
def test_only_a_chosen_chunk_of_a_wide_table_reaches_sixteen_megabytes(run, tmp_path, chunk, columns, rows):
    numbers = {f"number{n}": range(18) for n in range(1, columns)}
    pq.write_table(pa.table({"text": ["x" * 2**20] * 18, **numbers}), tmp_path / "in.parquet")
    run(Files(tmp_path / "in.parquet", chunk=chunk), "tables.size", into=Files(tmp_path / "out.parquet"))
    assert sorted(written(tmp_path, "out.parquet")["rows"].to_pylist()) == rows


@pytest.mark.parametrize("direct", [False, True])
def test_an_oversized_table_names_a_remedy_that_works(sim, tmp_path, direct, monkeypatch):
    monkeypatch.setattr("palm.runtime.user_code.results.outcomes.MAX_RESULTS_BYTES", 20_000)  # a direct job's limit

    class Limited(Tables):
        max_payload_bytes = 20_000

    def failures_with(chunk):
        source = Files(tmp_path / "in.parquet", chunk=chunk)
        return list(
            sim.client().run(f"job{chunk}", source, "limited.tensors", direct=direct, max_failures=None).failures()
        )

    sim.serve(Limited, name="limited", allow_files=[tmp_path])
    pq.write_table(pa.table({"id": range(1000)}), tmp_path / "in.parquet")
    [failure] = failures_with(1000)
    assert "a new job with a smaller chunk=" in str(failure.error)
    assert failures_with(250) == []


def test_a_whole_file_arrives_unchanged(run: Runner, tmp_path: Path) -> None:
    with pa.ipc.new_stream(str(tmp_path / "in.arrows"), every_type(0).schema) as writer:
        writer.write_table(every_type(3000))
    assert run(Files(tmp_path / "in.arrows"), "tables.same", into=Files(tmp_path / "out.parquet")).ledger.sent == 1
    assert contents_of(written(tmp_path, "out.parquet")) == contents_of(every_type(3000))


def test_columns_of_folders_are_part_of_a_chunk(run: Runner, tmp_path: Path) -> None:
    table = pa.table({"id": [1, 2, 3], "year": [2025, 2026, None], "city": ["a/b", "c", "c"]})
    pq.write_to_dataset(table, tmp_path / "in", ["year", "city"])
    run(Files(tmp_path / "in"), "tables.same", into=Files(tmp_path / "out.parquet"))
    assert written(tmp_path, "out.parquet").equals(table)


def test_csv_has_text_columns_apart_from_its_types(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "in.csv").write_text("id;zip;price;day\n1;007;1,50;2.1.2024\nx;1;1;\n3;;;\n")
    source = Files(tmp_path / "in.csv", types={"id": int, "price": Decimal, "day": date})
    [failure] = run(source, "tables.same", into=Files(tmp_path / "out.parquet")).failures()
    assert (failure.id, type(failure.error)) == ("in.csv:3", UnreadableRecord)
    assert written(tmp_path, "out.parquet").to_pylist() == [
        {"id": 1, "zip": "007", "price": Decimal("1.5"), "day": date(2024, 1, 2)},
        {"id": 3, "zip": "", "price": None, "day": None},
    ]


def test_json_lines_that_are_not_rows_fail_alone(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "in.jsonl").write_text('{"id":1,"at":"2024-01-02"}\n5\n\n{\n{"id":2,"tags":["a"]}\n{"id":"\\ud800"}\n')
    failures = run(Files(tmp_path / "in.jsonl"), "tables.same", into=Files(tmp_path / "out.parquet")).failures()
    assert [failure.id for failure in failures] == ["in.jsonl:2", "in.jsonl:4", "in.jsonl:6"]
    rows = [{"id": 1, "at": "2024-01-02", "tags": None}, {"id": 2, "at": None, "tags": ["a"]}]
    assert written(tmp_path, "out.parquet").to_pylist() == rows


@pytest.mark.parametrize("sink", ["out.{}", "out/{{id}}.{}"])
def test_a_table_gives_its_rows_to_text_files(run: Runner, tmp_path: Path, sink: str) -> None:
    table = every_type(2).select(["id", "uint64", "time", "decimal", "text", "bytes", "list", "map"])
    pq.write_table(table, tmp_path / "in.parquet")
    sinks = [Files(tmp_path / sink.format(suffix)) for suffix in ("jsonl", "csv")]
    run(Files(tmp_path / "in.parquet"), "tables.same", into=sinks)
    [lines], [cells] = tmp_path.rglob("*.jsonl"), tmp_path.rglob("*.csv")
    assert json.loads(lines.read_text().splitlines()[1]) == {
        "id": 1, "uint64": 2**64 - 1, "time": "00:00:00.000000002", "decimal": "-0.01", "text": "Zoë", "bytes": "/w==",
        "list": [1, None], "map": {},
    }  # fmt: skip
    first = ["0", "0", "00:00:00.000000001", "1.50", "", "", "[]", '{"k":1}']
    assert list(csv.reader(cells.read_text().splitlines()))[:2] == [table.column_names, first]


def test_nan_is_text_in_csv_and_fails_in_json_lines(run: Runner, tmp_path: Path) -> None:
    pq.write_table(pa.table({"x": [float("nan")]}), tmp_path / "in.parquet")
    sinks = [Files(tmp_path / "out.csv"), Files(tmp_path / "out.jsonl")]
    [failure] = run(Files(tmp_path / "in.parquet"), "tables.same", into=sinks).failures()
    assert "JSON cannot represent nan" in str(failure.error)
    assert (tmp_path / "out.csv").read_text().split() == ["x", "NaN"]


def test_other_sinks_and_outcomes_get_the_stream(client: Client, tmp_path: Path, caplog: Any) -> None:
    pq.write_table(table := pa.table({"id": [1, 2]}), tmp_path / "in.parquet")
    sinks = [Files(tmp_path / "out/{id}.arrows"), Table("results", url=f"sqlite:///{tmp_path}/db")]
    finished = client.run("job", Files(tmp_path / "in.parquet", chunk=1), "tables.same", into=sinks, returns=pa.Table)
    assert pa.concat_tables(outcome.results[0] for outcome in finished.outcomes()).equals(table)
    stored = {value for (value,) in sqlite3.connect(tmp_path / "db").execute("SELECT value FROM results")}
    assert len(stored) == 2 and stored == {file.read_bytes() for file in (tmp_path / "out").iterdir()}
    assert caplog.text.count("stores each table") == 1


@pytest.mark.parametrize("sink", SINKS)
def test_a_failed_chunk_names_its_rows_and_can_be_retried(
    run: Runner, client: Client, tmp_path: Path, sink: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pq.write_table(every_type(25), tmp_path / "in.parquet")
    job = partial(run, Files(tmp_path / "in.parquet", chunk=10), "tables.picky", into=Files(tmp_path / sink))
    monkeypatch.setattr(Tables, "refused", 12)
    assert [failure.id for failure in job().failures()] == ["in.parquet:11-20"]
    monkeypatch.setattr(Tables, "refused", -1)
    client.named_jobs.retry("job")
    assert job().ledger.delivered == 3
    assert contents_of(written(tmp_path, sink)) == contents_of(every_type(25))


@pytest.mark.parametrize("sink", SINKS)
def test_the_first_values_settle_each_type(run: Runner, tmp_path: Path, sink: str) -> None:
    columns = [pa.array([], pa.string()), pa.nulls(1), pa.array([0.5], pa.float32()), [2], [0.1], ["3"], [0.25]]
    (tmp_path / "in").mkdir()
    for id, column in enumerate(columns):
        extra = {"new": ["a"]} if id == 6 else {}
        pq.write_table(pa.table({"id": [id] * len(column), "x": column} | extra), tmp_path / f"in/{id}.parquet")
    failures = list(run(Files(tmp_path / "in"), "tables.same", into=Files(tmp_path / sink), window=1).failures())
    assert [(failure.id, type(failure.error)) for failure in failures] == [
        ("4.parquet:1-1", ResultRejected),
        ("5.parquet:1-1", ResultRejected),
    ]
    table = written(tmp_path, sink)
    assert table.schema.field("x").type == pa.float32()
    assert table.to_pydict() == {"id": [1, 2, 3, 6], "x": [None, 0.5, 2, 0.25], "new": [None, None, None, "a"]}


def test_pandas_keeps_integers_that_have_nulls(run: Runner, tmp_path: Path) -> None:
    large = 2**53 + 1
    columns = {"n": [large, None], "list": [[large, None], []], "struct": [{"n": large}, None], "tags": [["a"], []]}
    pq.write_table(table := pa.table({"id": [0, 1], **columns}), tmp_path / "in.parquet")
    run(Files(tmp_path / "in.parquet"), "tables.frame", into=Files(tmp_path / "out.parquet"))
    assert contents_of(written(tmp_path, "out.parquet")) == contents_of(table)


@pytest.mark.parametrize("function", ["odd", "indexed"])
def test_only_a_named_index_is_written(run: Runner, tmp_path: Path, function: str) -> None:
    frame = pandas.DataFrame({"id": range(10), "x": 1.5}, index=[7, 3, 9, 0, 1, 2, 4, 5, 6, 8])
    frame.to_parquet(tmp_path / "in.parquet")
    run(Files(tmp_path / "in.parquet"), f"tables.{function}", into=Files(tmp_path / "out.parquet"))
    ids = [1, 2, 5, 6, 9] if function == "odd" else list(range(10))
    assert written(tmp_path, "out.parquet").to_pydict() == {"id": ids, "x": [1.5] * len(ids)}


def test_a_frame_can_have_a_column_of_vectors(run: Runner, tmp_path: Path) -> None:
    pq.write_table(pa.table({"id": [1, 2]}), tmp_path / "in.parquet")
    run(Files(tmp_path / "in.parquet"), "tables.embed", into=Files(tmp_path / "out.parquet"))
    assert written(tmp_path, "out.parquet")["vector"].type == pa.list_(pa.float32())


@pytest.mark.parametrize("sink", SINKS)
def test_an_array_becomes_a_list_of_its_own_type(run: Runner, tmp_path: Path, sink: str) -> None:
    (tmp_path / "in.txt").write_text("".join(f"{number}\n" for number in range(9)))
    run(Files(tmp_path / "in.txt"), "tables.vectors", into=[Files(tmp_path / sink), Files(tmp_path / "out.jsonl")])
    expected = pa.array([[number, 0.1] for number in range(9)], pa.list_(pa.float32()))
    column = written(tmp_path, sink)["value"]
    assert (column.type, sorted(column.to_pylist())) == (expected.type, expected.to_pylist())
    lines = (tmp_path / "out.jsonl").read_text().splitlines()
    assert sorted(json.loads(line)["value"] for line in lines) == expected.to_pylist()


@pytest.mark.parametrize(
    ("name", "chunk", "warnings"), [("a.csv", None, 1), ("a.jsonl", None, 1), ("a.txt", None, 0), ("a.jsonl", 5, 0)]
)
def test_rows_for_a_text_parameter_get_one_warning(
    run: Runner, tmp_path: Path, caplog: Any, name: str, chunk: int | None, warnings: int
) -> None:
    for prefix in "12":
        (tmp_path / f"{prefix}{name}").write_text('{"text":1}\n' * 3)
    run(Files(tmp_path / f"*{name}", chunk=chunk), "tables.text", into=Files(tmp_path / "out"))
    assert caplog.text.count("tables.text takes a str") == warnings


def test_a_named_tuple_in_one_column_gets_one_warning(run: Runner, tmp_path: Path, caplog: Any) -> None:
    (tmp_path / "in.txt").write_text("1\n2\n")
    run(Files(tmp_path / "in.txt"), "tables.pair", into=[Files(tmp_path / "out.csv"), Files(tmp_path / "out.jsonl")])
    assert caplog.text.count("return a dataclass") == 1


def test_tables_are_added_to_partitions_and_replace_them(run: Runner, client: Client, tmp_path: Path) -> None:
    def day(number: int, rows: int, first: int) -> Any:
        return every_type(rows, first).append_column("day", pa.array([number] * rows))

    (tmp_path / "in").mkdir()
    source = partial(Files, tmp_path / "in", chunk=3, incremental=True)
    sink = partial(Files, tmp_path / "out/{id}.parquet", partition_by="day")
    pq.write_table(pa.concat_tables([day(1, 4, 0), day(2, 4, 4)]), tmp_path / "in/b.parquet")
    run(source(), "tables.same", into=sink())
    pq.write_table(day(2, 4, 8), tmp_path / "in/a.parquet")
    assert run(source(), "tables.same", into=sink()).ledger.delivered == 5
    assert contents_of(read_output(tmp_path / "out/day=2")) == contents_of(every_type(8, 4))

    pq.write_table(day(2, 2, 100), tmp_path / "corrected.parquet")
    client.run("fix", Files(tmp_path / "corrected.parquet"), "tables.same", into=sink(replace=True), **run.keywords)
    assert contents_of(read_output(tmp_path / "out/day=1")) == contents_of(every_type(4))
    assert contents_of(read_output(tmp_path / "out/day=2")) == contents_of(every_type(2, 100))


def test_floats_with_17_digits_stay_floats(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "in.jsonl").write_text('{"id":1,"x":0.10000000000000001,"exact":1234567890123456.78}\n')
    run(Files(tmp_path / "in.jsonl"), "tables.same", into=Files(tmp_path / "out.parquet"))
    assert written(tmp_path, "out.parquet").to_pylist() == [
        {"id": 1, "x": 0.1, "exact": Decimal("1234567890123456.78")}
    ]


@pytest.mark.parametrize("options", [{}, {"partition_by": "day"}])
def test_files_may_have_different_categories(run: Runner, tmp_path: Path, options: dict[str, str]) -> None:
    (tmp_path / "in").mkdir()
    for first in (0, 100, 200):
        ids = range(first, first + 100)
        frame = pandas.DataFrame({"id": ids, "day": 1, "kind": pandas.Categorical(map(str, ids))})
        frame.to_parquet(tmp_path / f"in/{first}.parquet")
    run(Files(tmp_path / "in"), "tables.same", into=Files(tmp_path / "out/{id}.parquet", **options))
    assert sorted(map(int, pq.read_table(tmp_path / "out")["kind"].to_pylist())) == list(range(300))


@pytest.mark.parametrize("sink", SINKS)
def test_a_column_of_tensors_keeps_its_shape(run: Runner, client: Client, tmp_path: Path, sink: str) -> None:
    pq.write_table(pa.table({"id": range(5)}), tmp_path / "in.parquet")
    run(Files(tmp_path / "in.parquet", chunk=2), "tables.tensors", into=Files(tmp_path / sink))
    source = Files(tmp_path / sink.partition("/")[0], chunk=2)
    client.run("copy", source, "tables.same", into=Files(tmp_path / "copy.parquet"), **run.keywords)
    images = pq.read_table(tmp_path / "copy.parquet")["image"].combine_chunks().to_numpy_ndarray()
    assert (images.shape, str(images.dtype), images.sum()) == ((5, 2, 3), "float32", 30)
