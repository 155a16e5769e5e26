"""`Files(..., replace=True)`, and the warnings of a sink without it, in whole jobs."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

from palm import Client, ConnectorError, Files, Kafka, Merge, RegisteredServer
from palm.errors import BadRequest, ResultRejected
from palm.named_jobs.connector import JobContext, Output
from palm.testing import Simulation


class Rows(RegisteredServer):
    is_fixed = False

    def copy(self, row: dict) -> Iterator[dict]:
        assert self.is_fixed or not row.get("fails")
        if not row.get("is_filtered"):
            yield {name: value for name, value in row.items() if name != "fails"}


@pytest.fixture
def server() -> Rows:
    return Rows()


@pytest.fixture
def client(sim: Simulation, server: Rows) -> Client:
    sim.serve(lambda: server, name="rows")
    return sim.client(timeout=60)


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


def load(client: Client, name: str, rows: Any, out: Path, file: str = "{id}.jsonl", **options: Any) -> Any:
    return client.run(name, rows, "rows.copy", into=Files(out / file, **options), max_failures=None)


def numbers(*values: int, **columns: Any) -> list[dict]:
    return [{"n": value, **columns} for value in values]


def numbers_in(folder: Path) -> list[int]:
    return sorted(json.loads(line)["n"] for path in folder.rglob("*.jsonl") for line in path.read_text().splitlines())


def warnings_with(text: str, caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if text in message]


@pytest.mark.parametrize("file", ["{id}.jsonl", "part-{id}.jsonl", "{id}/rows.jsonl"])
def test_a_new_job_replaces_the_files_of_earlier_jobs(client: Client, out: Path, file: str, caplog) -> None:
    load(client, "first", numbers(1, 2), out, file)
    load(client, "second", numbers(3), out, file, replace=True)
    assert numbers_in(out) == [3] and len(list(out.iterdir())) == 1 and not caplog.messages


@pytest.mark.parametrize(
    ("rows", "reason"),
    [
        ([], "has read nothing"),
        (numbers(3, 4, fails=True), "every message of the job has failed"),
        (numbers(3, fails=True) + numbers(4, is_filtered=True), "failures and no results"),
    ],
)
def test_a_job_without_results_keeps_the_old_files(client: Client, out: Path, rows, reason: str, caplog) -> None:
    load(client, "first", numbers(1, 2), out)
    load(client, "second", rows, out, replace=True)
    assert numbers_in(out) == [1, 2] and len(list(out.iterdir())) == 1 and warnings_with(reason, caplog)


def test_a_job_that_filters_every_row_empties_only_an_unpartitioned_folder(client: Client, out: Path, caplog) -> None:
    for folder, options in ("flat", {}), ("days", {"partition_by": "day"}):
        load(client, f"first-{folder}", numbers(1, day=1), out / folder, **options)
        load(client, f"second-{folder}", numbers(2, day=1, is_filtered=True), out / folder, replace=True, **options)
    assert (numbers_in(out / "flat"), numbers_in(out / "days")) == ([], [1])
    assert ["flat" in warning for warning in warnings_with("emptying", caplog)] == [True]


def test_a_stopped_job_keeps_the_old_files_until_it_finishes(client: Client, out: Path) -> None:
    class Breaking:
        is_broken = True

        def read(self, position: Any) -> Any:
            if position and self.is_broken:
                raise OSError("the disk is gone")
            return None if position else [(1, {"n": 3})]

        def ack(self, position: Any) -> None: ...

    load(client, "first", numbers(1), out)
    with pytest.raises(OSError, match="the disk is gone"):
        load(client, "second", source := Breaking(), out, replace=True)
    assert numbers_in(out) == [1]
    source.is_broken = False
    load(client, "second", source, out, replace=True)
    assert numbers_in(out) == [3]


@pytest.mark.parametrize("error", [ResultRejected("no"), OSError("no")])
def test_the_old_files_stay_if_another_sink_rejects_everything_or_fails(client: Client, out: Path, error) -> None:
    class Slow:
        is_fixed = False

        def write(self, output: Output) -> None:
            time.sleep(10)  # simulated, and long enough for the other sink to finish
            if not self.is_fixed:
                raise error

    load(client, "first", numbers(1), out)
    sinks = [Files(out / "{id}.jsonl", replace=True), Slow()]
    try:
        client.run("second", numbers(2), "rows.copy", into=sinks, max_failures=None)
    except OSError:
        assert isinstance(error, OSError)
    assert numbers_in(out) == [1]
    sinks[1].is_fixed = True
    client.named_jobs.retry("second")
    client.run("second", numbers(2), "rows.copy", into=sinks, max_failures=None)
    assert numbers_in(out) == [2]


def test_a_retry_keeps_the_jobs_own_files_and_those_of_a_later_job(client: Client, server: Rows, out: Path) -> None:
    nightly = numbers(1, day=1) + numbers(2, day=2) + numbers(3, day=2, fails=True) + numbers(4, day=3, fails=True)
    options = {"replace": True, "partition_by": "day"}
    load(client, "old", numbers(-1, day=1) + numbers(-3, day=3) + numbers(-4, day=4), out, **options)
    load(client, "nightly", nightly, out, **options)
    assert numbers_in(out) == [-4, -3, 1, 2]
    load(client, "correction", numbers(20, day=2), out, **options)
    server.is_fixed = True
    client.named_jobs.retry("nightly")
    load(client, "nightly", nightly, out, **options)
    assert numbers_in(out) == [-4, 1, 3, 4, 20]


def test_files_written_since_the_first_start_stay_with_a_warning(client: Client, out: Path, tmp_path, caplog) -> None:
    with pytest.raises(ConnectorError, match="no file matches"):
        load(client, "reload", Files(tmp_path / "in.jsonl"), out, replace=True)
    load(client, "other", numbers(1), out)
    (tmp_path / "in.jsonl").write_text('{"n": 2}')
    load(client, "reload", Files(tmp_path / "in.jsonl"), out, replace=True)
    assert numbers_in(out) == [1, 2] and len(warnings_with("since this one first started", caplog)) == 1


OTHER_NAMES = [
    "20261230-001.jsonl",
    "20261230-000000000001.jsonl",
    "20261230-202612301200.jsonl",
    "9fceb02d-202612301200.jsonl",
    "12345678-010203040506.jsonl",
    "3f2a9c1e-7b1d-4c2e-9a10-123456789012.jsonl",
    "3f2a9c1e-359733168000 (copy).jsonl",
    "3F2A9C1E-359733168000.jsonl",
    "old-3f2a9c1e-359733168000.jsonl",
    "3f2a9c1e-359733168000.csv",
    "day=1/3f2a9c1e-359733168000.jsonl",
]
UNSEEN_NAMES = ["backup/3f2a9c1e-359733168000.jsonl", ".palm-3f2a9c1e-0/3f2a9c1e-359733168000.jsonl", "README.md"]


def test_only_names_with_the_shape_of_an_id_are_deleted(client: Client, out: Path, caplog) -> None:
    ids = ["3f2a9c1e-359733168000", "3f2a9c1e-000000000003ab", "3f2a9c1e-0000001-00000000002-0000-0a1b2c3d"]
    for name in *OTHER_NAMES, *UNSEEN_NAMES, *(f"{id}.jsonl" for id in ids):
        (out / name).parent.mkdir(parents=True, exist_ok=True)
        (out / name).touch()
    load(client, "job", numbers(1), out, replace=True)
    left = {str(path.relative_to(out)) for path in out.rglob("*.*") if path.is_file() and not path.stat().st_size}
    assert left == {*OTHER_NAMES, *UNSEEN_NAMES}
    [warning] = warnings_with(f"leaves data files in {out},", caplog)
    assert f"({len(OTHER_NAMES)} in all)" in warning


@pytest.mark.parametrize(
    "source", ["{out}/*.jsonl", "{out}", "{links}/*", "{links}-dir/*", "simplecache::file://{out}/*"]
)
def test_an_input_is_never_deleted(client: Client, out: Path, tmp_path: Path, source: str) -> None:
    load(client, "first", numbers(1), out)
    (links := tmp_path / "links").mkdir()
    (links / "a.jsonl").symlink_to(next(out.iterdir()))
    (tmp_path / "links-dir").symlink_to(out)
    with pytest.raises(BadRequest, match="both an input and an output"):
        load(client, "second", Merge(row=Files(source.format(out=out, links=links))), out, replace=True)
    assert numbers_in(out) == [1]


def test_a_single_file_is_kept_by_a_job_that_has_read_nothing(client: Client, out: Path) -> None:
    for name, rows, expected in ("a", [1], [1]), ("b", [], [1]), ("c", [2], [2]):
        load(client, name, numbers(*rows), out, "all.jsonl", replace=True)
        assert numbers_in(out) == expected


def test_replace_is_refused_for_whole_files_and_for_an_endless_source(client: Client, out: Path) -> None:
    with pytest.raises(BadRequest, match="a file for each result"):
        load(client, "whole", numbers(1), out, "{id}.png", replace=True)
    stream = Merge(old=[], new=Kafka("127.0.0.1:1", "orders"))
    context = JobContext("job", "0a1b2c3d", None, is_sink=True, source=stream)
    with pytest.raises(BadRequest, match="its source never ends"):
        Files(out / "{id}.jsonl", replace=True).open(context)
    topic = Kafka("127.0.0.1:1", "orders", follow=False)
    with pytest.raises(BadRequest, match="delete each other's output"):
        topic.run_partitions(client, "job", "rows.copy", into=Files(out / "{id}.jsonl", replace=True))


def test_new_partitions_get_the_schema_of_those_that_stay(client: Client, out: Path, caplog) -> None:
    def run(name: str, *rows: dict) -> None:
        load(client, name, rows, out, "{id}.parquet", replace=True, partition_by="day")

    run("first", {"day": 1, "n": 1, "x": 1.5, "note": "a"}, {"day": 2, "n": 2, "x": 2.5, "note": "b"})
    run("fits", {"day": 1, "n": 3, "x": 3})
    expected = [{"n": 3, "x": 3.0, "note": None, "day": 1}, {"n": 2, "x": 2.5, "note": "b", "day": 2}]
    assert pyarrow.parquet.read_table(out).to_pylist() == expected and not caplog.messages
    with pytest.raises(ConnectorError, match="the old output stays whole: the column 'n' has the type int64"):
        run("does-not-fit", {"day": 1, "n": 0.5})
    assert pyarrow.parquet.read_table(out).to_pylist() == expected
    run("replaces-all", {"day": 1, "n": "a"}, {"day": 2, "n": "b"})
    assert pyarrow.parquet.read_table(out).to_pydict() == {"n": ["a", "b"], "day": [1, 2]}
    run("adds-a-column", {"day": 2, "n": "c", "more": 1})
    assert warnings_with("lack the column 'more'", caplog)


@pytest.mark.parametrize("file", ["{id}.csv", "{id}.csv.gz", "{id}.csv.zip"])
def test_a_header_that_differs_from_the_partitions_that_stay_is_reported(client: Client, out, file, caplog) -> None:
    load(client, "first", numbers(1, day=1) + numbers(2, day=2), out, file, partition_by="day")
    load(client, "same", numbers(3, day=1), out, file, partition_by="day", replace=True)
    assert not caplog.messages
    load(client, "other", numbers(4, day=1, more=0), out, file, partition_by="day", replace=True)
    assert warnings_with("have the header 'n,more', but its other partitions have 'n'", caplog)


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize("suffix", ["parquet", "parquet.gz"])
def test_hidden_files_are_written_again_for_a_new_schema(sim: Simulation, suffix: str, direct: bool) -> None:
    sim.serve(Rows, name="rows", allow_files=[sim.folder])
    client, out = sim.client(), sim.folder / "out"
    for name, lines in ("a", '{"day": 1, "x": 0.5}\n{"day": 2, "x": 0.5}\n'), ("b", '{"day": 2, "x": 1}\n'):
        (source := sim.folder / f"{name}.jsonl").write_text(lines)
        sink = Files(out / f"{{id}}.{suffix}", replace=True, partition_by="day")
        client.run(name, Files(source), "rows.copy", into=sink, direct=direct)
    read = client.run("read", Files(out), "rows.copy").outcomes()
    assert [outcome.payload for outcome in read] == [b'{"x":0.5,"day":1}', b'{"x":1.0,"day":2}']


def test_a_later_run_keeps_the_schema_that_the_job_has_taken_from_old_files(client, server: Rows, out: Path) -> None:
    load(
        client, "old", [{"day": day, "x": 0.5, "note": "a"} for day in (1, 2)], out, "{id}.parquet", partition_by="day"
    )
    rows = [{"day": 1, "x": 1}, {"day": 2, "x": 2, "fails": True}]
    for _ in range(2):
        load(client, "new", rows, out, "{id}.parquet", partition_by="day", replace=True)
        server.is_fixed = True
        client.named_jobs.retry("new")
    first, second = map(pyarrow.parquet.read_schema, out.glob("*/*"))
    assert first == second and pyarrow.parquet.read_table(out)["x"].to_pylist() == [1.0, 2.0]


# -- without the option -----------------------------------------------------------------------------------------------


def test_a_new_job_warns_once_of_another_jobs_files(client: Client, server: Rows, out: Path, caplog) -> None:
    load(client, "first", numbers(1), out)
    assert not caplog.messages
    load(client, "second", rows := numbers(2) + numbers(3, fails=True), out)
    server.is_fixed = True
    client.named_jobs.retry("second")
    load(client, "second", rows, out)
    [warning] = warnings_with("replace=True would delete them", caplog)
    assert warning.startswith(f"{out} has files of another job") and numbers_in(out) == [1, 2, 3]


def test_a_partitioned_job_warns_only_of_the_partitions_that_it_writes(client: Client, out: Path, caplog) -> None:
    for name, day, warnings in ("a", 1, 0), ("b", 2, 0), ("c", 2, 1):
        load(client, name, numbers(1, day=day), out, partition_by="day")
        assert len(warnings_with("replace=True", caplog)) == warnings


@pytest.mark.parametrize(("first", "second"), [(None, "day"), ("day", None), (["day", "n"], "day")])
def test_a_job_warns_of_files_with_other_partitions(client: Client, out: Path, first, second, caplog) -> None:
    load(client, "first", numbers(1, day=1, more=0), out, partition_by=first)
    load(client, "second", numbers(2, day=1), out, partition_by=second)
    assert len(warnings_with("only with that job's path and partition_by", caplog)) == len(caplog.messages) == 1


def test_jobs_with_their_own_prefixes_share_a_folder_without_a_warning(client: Client, out: Path, caplog) -> None:
    for name in "ab":
        load(client, name, numbers(1), out, f"{name}-{{id}}.jsonl")
    assert not caplog.messages


def test_a_stream_gets_no_warning(client: Client, out: Path, caplog) -> None:
    class Stream:
        reads = 0

        def read(self, position: Any) -> Any:
            self.reads += 1
            if self.reads == 200:
                raise OSError("stopped")
            return [] if position else [(1, {"n": 2})]

        def ack(self, position: Any) -> None: ...

    load(client, "first", numbers(1), out)
    with pytest.raises(OSError, match="stopped"):
        load(client, "stream", Stream(), out)
    assert numbers_in(out) == [1, 2] and not warnings_with("replace=True", caplog)


def test_a_denied_listing_is_no_error(client: Client, out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def deny(list_directory: Any, path: Any) -> Any:
        if str(path).rstrip("/") == str(out) and is_denied:
            raise PermissionError("denied")
        return list_directory(path)

    is_denied = True
    for name in "listdir", "scandir":
        monkeypatch.setattr(os, name, partial(deny, getattr(os, name)))
    load(client, "job", numbers(1), out)
    with pytest.raises(ConnectorError, match="denied"):
        load(client, "replacing", numbers(2), out, replace=True)
    is_denied = False
    assert numbers_in(out) == [1]


def test_a_placeholder_beside_id_stays_text_and_is_reported(client: Client, out: Path, caplog) -> None:
    load(client, "job", numbers(1, day=1), out, "day={day}/{id}.jsonl")
    assert numbers_in(out / "day={day}") == [1] and len(warnings_with("partition_by='day'", caplog)) == 1
