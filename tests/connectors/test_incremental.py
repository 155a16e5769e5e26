"""Ordinary jobs over `Files(..., incremental=True)`, in the simulator."""

from __future__ import annotations

import asyncio
import gzip
import json
import logging
import os
import pickle
import sqlite3
from contextlib import closing

import pytest

import palm
from palm import ConnectorError, Files, JobChanged, Merge, Table
from palm.connectors.files.source import file_source
from palm.connectors.files.storage.locations import Location
from palm.errors import BadRequest, UnreadableRecord
from palm.testing import explore


class Rows(palm.RegisteredServer):
    def copy(self, row: dict) -> dict:
        assert row.get("n") != -1
        return row

    def size(self, content: bytes) -> dict:
        return {"n": len(content)}


class Totals(palm.KeyedServer):
    def key(self, row: dict) -> str:
        return "all"

    def add(self, total: int | None, row: dict) -> tuple[int, dict]:
        total = (total or 0) + row["n"]
        return total, {"n": total}


class Nights:
    """A job from the folder `in` to the folder `out`."""

    def __init__(self, sim, caplog=None):
        sim.serve(Rows, name="rows")
        self.sim, self.client, self._caplog = sim, sim.client(), caplog
        self.inbox = sim.folder / "in"

    def put(self, name, *numbers, **columns):
        path = self.inbox / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(json.dumps({"n": number} | columns) + "\n" for number in numbers))
        return path

    def run(self, route="rows.copy", source=None, **options):
        if self._caplog is not None:
            self._caplog.clear()
        options.setdefault("into", Files(self.sim.folder / "out/{id}.jsonl"))
        return self.client.run(
            "job", source or Files(self.inbox, incremental=True), route, max_failures=None, **options
        )

    def rows(self):
        files = sorted((self.sim.folder / "out").glob("*.jsonl"))
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]

    def numbers(self):
        return sorted(row["n"] for row in self.rows())

    def warnings(self):
        return [record.getMessage() for record in self._caplog.records if record.levelno >= logging.WARNING]

    def last_run(self):
        """Return the counts and the failures that `palm job` would print."""
        jobs = self.client.named_jobs
        run = jobs.last_run(job := jobs.info("job"))
        return run.files, run.rows, [outcome.sequence for outcome, _ in jobs.located_failures(job, run)]


@pytest.fixture
def nights(sim, caplog):
    caplog.set_level(logging.INFO, "palm.client")
    return Nights(sim, caplog)


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(file_source, "BATCH_RECORDS", 2)


def test_each_run_adds_the_new_files_wherever_their_names_sort(nights, caplog):
    nights.put("m.jsonl", 1, 2)
    nights.run()
    os.utime(nights.put("a.jsonl", 3), (0, 0))
    nights.put("z.jsonl", 4, 5)
    run = nights.run()
    assert "this run added 2 files and 3 rows" in caplog.text
    assert (run.ledger.sent, len({outcome.id for outcome in run.outcomes()})) == (5, 5)
    nights.run()
    assert "this run added 0 files and 0 rows" in caplog.text
    assert (nights.numbers(), nights.warnings()) == ([1, 2, 3, 4, 5], [])


def test_run_lists_its_files_once(nights, monkeypatch):
    nights.put("a.jsonl", 1)
    listed, matches = [], Location.matches
    monkeypatch.setattr(Location, "matches", lambda self, *args: listed.append(self.url) or matches(self, *args))
    nights.run()
    assert listed.count(str(nights.inbox)) == 1


def test_vanished_file_is_fine_and_renamed_file_is_new(nights):
    first, second = nights.put("a.jsonl", 1), nights.put("b.jsonl", 2)
    nights.run()
    first.unlink()
    second.rename(nights.inbox / "c.jsonl")
    nights.run()
    (nights.inbox / "c.jsonl").unlink()
    assert (nights.run().ledger.failed, nights.numbers()) == (0, [1, 2, 2])


def test_first_run_without_files_names_the_path(nights):
    nights.inbox.mkdir()
    with pytest.raises(ConnectorError, match="no file matches"):
        nights.run()


