"""A job over a Delta table gets the rows of one version, as `deltalake` reads them, or is refused."""

import json
import shutil
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import count
from pathlib import Path
from unittest import mock

import fsspec
import pyarrow
import pyarrow.parquet
import pytest
from deltalake import DeltaTable, write_deltalake
from hypothesis import given, settings
from hypothesis import strategies as st

import palm
from palm.connectors.files.source.current_files import CurrentFiles
from palm.connectors.files.storage.locations import Location
from palm.direct.client import sizing
from palm.direct.splits import InputSplit
from palm.testing import Simulation
from tests.connectors.test_failing_requests import client, running_store, s3

__all__ = ["client", "running_store", "s3"]  # fixtures

MODES = [False, True, "shipped"]


@dataclass
class Sale:
    id: int
    year: str
    shop: int


class Lake(palm.RegisteredServer):
    is_down = False

    def copy(self, row: dict) -> dict:
        return row

    def fragile(self, row: dict) -> dict:
        if self.is_down:
            raise ConnectionError
        return row

    def sale(self, sale: Sale) -> Sale:
        return sale

    def describe(self, table: pyarrow.Table) -> dict:
        return {"id": 0, "types": str(table.schema), "rows": repr(table.to_pylist())}


class Jobs:
    def __init__(self, sim, folder, direct):
        sim.serve(Lake, name="lake", allow_files=[] if direct == "shipped" else [folder])
        self.client, self.folder, self.direct, self.table = sim.client(), folder, direct, folder / "in" / "t"
        self._ids = count()

    def write(self, *parts, mode="append", **columns):
        """Commit one row for each partition."""
        rows = {"id": [next(self._ids) for _ in parts], "part": pyarrow.array(parts, "string")}
        rows |= {name: [value] * len(parts) for name, value in columns.items()}
        write_deltalake(self.table, pyarrow.table(rows), mode=mode, partition_by=["part"], schema_mode="merge")

    def vacuum(self):
        DeltaTable(self.table).vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)

    def expected(self):
        rows = pyarrow.table(DeltaTable(self.table).scan()).to_pylist()
        # In Delta's protocol, an empty partition value is null. `scan` alone returns it as text.
        return by_id(row | {"part": None} if row.get("part") == "" else row for row in rows)

    def run(self, name="job", path="t", route="lake.copy", **options):
        source = palm.Files(path if "://" in path else self.folder / "in" / path, **options)
        self.client.run(name, source, route, into=palm.Files(self.folder / name / "{id}.jsonl"), direct=self.direct)
        return self.output(name)

    def output(self, name="job"):
        files = (self.folder / name).glob("*.jsonl")
        return by_id(json.loads(line) for file in files for line in file.read_text().splitlines())

    def interrupt(self, **options):
        """Begin a job, which stops at the damaged file of the partition z."""
        [last] = self.table.glob("part=z/*")
        content = last.read_bytes()
        last.write_bytes(b"x" * len(content))

        def first_splits(files, *_, **__):  # a direct job commits only whole splits
            return [InputSplit(files[:-1]), InputSplit(files[-1:])]

        with pytest.raises(palm.ConnectorError), mock.patch.object(sizing, "first_splits", first_splits):
            self.run(**options)
        last.write_bytes(content)
        assert self.client.named_jobs.info("job").ledger.sent > 0


def by_id(rows):
    return sorted(rows, key=lambda row: row["id"])


@pytest.fixture(params=MODES)
def jobs(request, sim, tmp_path):
    return Jobs(sim, tmp_path, request.param)


PARTS = st.lists(st.sampled_from(["a", "7", "007", "", None, "x y/%20=é", "_b", "[*]"]), min_size=1, max_size=3)
STEPS = st.tuples(st.sampled_from(["append", "overwrite", "add column", "delete", "compact", "checkpoint"]), PARTS)


