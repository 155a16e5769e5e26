"""`Files(..., continues=)`, and the advice that an incremental job gets. The model of nights has crashes and races."""

from __future__ import annotations

import json
import logging
import pickle
import zipfile
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from itertools import product

import pyarrow
import pyarrow.parquet
import pytest

import palm
from palm import Files, JobChanged, Merge
from palm.connectors.files.source.checksums import ReadFile
from palm.connectors.files.source.finished_files import FinishedFiles
from palm.connectors.files.source.full_paths import infer_root, root_of
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.errors import BadRequest, ConnectorError, NoSuchFunction
from palm.journal.urls import open_journal
from palm.named_jobs.continuation import continues_of, take_over
from tests.connectors.test_incremental import Totals
from tests.support.round_trips import counting_round_trips

both_kinds = pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])


@dataclass
class Sale:
    day: date
    n: int


class Rows(palm.RegisteredServer):
    def copy(self, row: dict) -> dict:
        assert row["n"] >= 0 or "fixed" in self.message.headers
        return row

    def double(self, row: dict) -> dict:
        return row | {"n": 2 * row["n"]}

    def sale(self, sale: Sale) -> Sale:
        return sale

    def table(self, table: pyarrow.Table) -> pyarrow.Table:
        return table


class Jobs:
    """Runs incremental jobs in the simulator's folder."""

    def __init__(self, sim, caplog):
        sim.serve(Rows, name="rows", allow_files=[sim.folder])
        self.folder, self.client, self._caplog = sim.folder, sim.client(), caplog

    def put(self, name, *numbers):
        self.write(name, "".join(f'{{"n": {number}}}\n' for number in numbers))

    def write(self, name, text):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def run(self, name, path="in", route="rows.copy", continues=None, out="out/{id}.jsonl", **options):
        self._caplog.clear()
        source = Files(self.folder / path, incremental=True, continues=continues)
        return self.client.run(name, source, route, into=Files(self.folder / out), max_failures=None, **options)

    def column(self, name="n"):
        lines = [line for file in self.folder.glob("out/**/*.jsonl") for line in file.read_text().splitlines()]
        return sorted(json.loads(line)[name] for line in lines)

    def warnings(self):
        return [record.getMessage() for record in self._caplog.records if record.levelno >= logging.WARNING]


@pytest.fixture
def jobs(sim, caplog):
    return Jobs(sim, caplog)


# -- paths ------------------------------------------------------------------------------------------------------------


def test_every_spelling_of_a_source_gives_a_file_the_same_full_path(tmp_path):
    """The root that is inferred later from the names is also the one with which they were listed."""
    paths = ["", "**", "{}", "{}/", "{}/*/*.csv", "{}/**/*.csv", "*/x/a.csv", "{}/x", "{}/[xy]/?.csv", "{}/x/a.csv"]
    for number, folder in enumerate(["in", "reports [old]", "x", "it's", "é=1", "a::b"]):
        base, name = tmp_path / str(number), f"{folder}/x/a.csv"
        (base / name).parent.mkdir(parents=True)
        (base / name).touch()
        with zipfile.ZipFile(archive := tmp_path / f"{number}.zip", "w") as opened:
            opened.writestr(name, "")
        urls = {f"{base}/{{}}": f"{base}/{name}", f"file://{base}/{{}}": f"{base}/{name}"}
        if "::" not in folder:
            urls[f"zip://{{}}::{archive}"] = f"{archive}::zip://{name}"
        for url, path in product(urls, paths):
            location = Location(url.format(path.format(folder)), {})
            names = [file.name for file in location.matches()]
            if names or path:  # the top of an archive needs a glob
                assert [root_of(location) + name for name in names] == [urls[url]], location.url
                assert infer_root(location.url, names) == root_of(location), location.url


@both_kinds
def test_files_are_matched_by_their_full_path_also_after_their_folder_was_archived(jobs, direct):
    jobs.put("in/it's [old]/a.jsonl", 1)
    jobs.run("first", "in/it's [old]", direct=not direct)
    (jobs.folder / "in/it's [old]").rename(jobs.folder / "archive")
    jobs.put("in/a.jsonl", 2)
    jobs.run("second", continues="first", direct=direct)
    (jobs.folder / "archive").rename(jobs.folder / "in/it's [old]")
    jobs.run("second", continues="first", direct=direct)
    assert jobs.column() == [1, 2]


@both_kinds
def test_partition_column_stays_text(jobs, direct):
    jobs.put("in/shop=a/0.jsonl", 1)
    jobs.run("first")
    jobs.put("in/shop=7/0.jsonl", 2)
    jobs.run("second", continues="first", direct=direct)
    assert jobs.column("shop") == ["7", "a"]


# -- refusals ---------------------------------------------------------------------------------------------------------


