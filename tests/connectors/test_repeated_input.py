"""Input files that a job, or an earlier one, has read before: for ordinary, direct and shipped jobs."""

from __future__ import annotations

import json
import os
import shutil
from dataclasses import dataclass
from datetime import date
from unittest.mock import Mock

import pyarrow
import pytest

import palm
from palm import Files, JobChanged, Merge
from palm.connectors.files.source import repeated_input
from palm.connectors.files.storage.locations import Location
from palm.errors import BadRequest, TooManyFailures
from palm.named_jobs.stored_records import RecordKind


@dataclass
class Order:
    id: int
    day: date


class Orders(palm.RegisteredServer):
    broken: set[int] = set()

    def copy(self, order: Order) -> Order:
        assert order.id not in self.broken
        return order

    def copy_all(self, orders: pyarrow.Table) -> pyarrow.Table:
        return orders

    def other(self, order: Order) -> Order:
        return order

    def merged(self, row: dict) -> dict:
        return next(iter(row.values()))


class Shop:
    """Jobs from the folder `in` to the folder `out`."""

    def __init__(self, sim, direct):
        sim.serve(Orders, name="orders", allow_files=[sim.folder])
        self.sim, self.client, self.direct, self.folder = sim, sim.client(), direct, sim.folder
        (self.folder / "in").mkdir()

    def put(self, name, *ids, day="2026-12-30"):
        path = self.folder / "in" / name
        path.write_text("id,day\n" + "".join(f"{id},{day}\n" for id in ids))
        self.sim.run(1)
        return path

    def run(self, name, glob="*.csv", route="orders.copy", out="out/{id}.jsonl", sink=None, limit=0, **options):
        source, into = Files(self.folder / "in" / glob, **options), Files(self.folder / out, **sink or {})
        return self.client.run(name, source, route, into=into, direct=self.direct, max_failures=limit)

    def ids(self):
        files = (self.folder / "out").rglob("*.jsonl")
        return sorted(json.loads(line)["id"] for file in files for line in file.read_text().splitlines())

    def execute(self, sql, *parameters):
        with self.sim.journal.transaction() as tx:
            tx.execute(sql, parameters)

    def forget_records(self):
        """Leave the journal as release 0.16.0 does for a job that is not incremental."""
        self.execute("DELETE FROM palm_stream_states WHERE stage = ?", int(RecordKind.FINISHED_FILES))


@pytest.fixture(params=[False, True, "shipped"])
def shop(request, sim, monkeypatch):
    monkeypatch.setattr(Orders, "broken", set())
    return Shop(sim, request.param)


@pytest.mark.parametrize("has_records", [True, False])
def test_file_that_another_job_has_written_is_refused_before_anything_changes(shop, has_records):
    shop.put("a.csv", 1)
    shop.put("b.csv", 2)
    shop.run("first")
    if not has_records:
        shop.forget_records()
    shop.put("c.csv", 3)
    before = sorted(shop.folder.rglob("*"))
    for glob, sink in ("*.csv", {}), ("b.csv", {"partition_by": "day"}), ("../i*/b.*", {}):
        with pytest.raises(BadRequest, match="'first' has already written .*b.csv.*replace=True.*delete all files"):
            shop.run("second", glob, sink=sink)
    assert (sorted(shop.folder.rglob("*")), len(shop.client.named_jobs.list())) == (before, 1)
    shop.run("second", sink={"replace": True})
    assert shop.ids() == [1, 2, 3]


def test_new_path_content_route_or_folder_is_no_repetition(shop, caplog):
    shop.put("a.csv", 1)
    shop.run("first")
    shop.put("a.csv", 1)
    with pytest.raises(BadRequest, match="'first' has already written"):
        shop.run("copied again")
    shop.put("a.csv", 2)
    shop.run("content")
    shop.put("b.csv", 2)
    shop.run("path", "b.csv")
    shop.run("route", "b.csv", "orders.other")
    shop.run("folder", out="elsewhere/{id}.jsonl")
    assert shop.ids() == [1, 2, 2, 2] and "another job" not in caplog.text
    shutil.rmtree(shop.folder / "out")
    shop.run("after the output was deleted")
    assert shop.ids() == [2, 2]