def apply(jobs, step, parts):
    if step in ("append", "overwrite"):
        jobs.write(*parts, mode=step)
    elif step == "add column":
        jobs.write(*parts, **{f"extra{len(parts)}": 1.5})
    elif step == "delete":
        DeltaTable(jobs.table).delete(f"id % 3 = {len(parts) - 1}")
    elif step == "compact":
        DeltaTable(jobs.table).optimize.compact()
    else:
        DeltaTable(jobs.table).create_checkpoint()


@settings(max_examples=40, deadline=None)
@given(st.lists(STEPS, max_size=5), st.lists(STEPS, max_size=3), st.sampled_from(MODES), st.booleans())
def test_any_history_gives_the_current_rows_or_job_changed(tmp_path_factory, before, after, direct, incremental):
    with Simulation() as sim:
        jobs = Jobs(sim, tmp_path_factory.mktemp("lake"), direct)
        for step in [("append", ["a"]), *before, ("append", ["a"])]:
            apply(jobs, *step)
        first = jobs.expected()
        assert jobs.run(incremental=incremental) == first
        for step in after:
            apply(jobs, *step)
        current = jobs.expected()
        try:
            rows = jobs.run(incremental=incremental)
        except palm.JobChanged:
            harmless = {"compact", "checkpoint", *(("append", "add column") if incremental else ())}
            assert {step for step, _ in after} - harmless
            assert jobs.output() == first
        else:  # the earlier rows lack the columns that were added since
            assert [dict.fromkeys(current[0]) | row for row in rows] == current


@pytest.mark.parametrize("path", ["", "t/**/*.parquet", "t/*/*", "t/part=*/part-*", "t/part=a", "t/part=a/*.parquet"])
def test_parent_partition_and_glob_give_only_current_rows(jobs, path):
    jobs.write("a", "b")
    jobs.write("a", "b", mode="overwrite")
    assert jobs.run(path=path) == jobs.expected()[: 1 if "=a" in path else 2]


def test_columns_have_the_types_of_the_table(jobs):
    values = {"day": date(2026, 1, 2), "at": datetime(2026, 1, 2, 3, 4, 5, 6, UTC), "price": Decimal("1.50")}
    values |= {"local": datetime(2026, 1, 2), "is_paid": True, "zip": "123"}
    table = pyarrow.Table.from_pylist([{"id": 1, **values}, {"id": 2}])
    write_deltalake(jobs.table, table[:1], partition_by=list(values))
    jobs.run(route="lake.describe", incremental=True)
    write_deltalake(jobs.table, table, mode="append")
    results = jobs.run(route="lake.describe", incremental=True)
    assert {result["types"] for result in results} == {str(table.schema)}
    rows = [repr([row]) for row in table.to_pylist()]
    assert sorted(result["rows"] for result in results) == sorted([rows[0], *rows])


def test_partition_column_takes_the_declared_type(jobs):
    write_deltalake(
        jobs.table, pyarrow.table({"id": [1], "Year": [2026], "shop": ["7"]}), partition_by=["Year", "shop"]
    )
    assert jobs.run(route="lake.sale") == [{"id": 1, "year": "2026", "shop": 7}]


def test_select_may_name_a_column_that_older_files_lack(jobs):
    jobs.write("a")
    jobs.write("a", note="new")
    assert jobs.run(select=["note", "id"]) == [{"note": None, "id": 0}, {"note": "new", "id": 1}]


def test_log_is_read_from_its_checkpoint_on_any_filesystem(sim, tmp_path):
    jobs = Jobs(sim, tmp_path, direct=False)
    jobs.write("a")
    jobs.write("b", mode="overwrite")
    DeltaTable(jobs.table).create_checkpoint()
    jobs.write("c")
    (jobs.table / "_delta_log" / f"{0:020}.json").unlink()
    fsspec.filesystem("memory").put(str(jobs.table), url := f"memory://{tmp_path.name}/t", recursive=True)
    assert jobs.run(path=url) == jobs.expected()