def test_earlier_job_that_cannot_be_continued_is_refused(jobs, sim):
    sim.serve(Totals, name="totals")
    jobs.put("in/a.jsonl", 1)
    jobs.put("in2/a.jsonl", 1)
    jobs.run("beside", "in2")
    jobs.run("keyed", route="totals.add")
    jobs.client.run("once", Files(jobs.folder / "in"), "rows.copy")
    jobs.client.run("merged", Merge(n=Files(jobs.folder / "in", incremental=True)), "rows.copy", max_failures=None)
    reasons = {
        "beside": "neither its root .*/in2/ nor the new root .*/in/ contains",
        "keyed": "keyed state",
        "once": "not incremental",
        "merged": "is a Merge",
        "besid": "no job of that name.*beside",
        "new": "cannot continue itself",
    }
    before = jobs.client.named_jobs.list()
    for name, reason in reasons.items():
        with pytest.raises(BadRequest, match=reason):
            jobs.run("new", continues=name)
    assert jobs.client.named_jobs.list() == before
    for name in "keyed", "merged":
        with pytest.raises(JobChanged, match=r"cannot be continued.*a new job in a new folder"):
            jobs.run(name)


def test_wrong_arguments_are_refused(jobs):
    source = pickle.loads(pickle.dumps(Files("in", incremental=True, continues="first")))
    with pytest.raises(BadRequest, match="cannot be used with replace=True"):
        jobs.client.run("second", source, "rows.copy", into=Files("out/{id}.csv", replace=True))
    with pytest.raises(BadRequest, match="in a Merge"):
        jobs.client.run("second", Merge(a=source), "rows.copy")
    with pytest.raises(BadRequest, match="incremental=True"):
        Files("in", continues="first")
    for name in True, "", "a\0":
        with pytest.raises(BadRequest, match="the name of an earlier job"):
            Files("in", incremental=True, continues=name)


# -- the two jobs afterwards ------------------------------------------------------------------------------------------


@both_kinds
def test_job_that_has_sent_nothing_keeps_the_files_when_it_is_corrected(jobs, direct):
    jobs.put("in/a.jsonl", 1)
    jobs.run("first")
    with pytest.raises(NoSuchFunction):
        jobs.run("second", "in/typo/*", "rows.typo", continues="first", direct=direct)
    jobs.client.named_jobs.delete("first")
    assert not any(jobs.run("second", continues="first", direct=direct).ledger)
    with pytest.raises(JobChanged, match="needs the same continues="):
        jobs.run("second", direct=direct)
    with pytest.raises(BadRequest, match="neither its root"):
        jobs.run("second", "elsewhere", continues="first", direct=direct)
    jobs.put("in/b.jsonl", 2)
    assert jobs.run("second", continues="first", direct=direct).ledger[:2] == (1, 1)
    assert jobs.column() == [1, 2]


def test_successor_that_cannot_finish_is_advised_to_be_corrected(jobs):
    jobs.put("in/a.jsonl", 1)
    jobs.run("first")
    jobs.put("in/b.jsonl", 2)
    with pytest.raises(NoSuchFunction):
        jobs.run("second", route="rows.typo", continues="first")
    with pytest.raises(BadRequest, match="correct its settings under the name 'second'"):
        jobs.run("third", continues="second")
    jobs.run("second", continues="first")
    assert jobs.column() == [1, 2]


def test_earlier_job_can_be_continued_again_once_its_successor_is_deleted(jobs):
    jobs.put("in/a.jsonl", 1)
    jobs.run("first")
    jobs.run("second", continues="first")
    jobs.client.named_jobs.delete("second")
    jobs.put("in/b.jsonl", 2)
    jobs.run("first")
    assert "continues='first'" in jobs.warnings()[0] and jobs.column() == [1]
    jobs.run("third", continues="first")
    assert jobs.column() == [1, 2]


@both_kinds
def test_failed_rows_of_the_earlier_job_get_one_warning_whose_remedy_loads_them(jobs, direct):
    jobs.put("in/a.jsonl", -1, 1)
    jobs.run("first", direct=direct)
    for count in 1, 0:
        jobs.run("second", continues="first", direct=direct)
        assert sum("palm jobs retry" in warning for warning in jobs.warnings()) == count
    jobs.put("in/b.jsonl", 2)
    jobs.client.named_jobs.retry("first")
    jobs.run("first", direct=direct, headers={"fixed": ""})
    assert jobs.column() == [-1, 1]


def test_handover_takes_the_same_round_trips_for_any_number_of_files(letters, postgres_url, tmp_path):
    (tmp_path / "a.txt").write_text("2\n")
    with (
        palm.Client(letters.endpoint, journal=postgres_url) as client,
        counting_round_trips(postgres_url) as trips,
        closing(open_journal(trips.url)) as journal,
    ):
        for count in 1, 20_000:
            names = f"first-{count}", f"second-{count}"
            for name in names:
                client.run(name, Files(tmp_path, incremental=True), "letters.echo")
            first, second = map(client.named_jobs.info, names)
            with journal.transaction() as tx:
                FinishedFiles(first.id).add(tx, [ReadFile(FileInfo(f"{number}.txt", 1, 0)) for number in range(count)])
            continues, before = continues_of(Files(tmp_path, incremental=True, continues=first.name)), trips.count
            with journal.transaction() as tx:
                inheritance = take_over(tx, "palm", continues, continues.find_root())
                inheritance.save(tx, second.id)
            assert len(inheritance.files) == count + 1 and trips.count - before <= 7


