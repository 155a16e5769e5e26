"""The warnings about a second job on a lake: when they appear, that their remedies work, and what they cost."""

from __future__ import annotations

import logging
from pathlib import Path

import duckdb
import pandas
import pyarrow.dataset
import pyarrow.parquet
import pytest

from palm import Client, ConnectorError, Files, Merge, RegisteredServer
from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.sink.type_conflicts import TypeCheck
from palm.connectors.files.storage.locations import Location
from palm.named_jobs.connector import JobContext
from tests.connectors.lakes import open_lake
from tests.manual import test_docs

OTHER_FILE = "0a1b2c3d-400000000000.parquet"


@pytest.fixture(params=["disk-ordinary", "s3-direct"])
def lake(request):
    place, kind = request.param.split("-")
    with open_lake(place, direct=kind == "direct") as opened:
        opened.upload("in/a.csv", [(1, 5), (2, 6)])
        yield opened


in_a_bucket = pytest.mark.parametrize("lake", ["s3-ordinary", "s3-direct"], indirect=True)


def backfill_with_waiting_file(lake, rows=((2, 7),)):
    lake.run_nightly()
    lake.upload("in/b.csv", rows)
    lake.run("backfill", "in/*.csv", replace=True)


def test_guide_gets_only_the_warning_that_it_announces(caplog):
    test_docs.test_examples_return_the_values_in_their_comments("file-jobs", caplog)
    [record] = caplog.records
    assert record.name == "palm.client.data"
    assert record.getMessage().startswith("job 'silver': the job 'sales-correction-2' has replaced day=2026-12-30 in ")


# -- replacements ------------------------------------------------------------------------------------------------------


def test_replacement_logs_its_partitions(lake, caplog):
    caplog.set_level(logging.INFO, "palm.client.progress")
    backfill_with_waiting_file(lake, [(3, 7)])
    assert f"replacing day=1, day=2 in {lake.root}/bronze" in caplog.text
    assert "nothing to replace for day=3 in" in caplog.text


def test_files_of_a_continued_job_get_no_warning_even_after_its_deletion(lake):
    lake.run_nightly()
    lake.upload("in/b.csv", [(1, 7)])
    assert not lake.run_nightly("second", continues="nightly")
    lake.client.named_jobs.delete("nightly")
    lake.upload("in/c.csv", [(2, 8)])
    assert not lake.run_nightly("third", continues="second")


def test_incremental_job_is_not_advised_to_replace(lake):
    lake.run_nightly()
    lake.client.named_jobs.delete("nightly")
    [warning] = lake.run_nightly("second")
    assert "has files of another job" in warning and "continues=" in warning and "replace" not in warning


# -- replaced inputs --------------------------------------------------------------------------------------------------


def test_inputs_that_were_only_removed_get_no_warning(lake):
    lake.run_nightly()
    lake.run_silver()
    lake.remove("bronze/")
    lake.upload("in/b.csv", [(1, 7)])
    assert lake.run_nightly() + lake.run_silver() == []


def test_archived_exports_of_daily_jobs_get_one_conditional_warning(lake):
    lake.partition_by, warnings = None, []
    for night in range(3):
        lake.run(f"export-{night}", "in/*.csv")
        warnings += lake.run_silver()
        lake.remove("bronze/")
    [warning] = warnings
    assert "If they were only archived" in warning


def test_each_day_that_is_deleted_and_loaded_again_is_reported(lake):
    lake.run_nightly()
    lake.run_silver()
    for day in 1, 2:
        lake.remove(f"bronze/day={day}/")
        lake.upload("fix/day.csv", [(day, 9)])
        lake.run(f"fix-{day}", "fix/day.csv")
        [warning] = lake.run_silver()
        assert f"day={day} in {lake.root}/bronze" in warning