def test_file_with_another_size_fails_once_for_each_change(nights):
    nights.put("a.jsonl", 1)
    nights.run()
    nights.put("a.jsonl", 1, 2)
    nights.put("b.jsonl", 3)
    [failure] = nights.run().failures()
    assert isinstance(failure.error, UnreadableRecord)
    assert "a.jsonl" in str(failure.error) and "new job with replace=True" in str(failure.error)
    assert nights.last_run() == (1, 1, [1])
    assert (nights.run().ledger.failed, nights.last_run()) == (1, (0, 0, []))
    nights.put("a.jsonl", 1, 2, 4)
    assert (nights.run().ledger.failed, nights.numbers()) == (2, [1, 3])


def test_file_without_a_checksum_and_with_another_time_gives_one_warning(nights, monkeypatch):
    monkeypatch.setattr("palm.connectors.files.source.recording_source.checksum_of", lambda location, file: "")
    nights.put("a.jsonl", 1)
    nights.run()
    os.utime(nights.put("a.jsonl", 7), (5, 5))
    nights.run()
    [warning] = nights.warnings()
    assert "a.jsonl" in warning and "replace=True" in warning
    assert (nights.run().ledger.failed, nights.warnings(), nights.numbers()) == (0, [], [1])


def test_upload_that_finishes_between_listing_and_reading_is_no_change(nights, monkeypatch):
    nights.put("a.jsonl", 1)
    matches = Location.matches

    def finish_upload(self, *args):
        files = matches(self, *args)
        nights.put("a.jsonl", 1, 2)
        return files

    with monkeypatch.context() as patch:
        patch.setattr(Location, "matches", finish_upload)
        nights.run(into=None)
    assert tuple(nights.run(into=None).ledger)[:3] == (2, 2, 0)


def test_unreadable_file_stops_the_job_and_is_read_once_repaired(nights):
    nights.put("a.jsonl", 1)
    nights.run()
    (nights.inbox / "b.jsonl.gz").write_bytes(b"not gzip")
    with pytest.raises(ConnectorError, match=r"b\.jsonl\.gz"):
        nights.run()
    (nights.inbox / "b.jsonl.gz").write_bytes(gzip.compress(b'{"n": 2}\n'))
    assert (nights.run().ledger.failed, nights.numbers()) == (0, [1, 2])


class Interrupted(Files):
    """Raises in place of its second batch."""

    has_read = False

    def read(self, position):
        if self.has_read:
            raise InterruptedError
        self.has_read = True
        return super().read(position)


@pytest.mark.parametrize(
    ("content", "numbers", "failed"),
    [
        ((1, 2, 3), [0, 1, 2, 3], 0),
        ((1, 2, 3, 4), [0, 1, 2, 3, 4], 0),
        ((9, 2, 3, 4), [0, 1, 2], 1),
        (None, [0, 1, 2], 1),
    ],
)
def test_partly_read_file_continues_or_is_reported_and_never_stops_the_others(
    nights, small_batches, content, numbers, failed
):
    path = nights.put("m.jsonl", 1, 2, 3)
    with pytest.raises(InterruptedError):
        nights.run(source=Interrupted(nights.inbox, incremental=True))
    path.unlink()
    if content is not None:
        nights.put("m.jsonl", *content)
    nights.put("a.jsonl", 0)
    for _ in range(2):
        assert (nights.run().ledger.failed, nights.numbers()) == (failed, numbers)


def test_partly_read_file_that_comes_back_is_reported_and_not_repeated(nights, small_batches):
    path = nights.put("m.jsonl", 1, 2, 3)
    with pytest.raises(InterruptedError):
        nights.run(source=Interrupted(nights.inbox, incremental=True))
    path.unlink()
    nights.put("a.jsonl", 0)
    nights.run()
    nights.put("m.jsonl", 1, 2, 3)
    assert (nights.run().ledger.failed, nights.numbers()) == (2, [0, 1, 2])


def test_last_run_has_new_failures_and_those_that_were_retried(nights):
    nights.put("a.jsonl", -1, 1)
    (nights.inbox / "b.jsonl").write_text("oops\n")
    nights.run()
    assert nights.last_run() == (2, 3, [0, 2])
    nights.put("c.jsonl", -1)
    nights.run()
    assert nights.last_run() == (1, 1, [3])
    nights.client.named_jobs.retry("job")
    nights.put("d.jsonl", 2)
    nights.run()
    assert (nights.last_run(), nights.numbers()) == ((1, 1, [0, 3]), [1, 2])


