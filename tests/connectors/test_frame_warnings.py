"""The warnings about data frames: when they appear, when they do not, and that their remedies work."""

from __future__ import annotations

import logging
import shlex
from pathlib import Path
from typing import Any

import pandas
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from palm.cli import job
from palm.cli.parser import CommandParser
from palm.testing import Simulation
from tests.connectors.frame_jobs import FrameJobs, pasted_options

DAYS = pandas.date_range("2026-12-01", periods=3)


@pytest.fixture(params=["ordinary", "direct"])
def jobs(request: pytest.FixtureRequest, sim: Simulation, tmp_path: Path) -> FrameJobs:
    return FrameJobs(sim, tmp_path, direct=request.param == "direct")


def write(jobs: FrameJobs, name: str, text: str) -> None:
    (jobs.folder / name).parent.mkdir(parents=True, exist_ok=True)
    (jobs.folder / name).write_text(text)


def pasted_flags(warning: str) -> list[str]:
    return shlex.split(warning.split("`")[1])


def parse_flags(flags: list[str]) -> Any:
    job.add_arguments(parser := CommandParser())
    return parser.parse_args(["shop.total", *flags])


# -- once in a job's life ---------------------------------------------------------------------------------------------


def test_each_column_is_named_on_one_night_only(jobs: FrameJobs) -> None:
    suggested = []
    for night, rows in enumerate(["1,1\n,1", "2,2\n,2", "3,", "4,"]):
        for part in "ab":
            write(jobs, f"in/{night}{part}.csv", f"a,b\n{rows}\n")
        suggested.append([pasted_options(text) for text in jobs.start("in/*.csv", name="nights", incremental=True)])
    assert suggested == [[{"types": {"a": float}}], [], [{"types": {"b": float}}], []]
    assert jobs.start("in/*.csv", name="another")


def test_warnings_can_be_switched_off(jobs: FrameJobs, caplog: pytest.LogCaptureFixture) -> None:
    write(jobs, "in.csv", "a,b\n1,1\n,1\n")
    caplog.set_level(logging.ERROR, "palm.client.data")
    assert not jobs.start("in.csv")


# -- numbers in CSV ---------------------------------------------------------------------------------------------------


def test_folders_of_csv_files_are_numbers_unless_they_have_leading_zeros(jobs: FrameJobs) -> None:
    for folder in "in/year=2025/month=12", "in/year=2026/month=01":
        write(jobs, f"{folder}/a.csv", "name\nada\n")
    assert not jobs.start("in/**/*.csv")
    assert {(row["year"], row["month"]) for row in jobs.rows()} == {(2025, "12"), (2026, "01")}


def test_declared_text_and_other_text_stay_text(jobs: FrameJobs) -> None:
    write(jobs, "in.csv", "id,zip,paid,day\n1,01234,True,2026-12-01\n")
    assert not jobs.start("in.csv", types={"id": str})
    assert jobs.rows() == [{"id": "1", "zip": "01234", "paid": "True", "day": "2026-12-01"}]


def test_types_that_no_file_uses_are_named(jobs: FrameJobs) -> None:
    write(jobs, "in/day=1/a.jsonl", '{"price": "1.5"}\n')
    [warning] = jobs.start("in/*/*", types={"day": str, "price": float})
    assert "types= has no effect on 'price' in" in warning
    assert not jobs.start("in/*/*", lambda frame: frame.astype({"price": float}), types={"day": str})
    assert jobs.rows() == [{"price": 1.5, "day": "1"}]
    write(jobs, "in/day=1/b.csv", "price\n2\n")
    assert not jobs.start("in/*/*", types={"day": str, "price": float}, suffix="jsonl")