@pytest.mark.parametrize("path", ["t", "t/part=*/*.parquet", "t/part=a", "t/part=a/part-*"])
def test_table_in_a_bucket_is_read_with_the_storage_options(s3, client, tmp_path, path):
    for number in range(2):
        write_deltalake(
            tmp_path / "t", pyarrow.table({"id": [number], "part": ["a"]}), mode="overwrite", partition_by=["part"]
        )
    for file in filter(Path.is_file, tmp_path.glob("t/**/*")):
        s3.put(str(file.relative_to(tmp_path)), file.read_bytes())
    client.run("job", s3.files(path), "letters.echo", into=palm.Files(tmp_path / "out.jsonl"))
    assert json.loads((tmp_path / "out.jsonl").read_text()) == {"id": 1, "part": "a"}


def test_commit_just_after_the_listing_is_read_whole(jobs, monkeypatch):
    jobs.write("a")
    matches = Location.matches

    def list_then_commit(location, pattern=""):
        listing = matches(location, pattern)
        if not pattern and DeltaTable(jobs.table).version() == 0:
            jobs.write("b", mode="overwrite")
        return listing

    monkeypatch.setattr(Location, "matches", list_then_commit)
    assert jobs.run() == [{"id": 1, "part": "b"}]


MANY = [f"{number:02}" for number in range(70)]


@pytest.mark.parametrize("incremental", [False, True])
def test_interrupted_run_keeps_its_version(jobs, incremental):
    jobs.write(*MANY, "z")
    first = jobs.expected()
    jobs.interrupt(incremental=incremental)
    jobs.write("00", "zz", mode="overwrite")
    assert jobs.run(incremental=incremental) == first
    with pytest.raises(palm.JobChanged, match="updated or deleted" if incremental else "removed from its Delta"):
        jobs.run(incremental=incremental)


@pytest.mark.parametrize("incremental", [False, True])
def test_vacuum_of_an_unread_file_stops_the_job(jobs, incremental):
    jobs.write(*MANY, "z")
    jobs.interrupt(incremental=incremental)
    DeltaTable(jobs.table).delete("part = 'z'")
    jobs.vacuum()
    with pytest.raises(palm.JobChanged, match="part=z/.*VACUUM"):
        jobs.run(incremental=incremental)


@pytest.mark.parametrize("incremental", [False, True])
def test_compaction_and_vacuum_after_a_run_change_nothing(jobs, incremental):
    jobs.write("a")
    jobs.write("a")
    jobs.run(incremental=incremental)
    DeltaTable(jobs.table).optimize.compact()
    jobs.vacuum()
    assert jobs.run(incremental=incremental) == jobs.expected()


def test_incremental_job_reads_appended_rows_once_across_compactions(jobs):
    for _ in range(3):
        jobs.write("a")
        jobs.write("a")
        DeltaTable(jobs.table).optimize.compact()
        assert jobs.run(incremental=True) == jobs.expected()


def test_file_without_rows_does_not_hold_back_an_incremental_job(jobs):
    jobs.write("a")
    jobs.run(incremental=True)
    jobs.write("z")
    [file] = jobs.table.glob("part=z/*")
    pyarrow.parquet.write_table(pyarrow.parquet.ParquetFile(file).read()[:0], file)
    jobs.run(incremental=True)
    jobs.write("b")
    assert [row["part"] for row in jobs.run(incremental=True)] == ["a", "b"]


@pytest.mark.parametrize("incremental", [False, True])
def test_table_that_was_created_again_is_a_change(jobs, incremental):
    jobs.write("a")
    jobs.run(incremental=incremental)
    shutil.rmtree(jobs.table)
    jobs.write("a")
    with pytest.raises(palm.JobChanged):
        jobs.run(incremental=incremental)


def test_continuing_job_does_not_repeat_compacted_rows(jobs):
    jobs.write("a")
    jobs.write("a")
    jobs.run(incremental=True)
    DeltaTable(jobs.table).optimize.compact()
    with pytest.raises(palm.JobChanged, match="cannot tell which rows are new"):
        jobs.run("next", incremental=True, continues="job")