@pytest.mark.parametrize("has_records", [True, False])
@pytest.mark.parametrize("chunk", [None, 10])
def test_file_without_rows_is_no_repetition(shop, has_records, chunk):
    route = "orders.copy_all" if chunk else "orders.copy"
    shop.put("a.csv")
    (shop.folder / "in/b.csv").touch()
    for day in 1, 2:
        shop.put("c.csv", day)
        shop.run(f"day {day}", route=route, chunk=chunk)
        if not has_records:
            shop.forget_records()
    with pytest.raises(BadRequest, match="has already written c.csv of"):
        shop.run("again", route=route, chunk=chunk)
    assert len(list((shop.folder / "out").glob("*.jsonl"))) == 2


def test_file_is_read_once_for_all_earlier_jobs(shop, monkeypatch):
    for day in 1, 2, 3:
        shop.put("today.csv", day)
        shop.run(f"day {day}")
    spy = Mock(wraps=repeated_input.checksum_of)
    monkeypatch.setattr(repeated_input, "checksum_of", spy)
    shop.put("today.csv", 4)
    shop.run("day 4")
    assert (spy.call_count, shop.ids()) == (1, [1, 2, 3, 4])


def test_large_remote_file_is_not_downloaded_for_a_checksum(tmp_path):
    location = Location(f"memory://{tmp_path.name}/*.csv", {}, is_output=False)
    location.fs.pipe({f"{location.root}large.csv": bytes(2 << 20), f"{location.root}small.csv": b"id"})
    assert [bool(repeated_input.checksum_of(location, file)) for file in location.matches()] == [False, True]
    location.fs.rm(location.root, recursive=True)


def test_incremental_job_skips_the_files_of_a_backfill_and_says_so_once(shop, caplog):
    shop.put("a.csv", 1)
    shop.run("nightly", incremental=True)
    shop.put("b.csv", 2)
    shop.run("backfill", sink={"replace": True})
    shop.put("c.csv", 3)
    for _ in range(2):
        shop.run("nightly", incremental=True)
    assert shop.ids() == [1, 2, 3]
    assert caplog.text.count("skipping input, because the job 'backfill' has already written b.csv") == 1
    with pytest.raises(BadRequest, match="'nightly' has already written c.csv"):
        shop.run("again", "c.csv")


def test_merge_is_checked_like_a_single_source(sim):
    shop = Shop(sim, False)
    one, other = shop.put("a.csv", 1), shop.put("b.csv", 2)

    def run(name):
        source = Merge(a=Files(one), b=Files(other))
        shop.client.run(name, source, "orders.merged", into=Files(shop.folder / "out/{id}.jsonl"))

    run("first")
    run("first")
    shop.put("a.csv", 3)
    with pytest.raises(JobChanged, match="a.csv in .* has changed"):
        run("first")
    with pytest.raises(BadRequest, match="'first' has already written b.csv"):
        run("second")


@pytest.mark.parametrize("has_records", [True, False])
def test_finished_job_fails_only_for_a_new_or_changed_file(shop, has_records):
    for number, name in enumerate(["b.csv", "d.csv", "f.csv"]):
        shop.put(name, number)
    shop.put("g.csv")
    shop.run("job")
    if not has_records:
        shop.forget_records()
    shop.put("b.csv", 0)
    shop.run("job")
    for name in "a.csv", "e.csv", "z.csv":
        path = shop.put(name, 7)
        with pytest.raises(JobChanged, match=f"{name} in .* is new.*start over"):
            shop.run("job")
        path.unlink()
    for name, number in ("d.csv", 1), ("f.csv", 2):
        shop.put(name, 77)
        with pytest.raises(JobChanged, match=f"{name} in .* has changed") as raised:
            shop.run("job")
        assert "incremental" not in str(raised.value)
        shop.put(name, number)
    shutil.rmtree(shop.folder / "in")
    shop.run("job")
    assert shop.ids() == [0, 1, 2]


