"""`Files` as a sink: formats, atomic writes, and crashes at each step."""

from __future__ import annotations

import csv
import gzip
import json
import os
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Any
from uuid import UUID

import pyarrow.parquet
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from palm import Client, ConnectorError, Files, RegisteredServer, Table
from palm.connectors.files.sink.file_sink import FileSink
from palm.connectors.files.storage.locations import Location
from palm.errors import BadRequest, ResultRejected
from palm.journal.urls import open_journal
from palm.named_jobs.connector import JobContext, Output
from palm.testing import Simulation, explore
from tests.support.letters import Letters

ROWS = [{"n": 1, "text": 'Zoë, "Z"\r\n'}, {"n": 2.5, "tags": ["a"], "text": None}]


class Flaky(RegisteredServer):
    """Fails for multiples of `divisor`."""

    divisor = 3

    def row(self, number: int) -> dict[str, Any]:
        return {"n": number // (number % self.divisor > 0), f"try_{self.divisor}": True}

    def text(self, text: str) -> str:
        return text

    def many(self, chunk: str) -> Iterator[int]:
        yield from (int(row["n"]) for row in csv.DictReader(chunk.splitlines()))


def numbers_in(path: Path) -> list[int]:
    if path.suffix == ".parquet":
        return sorted(pyarrow.parquet.read_table(path)["n"].to_pylist())
    text = (gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()).decode()
    rows = csv.DictReader(text.splitlines()) if ".csv" in path.name else map(json.loads, text.splitlines())
    return sorted(int(row["n"]) for row in rows)


def test_each_format_holds_the_results(simulated: Client, tmp_path: Path) -> None:
    sinks = [Files(tmp_path / "new" / f"out.{suffix}") for suffix in ("jsonl", "csv", "tsv", "parquet", "dat")]
    simulated.run("job", ROWS, "letters.echo", into=sinks, window=1)
    files = {path.suffix: path for path in (tmp_path / "new").iterdir()}
    assert len(files) == 5
    assert list(map(json.loads, files[".jsonl"].read_bytes().splitlines())) == ROWS
    assert files[".dat"].read_bytes() == files[".jsonl"].read_bytes()
    assert files[".csv"].read_bytes().decode() == 'n,text,tags\r\n1,"Zoë, ""Z""\r\n",\r\n2.5,,"[""a""]"\r\n'
    assert files[".tsv"].read_text().startswith("n\ttext\ttags\n")
    assert pyarrow.parquet.read_table(files[".parquet"]).to_pylist() == [ROWS[0] | {"tags": None}, ROWS[1]]


def test_text_stays_text_and_a_binary_result_fails_alone(sim: Simulation, simulated: Client, tmp_path: Path) -> None:
    sim.serve(Flaky, name="flaky")
    simulated.run("text", ["123", "a\nb"], "flaky.text", into=Files(tmp_path / "text.jsonl"), max_failures=None)
    assert (tmp_path / "text.jsonl").read_text() == '"123"\n"a\\nb"\n'
    payloads = [b'{\n"n": 1\n}', b"\xff", b"plain"]
    run = simulated.run(
        "bytes", payloads, "letters.echo", into=Files(tmp_path / "bytes.jsonl"), window=1, max_failures=None
    )
    assert (tmp_path / "bytes.jsonl").read_text() == '{"n": 1}\n"plain"\n'
    assert [(outcome.sequence, type(outcome.error)) for outcome in run.failures()] == [(1, ResultRejected)]


def test_a_parquet_column_with_mixed_types_becomes_text(simulated: Client, tmp_path: Path) -> None:
    rows = [{"a": 1, "b": {}, "c": 2**70}, {"a": "x"}]
    simulated.run("job", rows, "letters.echo", into=Files(tmp_path / "out.parquet"), window=1)
    expected = {"a": ["1", "x"], "b": ["{}", None], "c": [2**70, None]}
    assert pyarrow.parquet.read_table(tmp_path / "out.parquet").to_pydict() == expected


def test_a_nested_uuid_is_text_in_parquet(simulated: Client, tmp_path: Path) -> None:
    simulated.run("job", [{"ids": [UUID(int=1)]}], "letters.echo", into=Files(tmp_path / "out.parquet"))
    assert pyarrow.parquet.read_table(tmp_path / "out.parquet").to_pylist() == [{"ids": [str(UUID(int=1))]}]


def test_a_job_without_results_replaces_the_old_file(simulated: Client, tmp_path: Path) -> None:
    (tmp_path / "out.csv").write_text("old")
    simulated.run("job", [], "letters.echo", into=[Files(tmp_path / "out.csv"), Files(tmp_path / "out.parquet")])
    assert (tmp_path / "out.csv").read_text() == "" and not len(pyarrow.parquet.read_table(tmp_path / "out.parquet"))


def test_a_job_whose_messages_all_fail_keeps_the_old_file_until_a_retry(sim: Simulation, tmp_path: Path) -> None:
    (path := tmp_path / "out.csv").write_text("n\n0\n")
    server, client = Flaky(), sim.client()
    sim.serve(lambda: server, name="flaky")
    assert client.run("job", [3, 6], "flaky.row", into=Files(path), max_failures=None).ledger.failed == 2
    assert numbers_in(path) == [0]
    server.divisor = 100
    client.named_jobs.retry("job")
    client.run("job", [3, 6], "flaky.row", into=Files(path), max_failures=None)
    assert numbers_in(path) == [3, 6]


@pytest.mark.parametrize(
    ("source", "sink", "cause"),
    [
        ("a.csv", "a.csv", "both an input and an output"),
        ("link.csv", "a.csv", "both an input and an output"),
        ("*.csv", "link.csv", "both an input and an output"),
        ("*.csv", "{id}", "both an input and an output"),
        ("a.csv", "out.XLSX", "cannot be written as .XLSX"),
        ("a.csv", "out.tar.gz", "cannot be written as .tar"),
    ],
)
def test_an_output_that_would_be_damaged_is_refused(source, sink, cause, simulated: Client, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("n\n1\n")
    (tmp_path / "link.csv").symlink_to("a.csv")
    with pytest.raises(BadRequest, match=cause):
        simulated.run("job", Files(tmp_path / source), "letters.echo", into=Files(tmp_path / sink))
    assert (tmp_path / "a.csv").read_text() == "n\n1\n" and simulated.named_jobs.info("job").ledger.sent == 0


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize(("content", "warnings"), [(b'{"n":1}', 1), (b"Obj\x01", 0), (b'{"\0\0', 0)])
def test_json_in_files_with_a_binary_suffix_gives_one_warning(sim, caplog, direct, content, warnings) -> None:
    sim.serve(Letters, name="letters", allow_files=[sim.folder])
    for name in "ab":
        (sim.folder / f"{name}.in").write_bytes(content)
    source, sink = Files(sim.folder / "*.in"), Files(sim.folder / "out/{id}.avro")

    sim.client().run("job", source, "letters.echo", into=sink, direct=direct)

    assert [file.read_bytes() for file in (sim.folder / "out").iterdir()] == [content] * 2
    assert sum("gets a file of JSON" in message for message in caplog.messages) == warnings


def test_direct_job_succeeds_if_its_output_cannot_be_read_for_that_warning(sim, monkeypatch) -> None:
    open_for_reading = Location.open_for_reading

    def open_unless_output(location, name, **options):
        if name.endswith(".png"):
            raise RuntimeError("a client library's timeout, which is not an OSError")
        return open_for_reading(location, name, **options)

    monkeypatch.setattr(Location, "open_for_reading", open_unless_output)
    sim.serve(Letters, name="letters", allow_files=[sim.folder])
    (sim.folder / "a.in").write_bytes(b"picture")
    source, sink = Files(sim.folder / "*.in"), Files(sim.folder / "out/{id}.png")

    sim.client().run("job", source, "letters.echo", into=sink, direct=True)

    assert [file.read_bytes() for file in (sim.folder / "out").iterdir()] == [b"picture"]


def test_refusal_of_a_binary_suffix_says_when_a_file_for_each_result_helps(simulated: Client, tmp_path: Path) -> None:
    with pytest.raises(BadRequest, match=r"only if the function returns the bytes of a whole \.avro file"):
        simulated.run("job", ROWS, "letters.echo", into=Files(tmp_path / "out.avro"))


@pytest.mark.parametrize("name", ["out.jsonl", "out.csv.gz", "out.parquet", "parts/{id}.csv"])
def test_retried_failures_are_added_to_the_files(name: str, sim: Simulation, tmp_path: Path) -> None:
    simulated = sim.client()

    def written() -> list[int]:
        simulated.run("job", range(1, 10), "flaky.row", into=Files(tmp_path / name), max_failures=None)
        return sorted(n for path in tmp_path.rglob("*.*") for n in numbers_in(path))

    server = Flaky()
    sim.serve(lambda: server, name="flaky")
    assert written() == [1, 2, 4, 5, 7, 8]
    server.divisor = 100
    assert simulated.named_jobs.retry("job") == 3
    assert written() == list(range(1, 10))


def test_whole_files_keep_their_names_on_a_remote_filesystem(simulated: Client) -> None:
    memory = MemoryFileSystem()
    memory.pipe({"/photos/in/a b.png": b"a", "/photos/in/2026/é.png": b"b"})
    sinks = [Files("memory://photos/out/{id}"), Files("memory://photos/all.txt")]
    simulated.run("job", Files("memory://photos/in"), "letters.shout", into=sinks, window=1)
    written = {path: memory.cat(path) for path in memory.find("/photos") if "/in/" not in path}
    assert written == {"/photos/out/a b.png": b"A", "/photos/out/2026/é.png": b"B", "/photos/all.txt": b"B\nA\n"}


def test_an_id_cannot_leave_the_directory(simulated: Client, tmp_path: Path) -> None:
    class Source:
        def read(self, position: Any) -> Any:
            return None if position else [("../a", b"1"), ("/b//", b"2"), ("%2E./a", b"3"), ("é" * 126, b"4")]

        def ack(self, position: Any) -> None: ...

    run = simulated.run("job", Source(), "letters.echo", into=Files(tmp_path / "out/{id}.data"), max_failures=None)
    written = {str(path.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("*.data")}
    assert written == {"out/%2E./a.data": "1", "out/%2Fb/%2F.data": "2", "out/%252E./a.data": "3"}
    assert ["too long for a file name" in str(outcome.error) for outcome in run.failures()] == [True]


def test_chunks_keep_a_function_below_the_limit_of_results(sim: Simulation, tmp_path: Path) -> None:
    simulated = sim.client()
    sim.serve(Flaky, name="flaky")
    (tmp_path / "in.csv").write_text("n;x\n" + "".join(f"{number};\n" for number in range(250)) + "bad\n")
    run = simulated.run(
        "job", Files(tmp_path / "in.csv", chunk=100), "flaky.many", into=Files(tmp_path / "out.txt"), max_failures=1
    )
    assert [len(outcome.results) for outcome in run.outcomes()] == [100, 100, 50, 0]
    assert sorted(map(int, (tmp_path / "out.txt").read_text().split())) == list(range(250))


def test_an_unusable_path_stops_the_job_before_it_reads(simulated: Client, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConnectorError, match="file/out.csv cannot be written"):
        simulated.run("job", [b"1"], "letters.echo", into=Files(tmp_path / "file/out.csv"))
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path, tmp_path / "pipe", tmp_path / "*.csv", f"{tmp_path}/new/"):
        with pytest.raises(BadRequest, match="does not name output files"):
            simulated.run("job", [b"1"], "letters.echo", into=Files(path))
    assert simulated.named_jobs.info("job").ledger.sent == 0


def test_a_replaced_file_keeps_its_links_and_permissions(simulated: Client, tmp_path: Path) -> None:
    (tmp_path / "private.txt").touch(0o600)
    (tmp_path / "link.txt").symlink_to("private.txt")
    simulated.run("job", [b"1"], "letters.echo", into=Files(tmp_path / "link.txt"))
    assert (tmp_path / "private.txt").read_text() == "1\n"
    assert (tmp_path / "private.txt").stat().st_mode & 0o777 == 0o600


def test_a_retry_does_not_repeat_a_result_in_the_sinks_that_accepted_it(simulated: Client, tmp_path: Path) -> None:
    class Picky:
        rejects = True

        def write(self, output: Output) -> None:
            if self.rejects and b"2" in output.payloads:
                raise ResultRejected("not 2")

    sinks = [Files(tmp_path / "out.txt"), Picky()]
    assert simulated.run("job", [b"1", b"2"], "letters.echo", into=sinks, max_failures=None).ledger.failed == 1
    sinks[1].rejects = False
    simulated.named_jobs.retry("job")
    assert simulated.run("job", [b"1", b"2"], "letters.echo", into=sinks, max_failures=None).ledger.delivered == 2
    assert sorted((tmp_path / "out.txt").read_text().split()) == ["1", "2"]


class Killed(BaseException):
    pass


def test_a_crash_at_any_step_leaves_the_old_file_or_the_complete_new_one(tmp_path: Path) -> None:
    """The steps are repeated after each crash as a job repeats them: the output in progress, or `finish`."""
    journal = open_journal(str(tmp_path / "journal"))
    outputs = [Output(f"{number:03}", [str(number)], [b'{"n": %d}' % number]) for number in (1, 2, 3)]
    for crash_at in count():
        path, steps, crashes = tmp_path / str(crash_at) / "out.csv", count(), 0
        path.parent.mkdir()
        path.write_text("n\n0\n")
        with journal.transaction() as tx:
            tx.execute(
                "INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at, "
                "updated_at) VALUES ('', ?, ?, '', '', '', '', '', 0, 0)",
                [str(crash_at)] * 2,
            )

        def crashing(method: Any, steps: Iterator[int] = steps, crash_at: int = crash_at) -> Any:
            def step(*args: Any) -> None:
                if next(steps) == crash_at:
                    raise Killed
                method(*args)
                if next(steps) == crash_at:
                    raise Killed

            return step

        with pytest.MonkeyPatch.context() as patch:
            for owner, name in ((Location, "rename_without_sync"), (os, "remove"), (FileSink, "_record_merge")):
                patch.setattr(owner, name, crashing(getattr(owner, name)))
            patch.setattr(os, "fsync", lambda descriptor: None)
            work = [outputs[0], outputs[1], None, None, outputs[2], None]
            while work:
                try:
                    (sink := Files(path)).open(JobContext("job", str(crash_at), journal, is_sink=True))
                    sink.finish() if work[0] is None else sink.write(work[0])
                    work.pop(0)
                except Killed:
                    crashes += 1
                assert numbers_in(path) in ([0], [1, 2], [1, 2, 3])
        assert numbers_in(path) == [1, 2, 3] and os.listdir(path.parent) == ["out.csv"]
        if not crashes:
            break
    assert crash_at > 20


@pytest.mark.long
@explore(pairs=False, faults=["kill"], budget_s=25)
def test_files_and_table_are_exact_wherever_a_process_is_killed(sim):
    sim.serve(Letters, name="letters", service_s=0.01)
    folder = sim.folder
    (folder / "in.csv").write_text("n;x\n1;a\n2;b\n3;c\n")
    sinks = [Files(folder / "out/all.jsonl"), Table("t", url=f"sqlite:///{folder}/shop.db")]
    run = sim.client().run("job", Files(folder / "in.csv"), "letters.echo", into=sinks)
    assert run.ledger.delivered == 3
    lines = (folder / "out/all.jsonl").read_text().splitlines()
    assert sorted(json.loads(line)["n"] for line in lines) == ["1", "2", "3"]
    assert sorted(sqlite3.connect(folder / "shop.db").execute("select n from t")) == [("1",), ("2",), ("3",)]
    assert os.listdir(folder / "out") == ["all.jsonl"]


@pytest.mark.parametrize("name", ["out.json", "out.JSON.gz"])
@pytest.mark.parametrize("rows", [[], ROWS[:1], ROWS])
def test_json_output_is_read_back_record_by_record(simulated: Client, tmp_path: Path, name: str, rows: list) -> None:
    pretty = [json.dumps(row, indent=2).encode() for row in rows]
    simulated.run("write", pretty, "letters.echo", into=Files(tmp_path / name), window=1)
    run = simulated.run("read", Files(tmp_path / name), "letters.echo")
    assert [json.loads(outcome.results[0]) for outcome in run.outcomes()] == rows


@dataclass
class Event:
    at: datetime


class Events(RegisteredServer):
    is_open = False

    def typed(self, event: Event) -> Event:
        return event

    def untyped(self, row: dict) -> dict:
        assert row["id"] or self.is_open
        return row


@dataclass
class Trip:
    times: list[datetime]
    took: timedelta
    note: str


@pytest.mark.parametrize("name", ["in.jsonl", "in.csv", "bytes, as from Kafka"])
def test_nanoseconds_in_text_fail_instead_of_being_rounded(sim: Simulation, tmp_path: Path, name: str) -> None:
    class Trips(RegisteredServer):
        def copy(self, trip: Trip) -> Trip:
            return trip

    exact, longer = "2024-01-02T03:04:05.123456000Z", "2024-01-02T03:04:05.123456789Z"
    rows = [
        {"times": [time], "took": took, "note": longer}
        for time, took in [(exact, "PT1.5S"), (longer, "PT1.5S"), (exact, "PT1.000000001S")]
    ]
    client, source = sim.client(), [json.dumps(row).encode() for row in rows]
    sim.serve(Trips, name="trips")
    if name.startswith("in."):
        sim.serve(Letters, name="letters")
        client.run("write", source, "letters.echo", into=Files(tmp_path / name), window=1, max_failures=None)
        source = Files(tmp_path / name)
    kept, *failed = client.run("job", source, "trips.copy", max_failures=None).outcomes()
    assert json.loads(kept.results[0]) == rows[0] | {"times": ["2024-01-02T03:04:05.123456Z"]}
    for outcome, column in zip(failed, ["times", "took"], strict=True):
        assert f"column '{column}' has nanoseconds" in str(outcome.error)


def test_parquet_keeps_unusual_types_across_a_retry(sim: Simulation, tmp_path: Path) -> None:
    columns = {
        "id": [0, 1],
        "at": pyarrow.array([1_700_000_000_000_000_000, 1_700_000_000_123_456_789], pyarrow.timestamp("ns", "UTC")),
        "big": pyarrow.array([2**64 - 1, 1], pyarrow.uint64()),
        "price": [Decimal("1.125"), Decimal("99999999999999.5")],
        "part": [{"data": b"\xff", "day": date(2024, 1, 2)}] * 2,
        "color": pyarrow.array(["red", None]).dictionary_encode(),
    }
    pyarrow.parquet.write_table(table := pyarrow.table(columns), source := tmp_path / "in.parquet")
    server, client = Events(), sim.client()
    sim.serve(lambda: server, name="events")
    for server.is_open in (False, True):
        client.run("job", Files(source), "events.untyped", into=Files(tmp_path / "out.parquet"), max_failures=None)
        client.named_jobs.retry("job")
    assert pyarrow.parquet.read_table(tmp_path / "out.parquet").sort_by("id").to_pylist() == table.to_pylist()
    [failure] = client.run("typed", Files(source), "events.typed", max_failures=None).failures()
    assert "column 'at' has nanoseconds" in str(failure.error)