def test_whole_and_empty_files_are_read_once(nights):
    nights.inbox.mkdir()
    (nights.inbox / "b.bin").write_bytes(b"12")
    (nights.inbox / "c.jsonl").touch()
    nights.run("rows.size")
    (nights.inbox / "a.bin").write_bytes(b"1")
    (nights.inbox / "d.jsonl").touch()
    assert [outcome.id for outcome in nights.run("rows.size").outcomes()] == ["b.bin", "a.bin"]
    assert nights.last_run() == (2, 1, [])
    nights.run("rows.size")
    assert (nights.last_run(), nights.numbers()) == ((0, 0, []), [1, 2])


def test_unreadable_record_in_a_chunk_is_not_given_a_wrong_line(nights):
    nights.put("a.jsonl", 1, 2, 3).write_text('{"n": 1}\n{"n": 2}\noops\n')
    nights.run("rows.size", Files(nights.inbox, chunk=5))
    jobs = nights.client.named_jobs
    [(failure, record)] = jobs.located_failures(jobs.info("job"))
    assert (record.file, record.line) == ("a.jsonl", None) and "line 3" in str(failure.error)


def test_rows_of_chunks_are_counted(nights):
    nights.put("a.jsonl", 1, 2, 3, 4)
    run = nights.run("rows.size", Files(nights.inbox, chunk=2, incremental=True))
    assert (run.ledger.sent, nights.last_run()) == (2, (1, 4, []))


@pytest.mark.parametrize(
    ("first", "later", "values"), [("x", ["7"], ["x", "7"]), ("1", ["007", "2"], [1, "007", 2])]
)  # fmt: skip
def test_partition_column_keeps_its_type(nights, first, later, values):
    path = nights.put(f"shop={first}/a.jsonl", 0)
    nights.run()
    path.unlink()
    for number, value in enumerate(later, 1):
        nights.put(f"shop={value}/a.jsonl", number)
    nights.run()
    assert [row["shop"] for row in sorted(nights.rows(), key=lambda row: row["n"])] == values
    assert len(nights.warnings()) == ("007" in later)


@pytest.mark.parametrize("is_in_journal", [True, False])
def test_tables_get_new_rows_and_the_later_value_of_a_key(nights, is_in_journal):
    path = nights.sim.folder / "shop.db"
    url = None if is_in_journal else f"sqlite:///{path}"
    for name, number in ("m.jsonl", 1), ("a.jsonl", 2):
        nights.put(name, number, shop="x")
        nights.run(into=[Table("every", url=url), Table("latest", url=url, key="shop")])
    queries = ["SELECT count(*) FROM every", "SELECT n FROM latest"]
    with nights.sim.journal.transaction() if is_in_journal else closing(sqlite3.connect(path)) as database:
        assert [list(database.execute(query)) for query in queries] == [[(2,)], [(2,)]]


def test_keyed_server_continues_its_state(nights):
    nights.sim.serve(Totals, name="totals")
    for name, number in ("m.jsonl", 1), ("a.jsonl", 10), ("z.jsonl", 100):
        nights.put(name, number)
        nights.run("totals.add")
    assert nights.numbers() == [1, 11, 111]


def test_merge_reads_the_new_files_of_each_incremental_source(nights):
    def run():
        left, right = (Files(nights.inbox / side, incremental=True) for side in ("left", "right"))
        nights.run(source=Merge(left=left, right=right, once=Files(nights.inbox / "once"), listed=iter([{"n": 0}])))

    for number, name in enumerate(["left/m.jsonl", "right/a.jsonl", "once/a.jsonl"], 1):
        nights.put(name, number)
    run()
    for number, name in enumerate(["left/a.jsonl", "right/m.jsonl", "once/m.jsonl"], 4):
        nights.put(name, number)
    run()
    assert nights.last_run() == (2, 2, [])
    run()
    assert sorted(value["n"] for row in nights.rows() for value in row.values()) == [0, 1, 2, 3, 4, 5]


def test_standby_replicas_start_one_new_run(nights):
    async def run_replicas():
        source = lambda: Files(nights.inbox, incremental=True)  # noqa: E731
        into = lambda: Files(nights.sim.folder / "out/{id}.jsonl")  # noqa: E731
        return await asyncio.gather(
            *(one.run("job", source(), "rows.copy", into=into(), standby=True) for one in clients)
        )

    clients = [nights.sim.async_client() for _ in range(3)]
    for count, name in enumerate(["m.jsonl", "a.jsonl"], 1):
        nights.put(name, count)
        assert [run.ledger.delivered for run in nights.sim.complete(run_replicas())] == [count] * 3
    assert nights.numbers() == [1, 2]