# -- advice, and what following it gives ------------------------------------------------------------------------------


@both_kinds
def test_changed_job_is_advised_to_continue(jobs, direct):
    jobs.put("in/a.jsonl", 1)
    jobs.run("first", direct=direct)
    jobs.put("in/b.jsonl", 2)
    with pytest.raises(JobChanged, match=r"continues='first'.*a new job in a new folder") as raised:
        jobs.run("first", route="rows.double", direct=direct)
    assert "replace" not in str(raised.value)
    jobs.run("second", route="rows.double", continues="first", direct=direct)
    assert jobs.column() == [1, 4] and not jobs.warnings()


@both_kinds
@pytest.mark.parametrize("route", ["rows.copy", "rows.table"])
@pytest.mark.parametrize("others", [[], [2, 4]], ids=["alone", "among others"])
def test_job_that_a_renamed_column_has_stopped_is_advised_to_move_the_file_away(jobs, route, others, direct):
    def put(number, column):
        pyarrow.parquet.write_table(pyarrow.table({"n": [number], column: ["a"]}), jobs.folder / f"in/{number}.parquet")

    def load(name, column, continues=None):
        source = Files(jobs.folder / "in", select=["n", column], incremental=True, continues=continues)
        jobs.client.run(name, source, route, into=Files(jobs.folder / "out/{id}.jsonl"), direct=direct)

    (jobs.folder / "in").mkdir()
    put(1, "zip")
    load("first", "zip")
    put(3, "postcode")
    for number in others:
        put(number, "zip")
    with pytest.raises(ConnectorError, match=r"3\.parquet.*no column 'zip'"):
        load("first", "zip")
    with pytest.raises(JobChanged, match="move that file away for one run"):
        load("first", "postcode")
    with pytest.raises(BadRequest, match="move that file away for one run"):
        load("second", "postcode", continues="first")

    moved = (jobs.folder / "in/3.parquet").rename(jobs.folder / "3.parquet")
    load("first", "zip")
    moved.rename(jobs.folder / "in/3.parquet")
    load("second", "postcode", continues="first")
    assert jobs.column() == sorted([1, 3, *others])


@both_kinds
@pytest.mark.parametrize("route", ["rows.copy", "rows.table"])
def test_result_of_another_type_is_advised_to_get_a_new_folder(jobs, route, direct):
    for name, number in ("a", 5), ("b", 19.99):
        jobs.put(f"in/{name}.jsonl", number)
        run = jobs.run("first", route=route, out="out/{id}.parquet", direct=direct)
    [failure] = run.failures()
    assert "a new job in a new folder" in str(failure.error) and "replace" not in str(failure.error)
    jobs.put("in/a.jsonl", 5.0)  # as if the function now returned floats
    jobs.run("second", route=route, out="new/{id}.parquet", direct=direct)
    assert sorted(pyarrow.parquet.read_table(jobs.folder / "new")["n"].to_pylist()) == [5, 19.99]


@both_kinds
def test_unreadable_rows_are_loaded_by_another_option_or_replacing_their_day(jobs, direct):
    def load(name, path, *, replace=False, **options):
        source = Files(jobs.folder / path, incremental=not replace, **options)
        lake = Files(jobs.folder / "out/{id}.jsonl", partition_by="day", replace=replace)
        run = jobs.client.run(name, source, "rows.sale", into=lake, direct=direct, max_failures=None)
        return [str(failure.error) for failure in run.failures()]

    jobs.write("in/a.csv", "day,n\n30/11/2026,1\n30/11/2026,two\n")
    jobs.write("in/b.csv", "day,n\n01/12/2026,3\n")
    assert [(error.count("reads it again"), "separate job" in error) for error in load("sales", "in")] == [
        (1, True)
    ] * 2

    load("sales", "in", date_format="%d/%m/%Y")
    jobs.write("corrected.csv", "day,n\n30/11/2026,1\n30/11/2026,2\n")
    load("correction", "corrected.csv", replace=True)
    assert jobs.column() == [1, 2, 3]


@both_kinds
def test_unreadable_row_of_a_table_has_the_advice_and_a_changed_file_does_not(jobs, direct):
    for numbers in (1, "}"), (1, 2, 3):
        jobs.put("in/a.jsonl", *numbers)
        run = jobs.run("first", route="rows.table", direct=direct)
    assert ["reads it again" in str(failure.error) for failure in run.failures()] == [True, False]