@in_a_bucket
def test_replacement_that_has_not_deleted_the_old_inputs_yet_is_reported_once(lake):
    lake.run_nightly()
    lake.run_silver()
    lake.store.undeletable = set(lake.store.objects)
    with pytest.raises(ConnectorError):
        lake.run("backfill", "in/*.csv", replace=True)
    [warning] = lake.run_silver()
    assert "'backfill' has replaced day=1, day=2" in warning
    assert not lake.run_silver()


@pytest.mark.parametrize("lake", ["disk-ordinary"], indirect=True)
def test_replaced_input_of_a_merge_is_reported(lake, caplog):
    class Rows(RegisteredServer):
        def ignore(self, row: dict) -> None: ...

    lake.sim.serve(Rows, name="rows")
    for name in "first", "second":
        lake.run(name, "in/*.csv", replace=True)
        lake.client.run("merge", Merge(sale=Files(f"{lake.root}/bronze", incremental=True)), "rows.ignore")
    [warning] = caplog.messages
    assert warning.startswith("job 'merge': the job 'second' has replaced")


def test_real_processes_warn_with_a_journal_in_postgresql(letters, postgres_url, tmp_path, caplog):
    def run(name, source, folder, *, replace=False):
        sink = Files(tmp_path / folder / "{id}.jsonl", partition_by="day", replace=replace)
        client.run(name, Files(tmp_path / source, incremental=not replace), "letters.echo", into=sink)

    with Client(letters.endpoint, journal=postgres_url) as client:
        for night in "ab":
            (tmp_path / f"{night}.jsonl").write_text('{"day": 1, "amount": 5}\n')
            if night == "b":
                run("backfill", "*.jsonl", "bronze", replace=True)
            run("nightly", "*.jsonl", "bronze")
            run("silver", "bronze", "silver")
    assert "'backfill' has already written b.jsonl" in caplog.text and "'backfill' has replaced day=1" in caplog.text


def test_two_nightly_jobs_with_their_own_inboxes_share_partitions_quietly(lake):
    lake.upload("web/a.csv", [(3, 1)])
    for night in "bc":
        assert lake.run_nightly() + lake.run("web", "web/*.csv", incremental=True) == []
        lake.upload(f"in/{night}.csv", [(4, 1)])
        lake.upload(f"web/{night}.csv", [(4, 2)])


# -- types and missing values ------------------------------------------------------------------------------------------


def amounts_in(folder: Path, *, union_by_name: bool = False) -> list:
    query = f"SELECT amount FROM read_parquet(?, union_by_name = {union_by_name}) ORDER BY 1"
    return [amount for (amount,) in duckdb.execute(query, [f"{folder}/**/*.parquet"]).fetchall()]


def test_type_conflict_is_reported_once_and_both_remedies_work(lake, tmp_path):
    lake.run_nightly(function="whole")
    lake.upload("in/b.csv", [(3, 19.99)])
    [warning] = lake.run_nightly("floats", continues="nightly")
    assert f"'amount' is double in this job's files in {lake.root}/bronze, but int64" in warning
    lake.upload("in/c.csv", [(4, 1)])
    assert not lake.run_nightly("floats", continues="nightly")
    assert amounts_in(lake.download("bronze", tmp_path)) == [1, 5, 6, 20]

    assert amounts_in(lake.download("bronze", tmp_path), union_by_name=True) == [1, 5, 6, 19.99]
    assert not lake.run_nightly("rebuild", folder="new")
    assert amounts_in(lake.download("new", tmp_path)) == [1, 5, 6, 19.99]


@pytest.mark.parametrize(
    ("file", "partition_by"), [("{id}.parquet", None), ("{id}/rows.parquet", "day"), ("{id}.parquet.gz", "day")]
)
def test_nightly_job_notices_that_a_rebuild_has_changed_a_type(lake, file, partition_by):
    lake.file, lake.partition_by = file, partition_by
    lake.run_nightly(function="whole")
    assert not lake.run("rebuild", "in/*.csv", replace=True)
    lake.upload("in/b.csv", [(0, 7)])
    [warning] = lake.run_nightly(function="whole")
    assert "'amount' is int64" in warning