@pytest.mark.timeout(600)  # a slow machine uses the whole budget
@explore(pairs=False, faults=["kill", "lose-reply"], budget_s=120)
def test_every_kill_and_lost_reply_leaves_each_row_once(sim):
    nights = Nights(sim)
    nights.put("m.jsonl", 1)
    nights.run()
    nights.put("m.jsonl", 1, 9)
    nights.put("a.jsonl", 2)
    assert (nights.run().ledger.failed, nights.numbers()) == (1, [1, 2])


# -- refusals and advice -----------------------------------------------------------------------------------------------


class Sums(palm.ReduceServer):
    def add(self, left: dict, right: dict) -> dict:
        return left


class Windows(palm.WindowedServer):
    window = palm.Window(60)

    def time(self, row: dict) -> float:
        return row["n"]

    def add(self, left: dict, right: dict) -> dict:
        return left


class Timers(palm.TimedServer):
    def key(self, row: dict) -> str:
        return "all"

    def add(self, state: int | None, row: dict) -> tuple[int, dict]:
        return 0, row


@pytest.mark.parametrize("server", [Sums, Windows, Timers])
def test_stage_that_needs_the_end_of_the_input_is_refused(nights, server):
    nights.sim.serve(server, name="ends")
    nights.put("a.jsonl", 1)
    with pytest.raises(BadRequest, match=f"incremental job cannot use ends.add, because a {server.__base__.__name__}"):
        nights.run("ends.add")
    assert nights.run().ledger.delivered == 1  # the name is still free


def test_single_file_and_options_in_the_wrong_role_are_refused(nights):
    nights.put("a.jsonl", 1)
    with pytest.raises(BadRequest, match="cannot add to the single file"):
        nights.run(into=Files(nights.sim.folder / "out.jsonl"))
    with pytest.raises(BadRequest, match="incremental= applies only to a source"):
        nights.run(into=Files(nights.sim.folder / "out/{id}.jsonl", incremental=True))
    for option in {"replace": True}, {"partition_by": "n"}:
        with pytest.raises(BadRequest, match="apply only to a sink"):
            nights.run(source=Files(nights.inbox, **option))
        with pytest.raises(BadRequest, match="different Files"):
            Files(nights.inbox, incremental=True, **option)
    with pytest.raises(BadRequest, match="use True or False"):
        Files(nights.inbox, incremental="no")


def test_source_that_hides_incremental_files_is_refused(nights):
    class Wrapper(palm.Connector):
        files = Files(nights.inbox, incremental=True)
        open, read, ack = files.open, files.read, files.ack

    nights.put("a.jsonl", 1)
    with pytest.raises(BadRequest, match="cannot be inside another source"):
        nights.run(source=Wrapper())


def test_turning_the_option_on_is_refused_with_the_remedy(nights):
    nights.put("a.jsonl", 1)
    nights.run(source=Files(nights.inbox))
    with pytest.raises(JobChanged, match=r"use another name.* old output stays.*new folder"):
        nights.run()


class Counts(palm.MapReduceServer):
    def map(self, row: dict) -> list[tuple[str, int]]:
        return [("rows", 1)]

    def add(self, one: int, other: int) -> int:
        return one + other

    @palm.function(finish=lambda key, count: None)
    def drop(self, one: int, other: int) -> int:
        return one + other


@pytest.mark.parametrize("function", ["add", "drop"])
@pytest.mark.parametrize("direct", [False, True])
def test_repeating_a_finished_reduction_does_not_suggest_an_incremental_job(nights, direct, function):
    nights.sim.serve(Counts, name="counts", allow_files=[nights.sim.folder])
    nights.put("a.jsonl", 1)
    nights.run(f"counts.{function}", Files(nights.inbox), direct=direct)
    nights.put("b.jsonl", 2)
    with pytest.raises(JobChanged, match="b.jsonl .* use another name") as raised:
        nights.run(f"counts.{function}", Files(nights.inbox), direct=direct)
    assert "incremental" not in str(raised.value)


def test_only_the_options_that_are_set_are_in_the_description():
    files = [Files("/in"), Files("/in", incremental=True), Files("/{id}.csv", replace=True, partition_by="day")]
    assert [pickle.loads(pickle.dumps(one)).describe() for one in files] == [
        "Files('/in')",
        "Files('/in', incremental=True)",
        "Files('/{id}.csv', partition_by=['day'], replace=True)",
    ]