def test_incremental_job_sends_its_retries_before_it_refuses_a_table(jobs, monkeypatch):
    jobs.write("a", "b")
    with monkeypatch.context() as outage, pytest.raises(palm.TooManyFailures):
        outage.setattr(Lake, "is_down", True)
        jobs.run(route="lake.fragile", incremental=True)
    first = jobs.expected()
    jobs.write("c", mode="overwrite")
    jobs.client.named_jobs.retry("job")
    for _ in range(2):
        with pytest.raises(palm.JobChanged, match="updated or deleted"):
            jobs.run(route="lake.fragile", incremental=True)
        assert jobs.output() == first


@contextmanager
def without_the_log():
    """Choose files as release 0.16.0 does."""
    with mock.patch.multiple(CurrentFiles, choose=lambda _, listing, history=None: listing, save=lambda _: None):
        yield


def test_incremental_job_that_began_without_the_log_follows_it_across_a_compaction(jobs):
    jobs.write("a")
    jobs.write("a")
    with without_the_log():
        jobs.run(incremental=True)
    for _ in range(2):
        jobs.write("a")
        DeltaTable(jobs.table).optimize.compact()
        jobs.write("a")
        assert jobs.run(incremental=True) == jobs.expected()


def test_incremental_run_that_began_without_the_log_finishes_after_an_overwrite(jobs):
    jobs.write(*MANY, "z")
    first = jobs.expected()
    with without_the_log():
        jobs.interrupt(incremental=True)
    jobs.write("00", mode="overwrite")
    assert [row["id"] for row in jobs.run(incremental=True)] == [row["id"] for row in first]
    with pytest.raises(palm.JobChanged, match="updated or deleted"):
        jobs.run(incremental=True)


@pytest.mark.parametrize("incremental", [False, True])
def test_second_job_does_not_repeat_compacted_rows_in_a_folder(jobs, incremental):
    def run(name, **options):
        into = palm.Files(jobs.folder / "job" / "{id}.jsonl")
        jobs.client.run(name, palm.Files(jobs.table, **options), "lake.copy", into=into, direct=jobs.direct)

    jobs.write("a")
    run("first")
    for _ in range(2):
        jobs.write("a")
        DeltaTable(jobs.table).optimize.compact()
    with pytest.raises(palm.PalmError, match="'first' has already written.*compaction"):
        run("second", incremental=incremental)
    jobs.write("a", mode="overwrite")
    jobs.write("a")
    DeltaTable(jobs.table).optimize.compact()
    run("second", incremental=incremental)
    assert [row["id"] for row in jobs.output()] == [0, 3, 4]


def test_job_that_began_without_the_log_continues_with_every_data_file(jobs):
    jobs.write(*MANY, "z")
    jobs.write("y", mode="overwrite")
    with without_the_log():
        jobs.interrupt()
    for _ in range(2):
        assert [row["id"] for row in jobs.run()] == list(range(len(MANY) + 2))


@pytest.mark.parametrize(
    ("setting", "feature"),
    [
        ({"delta.enableDeletionVectors": "true"}, "deletionVectors"),
        ({"delta.columnMapping.mode": "name"}, "columnMapping"),
    ],
)
def test_unsupported_feature_is_refused(jobs, setting, feature):
    write_deltalake(jobs.table, pyarrow.table({"id": [1]}), configuration=setting)
    with pytest.raises(palm.BadRequest, match=feature):
        jobs.run()
    assert not jobs.output()


def test_table_without_rows_is_refused_like_an_empty_folder(jobs):
    jobs.write("a")
    DeltaTable(jobs.table).delete()
    with pytest.raises(palm.ConnectorError, match="no current rows"):
        jobs.run()


def test_shallow_clone_is_refused(jobs):
    jobs.write("a")
    commit = jobs.table / "_delta_log" / f"{0:020}.json"
    commit.write_text(commit.read_text().replace('"path":"', '"path":"file:///elsewhere/'))
    shutil.rmtree(jobs.table / "part=a")
    with pytest.raises(palm.BadRequest, match="absolute paths"):
        jobs.run()


def test_missing_package_is_named(jobs, monkeypatch):
    jobs.write("a")
    monkeypatch.setitem(sys.modules, "deltalake", None)
    with pytest.raises(palm.BadRequest, match="extra 'delta'"):
        jobs.run()