@pytest.mark.parametrize("text", ["price", "price=double,id=int", "price=float,id", ""])
def test_invalid_types_are_a_usage_error(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_flags(["--types", text])
    assert "float" in capsys.readouterr().err


# -- missing integers -------------------------------------------------------------------------------------------------


def test_suggested_cast_keeps_the_rows_with_a_missing_integer(jobs: FrameJobs) -> None:
    pq.write_table(pa.table({"id": range(4), "code": [500, 404, None, None]}), jobs.folder / "in.parquet")
    [warning] = jobs.start("in.parquet", lambda df: df[df.code != 404], chunk=1)
    assert [row["id"] for row in jobs.rows()] == [0]
    cast = warning.partition("df = ")[2].partition(". ")[0]
    jobs.start("in.parquet", lambda df: df[eval(cast).code != 404], chunk=1)
    assert [row["id"] for row in jobs.rows()] == [0, 2, 3]


def test_suggested_type_keeps_the_csv_rows_with_a_missing_integer(jobs: FrameJobs) -> None:
    write(jobs, "in.csv", "id,code\na,404\nb,\n")
    [warning] = jobs.start("in.csv")
    assert dict(parse_flags(pasted_flags(warning)).types) == {"code": float}
    assert not jobs.start("in.csv", lambda df: df[df.code != 404], **pasted_options(warning))
    assert jobs.rows() == [{"id": "b", "code": None}]


@pytest.mark.parametrize("select", [None, ["code"]])
def test_column_that_pandas_reads_as_nullable_too_is_quiet(jobs: FrameJobs, select: list[str] | None) -> None:
    pandas.DataFrame({"id": 1, "code": [1, None]}, dtype="Int64").to_parquet(jobs.folder / "in.parquet")
    assert not jobs.start("in.parquet", select=select)


# -- the index --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("index", [DAYS, pandas.RangeIndex(1, 4, name="index"), [101, 205, 307], range(501, 504)])
def test_index_that_is_not_read_arrives_after_reset_index(jobs: FrameJobs, index: Any) -> None:
    frame = pandas.DataFrame({"x": 1.5}, index=index)
    frame.to_parquet(jobs.folder / "in.parquet")
    [warning] = jobs.start("in.parquet", chunk=1)
    assert "df.reset_index().to_parquet" in warning
    frame.reset_index().to_parquet(jobs.folder / "in.parquet")
    assert not jobs.start("in.parquet")
    assert [row["index"] for row in jobs.rows()] == list(index)


def test_named_index_must_be_selected_and_returned(jobs: FrameJobs) -> None:
    pandas.DataFrame({"x": 1.5}, index=DAYS.rename("day")).to_parquet(jobs.folder / "in.parquet")
    for warnings in jobs.start("in.parquet", lambda df: df[["x"]], chunk=1), jobs.start("in.parquet", select=["x"]):
        assert len(warnings) == 1 and "index ('day')" in warnings[0]
    assert not jobs.start("in.parquet", lambda df: df[["day", "x"]], select=["x", "day"])
    assert [row["day"] for row in jobs.rows()] == list(DAYS)


@pytest.mark.parametrize(
    ("suffix", "keys"), [("csv", DAYS), ("jsonl", [*"abc"]), ("parquet", [7001, 7002, 9000]), ("csv", [101, 205, 307])]
)
def test_unnamed_index_of_a_result_arrives_after_reset_index(jobs: FrameJobs, suffix: str, keys: Any) -> None:
    def scores(frame: pandas.DataFrame) -> pandas.DataFrame:
        return pandas.DataFrame({"score": 0.5}, index=frame["key"].to_numpy())

    pandas.DataFrame({"key": keys}).to_parquet(jobs.folder / "in.parquet")
    [warning] = jobs.start("in.parquet", scores, suffix=suffix)
    assert "return df.reset_index()" in warning and str(jobs.output) in warning
    assert not jobs.start("in.parquet", lambda frame: scores(frame).reset_index())
    assert [row["index"] for row in jobs.rows()] == list(keys)


def test_consecutive_ids_of_a_result_are_not_row_numbers(jobs: FrameJobs) -> None:
    pandas.DataFrame({"id": [501, 502, 503], "x": 1.5}).to_parquet(jobs.folder / "in.parquet")
    [warning] = jobs.start("in.parquet", lambda df: df[["x"]].set_axis(range(501, 504)))
    assert "df.reset_index()" in warning
    assert not jobs.start("in.parquet", lambda df: df.set_axis(range(501, 504)))


def test_row_numbers_and_copies_of_columns_are_dropped_quietly(jobs: FrameJobs) -> None:
    frame = pandas.DataFrame({"key": [f"k{number}" for number in range(6000)]})
    frame.sample(2000, random_state=1).to_parquet(jobs.folder / "in.parquet")
    assert not jobs.start("in.parquet", lambda df: df.iloc[[1999, 3, 1500]])
    assert not jobs.start("in.parquet", lambda df: df.set_index("key", drop=False))


# -- the first chunks -------------------------------------------------------------------------------------------------


def write_ids(jobs: FrameJobs, name: str, count: int) -> None:
    write(jobs, name, "".join(f'{{"id": {number}}}\n' for number in range(count)))


@pytest.mark.parametrize(("failing", "warns"), [(range(20), True), (range(19), False), (range(1, 22), False)])
def test_only_twenty_failures_before_any_success_are_a_warning(jobs: FrameJobs, failing: range, warns: bool) -> None:
    write_ids(jobs, "in.jsonl", 22)
    warnings = jobs.start("in.jsonl", lambda df: df[["misspelt" if df.id[0] in failing else "id"]], name="a", chunk=1)
    assert ["misspelt" in text and "stored in the journal" in text for text in warnings] == [True] * warns
    assert jobs.run.ledger.delivered == 22 - len(failing)


def test_failed_chunks_count_across_runs_and_succeed_after_a_retry(jobs: FrameJobs) -> None:
    options: Any = {"name": "a", "chunk": 1, "incremental": True}
    counts = []
    for night, chunks in enumerate([19, 1, 1]):
        write_ids(jobs, f"{night}.jsonl", chunks)
        write(jobs, f"{night}-unreadable.jsonl", "7\n")
        counts.append(len(jobs.start("*.jsonl", lambda df: df[["misspelt"]], **options)))
    assert counts == [0, 1, 0]
    jobs.client.named_jobs.retry("a")
    assert not jobs.start("*.jsonl", **options)
    assert len(jobs.rows()) == 21


def test_rejected_chunks_count_and_single_rows_do_not(jobs: FrameJobs) -> None:
    write_ids(jobs, "in.jsonl", 20)
    [warning] = jobs.start("in.jsonl", lambda df: df + float("inf"), chunk=1, suffix="jsonl")
    assert "first 20 chunks" in warning and "rejected" in warning
    assert not jobs.start("in.jsonl", route="frames.refuse_row")