@pytest.mark.parametrize(
    ("first", "second", "conflicts"),
    [
        (pyarrow.string(), pyarrow.large_string(), False),
        (pyarrow.string(), pyarrow.dictionary(pyarrow.int8(), pyarrow.string()), False),
        (pyarrow.list_(pyarrow.null()), pyarrow.list_(pyarrow.int64(), 2), False),
        (pyarrow.timestamp("us", "UTC"), pyarrow.timestamp("us", "Europe/Madrid"), False),
        (pyarrow.timestamp("us", "UTC"), pyarrow.timestamp("us"), True),
        (pyarrow.decimal128(9, 1), pyarrow.decimal128(9, 2), True),
        (pyarrow.struct({"a": pyarrow.int64()}), pyarrow.struct({"a": pyarrow.float64()}), True),
    ],
    ids=str,
)
def test_types_conflict_only_if_parquet_tells_them_apart(tmp_path, caplog, first, second, conflicts):
    pyarrow.parquet.write_table(pyarrow.schema({"value": first}).empty_table(), tmp_path / f"part-{OTHER_FILE}")
    location = Location(f"{tmp_path}/{{id}}.parquet", {}, is_output=True)
    check = TypeCheck(location, FolderLayout(location, []), JobContext("job", "ffffffff", None))
    check.compare(pyarrow.schema({"value": second, "new": second}))
    assert len(caplog.messages) == conflicts


def test_missing_partition_value_is_reported_once_and_both_remedies_work(lake, tmp_path):
    lake.upload("in/b.csv", [("", 7)])
    [warning] = lake.run_nightly()
    assert f"'day' go to day=__HIVE_DEFAULT_PARTITION__ in {lake.root}/bronze" in warning
    lake.upload("in/c.csv", [("", 8)])
    assert not lake.run_nightly()

    partitioning = pyarrow.dataset.partitioning(flavor="hive")
    assert pandas.read_parquet(lake.download("bronze", tmp_path), partitioning=partitioning).day.isna().sum() == 2
    assert not lake.run_nightly("filled", folder="new", function="filled")
    assert len(pandas.read_parquet(lake.download("new", tmp_path))) == 4


# -- requests ----------------------------------------------------------------------------------------------------------


def requests_of_checks(lake) -> list:
    requests = lake.store.select(prefix="bronze")
    return [each for each in requests if each.operation in ("list", "head", "read") and "/." not in each.name]


@in_a_bucket
@pytest.mark.parametrize("partition_by", ["day", None])
def test_checks_take_a_few_requests_however_large_the_lake(lake, partition_by):
    lake.partition_by = partition_by
    lake.run_nightly()
    lake.upload("in/b.csv", [(2, 7), (9, 8)])
    content = next(iter(lake.contents("bronze/").values()))
    for number in range(12_000):
        partition = f"day={number // 2}/" if partition_by else ""
        lake.store.put(f"bronze/{partition}00000000-{400000000000 + number}.parquet", content)
    assert not lake.run_nightly()
    assert len(requests_of_checks(lake)) <= 7
    assert len(lake.store.select("read", "bronze")) == 1
    lake.run_nightly()
    assert len(requests_of_checks(lake)) <= 1


@in_a_bucket
@pytest.mark.parametrize("denied", ["list", "read"])
def test_denied_request_of_a_check_is_no_error(lake, denied):
    def deny(request):
        if request.operation == denied and request.name.startswith("bronze/day"):
            raise PermissionError("denied")

    backfill_with_waiting_file(lake)
    lake.upload("in/c.csv", [(2, 8)])
    lake.store.on_request = deny
    lake.run_nightly()
    assert lake.store.select(denied, "bronze/day") and lake.last_run.ledger.delivered == 3
