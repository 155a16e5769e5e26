"""A column without values is written with the source's type, and settles nothing."""

from __future__ import annotations

from datetime import date, time
from decimal import Decimal
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import duckdb
import pandas
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq
import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from palm import Client, Files
from palm.testing import Simulation
from tests.connectors.table_servers import Tables
from tests.support.examples import scaled

FULL = pa.table(
    {
        "tip": [1.5], "float32": pa.array([0.5], "float32"), "count": [1], "flag": [True], "text": ["a"],
        "bytes": [b"a"], "day": [date(2026, 1, 2)], "time": [time(1)], "price": [Decimal("1.50")], "tags": [["a"]],
        "struct": [{"a": 0.5}], "at": pa.array([1], pa.timestamp("us", "UTC")),
    }
)  # fmt: skip
EMPTY = pa.Table.from_pylist([{}], FULL.schema)
HIVE = pyarrow.dataset.partitioning(pa.schema({"id": pa.int64()}), flavor="hive")
both_kinds = pytest.mark.parametrize("direct", [False, True])


class Tips(Tables):
    def labelled(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame[["id"]].assign(tip=[None if tip != tip else "small" for tip in frame["tip"]])

    def thirds(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame[["id"]].assign(count=frame["count"].astype(float) / 3)

    def thirds_by_cell(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame[["id"]].assign(count=[None if pandas.isna(cell) else cell / 3 for cell in frame["count"]])

    def without_empty(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        """`reindex` brings each column back as floats, whatever its type was."""
        return frame.dropna(axis="columns").reindex(columns=[*frame.columns, "new"])

    def thirds_in_arrow(self, frame: pandas.DataFrame) -> pa.Table:
        return pa.Table.from_pandas(self.thirds(frame)).replace_schema_metadata()

    def parsed(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.assign(count=pandas.to_numeric(frame["count"]).astype(float))

    def parsed_by_cell(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.assign(count=[float(cell) if cell else None for cell in frame["count"]])

    def rebuilt(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.assign(count=[cell or None for cell in frame["count"]]).astype({"count": "string"})

    def row(self, row: dict[str, Any]) -> dict[str, Any]:
        return row

    def doubled(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.assign(twice=2 * frame["tip"])

    def doubled_in_arrow(self, frame: pandas.DataFrame) -> pa.Table:
        return pa.Table.from_pandas(self.doubled(frame)).replace_schema_metadata()


def start(sim: Simulation, folder: Path) -> Client:
    sim.serve(Tips, name="tips", instances=2, allow_files=[folder])
    return sim.client()


def run_nights(client: Client, folder: Path, nights: Any, route: Any, sink: Files, direct: bool) -> None:
    """Each night adds a file for each of its tables, and runs the job."""
    for night, tables in enumerate(nights):
        for id, table in enumerate(tables, 10 * night):
            pq.write_table(table.append_column("id", [[id]]), folder / f"{id:02}.parquet")
        source = Files(folder / "*.parquet", incremental=len(nights) > 1)
        assert list(client.run("job", source, route, into=sink, direct=direct, max_failures=None).failures()) == []


def warnings_in(caplog: Any) -> list[str]:
    return [message for message in caplog.messages if "the earlier files" in message or "lack the column" in message]


@both_kinds
@settings(max_examples=scaled(6), phases=[Phase.explicit, Phase.generate], suppress_health_check=list(HealthCheck))
@given(
    nights=st.lists(st.lists(st.sampled_from([EMPTY, FULL]), min_size=1, max_size=2), min_size=1, max_size=3),
    stages=st.integers(1, 2),
    options=st.sampled_from([{}, {"partition_by": "id"}]),
)
@example(nights=[[EMPTY], [FULL]], stages=1, options={})
def test_all_files_have_one_schema_wherever_the_values_begin(caplog, direct, nights, stages, options) -> None:
    caplog.clear()
    with TemporaryDirectory() as name:
        folder = Path(name)
        with Simulation(seed=1) as sim:
            sink = Files(folder / "out/{id}.parquet", **options)
            run_nights(start(sim, folder), folder, nights, ["tips.frame"] * stages, sink, direct)
        first, *others = [pq.read_schema(file).types for file in folder.glob("out/**/*.parquet")]
        rows = pq.read_table(folder / "out", partitioning=HIVE).sort_by("id").drop_columns("id").to_pylist()
    assert pa.null() not in first and all(types == first for types in others)
    assert rows == [table.to_pylist()[0] for tables in nights for table in tables]
    assert warnings_in(caplog) == []


@both_kinds
@pytest.mark.parametrize(
    ("nights", "name", "options"),
    [
        ([[EMPTY, FULL]], "all", {}),
        ([[EMPTY, FULL]], "{id}", {}),
        ([[EMPTY], [FULL]], "{id}", {}),
        ([[EMPTY], [FULL]], "{id}", {"partition_by": "id"}),
    ],
)
def test_a_later_chunk_of_another_type_succeeds(sim, tmp_path, caplog, monkeypatch, direct, nights, name, options):
    monkeypatch.setattr("palm.direct.worker.outputs.BATCH_ROWS", 1)
    sink = Files(tmp_path / f"out/{name}.parquet", **options)
    run_nights(start(sim, tmp_path), tmp_path, nights, "tips.labelled", sink, direct)
    files = list(map(str, tmp_path.glob("out/**/*.parquet")))
    types = {pq.read_schema(file).field("tip").type for file in files}
    assert ["may convert" in warning for warning in warnings_in(caplog)] == [True] * (len(types) - 1)
    assert set(pq.read_table(tmp_path / "out", schema=pa.schema({"tip": "string"}))["tip"].to_pylist()) == {
        None,
        "small",
    }


@both_kinds
@settings(max_examples=scaled(6), phases=[Phase.explicit, Phase.generate], suppress_health_check=list(HealthCheck))
@given(
    counts=st.permutations([None, 3, 100]),
    number=st.sampled_from([pa.int64(), pa.uint8(), pa.float32(), pa.float64(), pa.decimal128(9, 0)]),
    options=st.sampled_from([{}, {"partition_by": "id"}]),
)
@example(counts=[None, 100], number=pa.int64(), options={"partition_by": "id"})
def test_floats_that_are_made_from_any_number_are_not_rounded(caplog, direct, counts, number, options) -> None:
    caplog.clear()
    nights = [[pa.table({"count": pa.array([count], number)})] for count in counts]
    with TemporaryDirectory() as name:
        folder = Path(name)
        with Simulation(seed=1) as sim:
            sink = Files(folder / "out/{id}.parquet", **options)
            run_nights(start(sim, folder), folder, nights, "tips.thirds", sink, direct)
        with duckdb.connect() as database:
            rows = database.execute(
                "SELECT count FROM read_parquet(?) ORDER BY id", [f"{name}/out/**/*.parquet"]
            ).fetchall()
    assert rows == [(count and count / 3,) for count in counts]
    assert warnings_in(caplog) == []


@both_kinds
def test_nan_in_a_column_that_is_not_a_number_does_not_make_it_one(sim, tmp_path, direct) -> None:
    nights = [[table.drop_columns(["text", "price"])] for table in (EMPTY, FULL)]
    sink = Files(tmp_path / "out/{id}.parquet", partition_by="id")
    run_nights(start(sim, tmp_path), tmp_path, nights, "tips.without_empty", sink, direct)
    lake = pq.read_table(tmp_path / "out", partitioning=HIVE).sort_by("id")
    assert lake.field("new").equals(pa.field("new", pa.null()), check_metadata=True)
    assert lake.drop_columns(["id", "new"]).to_pylist() == [table.to_pylist()[0] for [table] in nights]


@both_kinds
@pytest.mark.parametrize("is_retry", [False, True])
@pytest.mark.parametrize(("function", "warnings"), [("thirds_by_cell", 1), ("thirds", 0), ("thirds_in_arrow", 0)])
def test_a_wrong_type_changes_no_published_file(
    sim, tmp_path, caplog, monkeypatch, direct, is_retry, function, warnings
):
    client, out = start(sim, tmp_path), tmp_path / "out"
    source, sink = Files(tmp_path / "*.parquet", incremental=not is_retry), Files(out / "{id}.parquet")
    run = partial(
        client.run, "job", source, ["tips.picky", f"tips.{function}"], into=sink, direct=direct, max_failures=None
    )
    add_values = partial(pq.write_table, FULL.append_column("id", [[1]]), tmp_path / "1.parquet")
    pq.write_table(EMPTY.append_column("id", [[0]]), tmp_path / "0.parquet")
    if is_retry:
        add_values()
    monkeypatch.setattr(Tables, "refused", 1)
    run()
    [file] = out.glob("*.parquet")
    published = file.read_bytes()

    monkeypatch.setattr(Tables, "refused", -1)
    if is_retry:
        client.named_jobs.retry("job")
    else:
        add_values()
    run()
    assert file.read_bytes() == published
    assert ["'count' (int64, now double)" in warning for warning in warnings_in(caplog)] == [True] * warnings
    schema = pa.schema({"count": "double"}) if warnings else None
    assert pandas.read_parquet(out, schema=schema)["count"].sum() == 1 / 3


@both_kinds
@pytest.mark.parametrize("function", ["frame", "same", "parse", "row"])
def test_a_provisional_type_settles_nothing_in_the_next_layer(sim, tmp_path, direct, function) -> None:
    client = start(sim, tmp_path)
    layers = [("in", "thirds_by_cell", "bronze"), ("bronze", function, "silver")]
    (tmp_path / "in").mkdir()
    for id, table in enumerate([EMPTY, FULL]):
        pq.write_table(table.append_column("id", [[id]]), tmp_path / f"in/{id}.parquet")
        for folder, stage, name in layers:
            source = Files(tmp_path / folder / "*.parquet", incremental=True, chunk=1 if stage == "parse" else None)
            sink = Files(tmp_path / name / "{id}.parquet")
            assert (
                list(client.run(name, source, f"tips.{stage}", into=sink, direct=direct, max_failures=None).failures())
                == []
            )
    columns = [pq.read_table(file)["count"] for file in tmp_path.glob("silver/*.parquet")]
    assert {column[0].as_py() for column in columns} == {None, 1 / 3}
    assert function == "row" or pa.null() not in [column.type for column in columns]


def test_a_compacted_file_keeps_its_values_despite_the_note_of_its_first_part(sim, tmp_path) -> None:
    client = start(sim, tmp_path)
    run_nights(client, tmp_path, [[EMPTY], [FULL]], "tips.frame", Files(tmp_path / "out/{id}.parquet"), direct=False)
    compacted = pq.read_table(tmp_path / "out")
    assert compacted.field("tip").metadata
    pq.write_table(compacted, tmp_path / "all.parquet", row_group_size=1)
    client.run("copy", Files(tmp_path / "all.parquet", chunk=1), "tips.same", into=Files(tmp_path / "copy.parquet"))
    assert pq.read_table(tmp_path / "copy.parquet").sort_by("id").equals(compacted)


@both_kinds
def test_a_retry_knows_the_type_without_reading_the_source(sim, tmp_path, monkeypatch, direct) -> None:
    pq.write_table(EMPTY.append_column("id", [[0]]), tmp_path / "in.parquet")
    client = start(sim, tmp_path)
    for refused in 0, -1:
        monkeypatch.setattr(Tables, "refused", refused)
        source, sink = Files(tmp_path / "in.parquet"), Files(tmp_path / "out/{id}.parquet")
        client.run("job", source, ["tips.picky", "tips.frame"], into=sink, direct=direct, max_failures=None)
        client.named_jobs.retry("job")
    assert pq.read_table(tmp_path / "out")["tip"].type == pa.float64()


@pytest.mark.parametrize(("function", "warnings"), [("doubled", 1), ("doubled_in_arrow", 0)])
def test_a_direct_job_warns_of_a_new_column_that_starts_empty(sim, tmp_path, caplog, monkeypatch, function, warnings):
    monkeypatch.setattr("palm.direct.worker.outputs.BATCH_ROWS", 1)
    pq.write_table(pa.concat_tables([EMPTY, FULL]), tmp_path / "in.parquet")
    source, sink = Files(tmp_path / "in.parquet", chunk=1), Files(tmp_path / "out/{id}.parquet")
    start(sim, tmp_path).run("job", source, f"tips.{function}", into=sink, direct=True)
    assert ["'twice'" in warning for warning in warnings_in(caplog)] == [True] * warnings


@both_kinds
def test_a_warning_about_the_schema_of_partitions_names_the_job(sim, tmp_path, caplog, direct) -> None:
    sink = Files(tmp_path / "out/{id}.parquet", partition_by="id")
    run_nights(start(sim, tmp_path), tmp_path, [[EMPTY], [FULL]], "tips.doubled", sink, direct)
    [warning] = warnings_in(caplog)
    assert warning.startswith("job 'job': ")


def test_a_replacement_warns_of_a_wrong_provisional_type_in_other_partitions(sim, tmp_path, caplog) -> None:
    client, sink = start(sim, tmp_path), Files(tmp_path / "out/{id}.parquet", partition_by="id", replace=True)
    for id, count in enumerate(["", "18"]):
        (tmp_path / f"{id}.csv").write_text(f"id,count\n{id},{count}\n")
        client.run(f"day-{id}", Files(tmp_path / f"{id}.csv", types={"count": int}), "tips.thirds_by_cell", into=sink)
    [warning] = [message for message in caplog.messages if "the other partitions" in message]
    assert "'count' (int64, now double)" in warning and "union_by_name" not in warning
    frame = pandas.read_parquet(tmp_path / "out", schema=pa.schema({"count": "double"}))
    assert frame["count"].dropna().tolist() == [6]


def run_text_nights(sim, folder, cells, function, direct, format="csv", **options) -> None:
    client = start(sim, folder)
    for id, cell in enumerate(cells):
        path, frame = folder / f"{id}.{format}", pandas.DataFrame({"id": [id], "count": [cell]})
        if format == "csv":
            frame.to_csv(path, index=False)
        elif format == "jsonl":
            frame.to_json(path, orient="records", lines=True)
        else:
            frame.to_parquet(path)
        source, sink = Files(folder / f"*.{format}", incremental=True, **options), Files(folder / "out/{id}.parquet")
        client.run("job", source, f"tips.{function}", into=sink, direct=direct, max_failures=None)


@both_kinds
@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet"])
@settings(max_examples=scaled(6), phases=[Phase.explicit, Phase.generate], suppress_health_check=list(HealthCheck))
@given(cells=st.permutations(["", "19.99", "5"]), function=st.sampled_from(["parsed", "parsed_by_cell"]))
@example(cells=["", "19.99", "5"], function="parsed_by_cell")
def test_numbers_parsed_from_text_do_not_merge_as_text(direct, format, cells, function) -> None:
    with TemporaryDirectory() as name:
        with Simulation(seed=1) as sim:
            run_text_nights(sim, Path(name), cells, function, direct, format)
        with duckdb.connect() as database:
            merged = database.read_parquet(f"{name}/out/*.parquet", union_by_name=True)
            assert merged.max("count").fetchall() == [(19.99,)]


@both_kinds
@pytest.mark.parametrize(
    ("function", "options", "last"),
    [("parsed", {"types": {"count": float}}, 1.5), ("frame", {"nulls": [""]}, "1.5"), ("rebuilt", {}, "1.5")],
)
def test_a_csv_column_with_a_type_may_start_empty(sim, tmp_path, caplog, direct, function, options, last) -> None:
    run_text_nights(sim, tmp_path, ["", "1.5"], function, direct, **options)
    assert pq.read_table(tmp_path / "out").sort_by("id")["count"].to_pylist() == [None, last]
    assert warnings_in(caplog) == []