def test_finished_job_retries_before_it_reports_a_correction_that_keeps_size_and_time(shop):
    path = shop.put("a.csv", 1, 2)
    Orders.broken.add(2)
    shop.run("job", limit=None)
    Orders.broken.clear()
    shop.client.named_jobs.retry("job")
    before = path.stat()
    os.utime(shop.put("a.csv", 1, 3), ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(JobChanged, match="a.csv in .* has changed"):
        shop.run("job")
    assert shop.ids() == [1, 2]


@pytest.mark.parametrize("out", ["in/all.csv", "in/{id}.csv"])
def test_own_output_is_not_new_input_and_only_a_folder_suits_incremental(shop, out):
    shop.put("a.csv", 1)
    for _ in range(2):
        shop.run("job", out=out)
    shop.put("b.csv", 2)
    with pytest.raises(JobChanged, match="b.csv") as raised:
        shop.run("job", out=out)
    assert ("incremental=True" in str(raised.value)) == ("{id}" in out)


def test_incremental_job_reports_a_correction_of_the_same_size_once_and_ignores_a_copy(shop, caplog):
    shop.put("a.csv", 1)
    shop.run("job", incremental=True)
    shop.put("a.csv", 1)
    shop.run("job", incremental=True)
    shop.put("a.csv", 2)
    with pytest.raises(TooManyFailures, match="a.csv in .* has changed"):
        shop.run("job", incremental=True)
    shop.put("a.csv", 2)
    shop.run("job", incremental=True)
    assert shop.ids() == [1] and "ETag" not in caplog.text


def test_incremental_job_reads_a_file_without_a_readable_row_again_with_other_options(shop):
    shop.put("a.csv", 1, 2, day="2026~12~30")
    (shop.folder / "in/b.csv").write_text("id,day\n3,2026-12-30\n4,2026~12~30\n")
    shop.put("c.csv", 5, day="never")
    assert shop.run("job", incremental=True, limit=None).ledger.failed == 4
    assert shop.run("job", incremental=True).ledger.failed == 4
    shop.put("c.csv", 5, day="2026~12~30")
    for _ in range(2):
        shop.run("job", incremental=True, date_format="%Y~%m~%d")
    shop.run("job", incremental=True)
    assert shop.ids() == [1, 2, 3, 5]


def test_new_job_cannot_be_incremental_and_replace(shop):
    shop.put("a.csv", 1)
    with pytest.raises(BadRequest, match="one late row"):
        shop.run("job", incremental=True, sink={"replace": True})
    assert not shop.client.named_jobs.list() and not (shop.folder / "out").exists()


def test_begun_job_must_drop_replace_before_it_deletes_rows(shop, monkeypatch):
    adding, replacing = {"partition_by": "day"}, {"partition_by": "day", "replace": True}
    shop.put("old.txt", 1)
    shop.run("old", "old.txt", sink=adding, format="csv")
    shop.put("a.csv", 2, day="2026-12-31")
    with monkeypatch.context() as patch:
        patch.setattr("palm.named_jobs.incremental.check_new_job", lambda sinks: None)
        shop.run("job", incremental=True, sink=replacing)
    shop.put("late.csv", 3)
    with pytest.raises(BadRequest, match="would delete .*day=2026-12-30.* without replace"):
        shop.run("job", incremental=True, sink=replacing)
    assert shop.ids() == [1, 2]
    shop.run("job", incremental=True, sink=adding)
    shop.put("later.csv", 4)
    shop.run("job", incremental=True, sink=adding)
    assert shop.ids() == [1, 2, 3, 4] and not list(shop.folder.rglob(".palm*"))
    with pytest.raises(JobChanged, match="list of sinks"):
        shop.run("job", incremental=True, sink=replacing)
