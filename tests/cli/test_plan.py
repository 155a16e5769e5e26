"""`palm plan` and `palm calibrate`: tables, files, exit codes and one-line errors."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from palm.cli.main import main
from palm.wire.recording import VERSION, CallEvent, RecordLine, encode_line

SERVER = """
from palm import ButterflyServer

class Work(ButterflyServer):
    def work(self, message: bytes) -> bytes:
        return message
"""

SCENARIO = """
palm: scenario/1
name: planned
about: One server and one job.
clock: {limit: 30s}
world:
  hosts: {here: {cores: 2}}
  servers:
    work: {run: "work.py:Work", host: here, instances: 2, functions: [work], cpu: {handling: 2ms}}
load:
  - {id: main, client: here, route: [work.work], messages: {count: 100, sizes: 20B}, window: 32}
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "work.py").write_text(SERVER)
    path = tmp_path / "planned.yaml"
    path.write_text(SCENARIO)
    return path


def test_plan_prints_a_table_and_writes_an_svg(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The table has a row per value, followed by the knee."""
    picture = file.with_suffix(".svg")
    assert main(["plan", str(file), "--vary", "workers=1..3", "--jobs", "1", "--svg", str(picture)]) == 0
    head, *rows, knee = capsys.readouterr().out.splitlines()
    assert head.split() == ["workers", "messages/s", "p50", "ms", "p99", "ms"]
    assert [row.split()[0] for row in rows] == ["1", "2", "3"]
    assert knee == "knee      workers 2: throughput levels off beyond this value"
    assert picture.read_text().startswith("<svg")


def test_plan_prints_json(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", str(file), "--vary", "window=8,64", "--jobs", "1", "--json"]) == 0
    output = json.loads(capsys.readouterr().out)
    assert (output["vary"], output["of"], output["knee"]) == ("window", "main", None)
    assert [point["value"] for point in output["points"]] == [8, 64]
    assert all(point["delivered"] == 100 and point["verdict"] == "holds" for point in output["points"])


def test_plan_reports_runs_that_hit_the_time_limit(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Figures for only part of the load are inconclusive, so the exit code is 2."""
    file.write_text(SCENARIO.replace("limit: 30s", "limit: 100ms"))
    assert main(["plan", str(file), "--vary", "workers=1", "--jobs", "1"]) == 2
    assert "of 100 messages delivered: see palm simulate, or raise clock.limit" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--vary", "worker=1..2"], "--vary: expected one of workers"),
        (["--vary", "workers=2..1"], "is empty"),
        (["--vary", "workers=1", "--job", "mein"], "--job: expected a job of this scenario, found 'mein'"),
        (["--vary", "workers=1", "--svg", "no/such/folder.svg"], "no/such/folder.svg: No such file or directory"),
    ],
)
def test_invalid_plan_is_one_line(
    file: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], expected: str
) -> None:
    """The exit code is 3, as for any scenario that cannot run."""
    assert main(["plan", str(file), "--jobs", "1", *arguments]) == 3
    output = capsys.readouterr().err
    assert output.startswith("palm plan: ") and expected in output and output.count("\n") == 1


def test_plan_for_a_missing_file_is_one_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", str(tmp_path / "none.yaml"), "--vary", "workers=1"]) == 3
    assert "none.yaml: cannot be read" in capsys.readouterr().err


def test_calibrate_writes_a_fragment_and_reports_the_fit(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The fragment goes to stdout or a file, and the report has a row per distribution tried."""
    recording, out = tmp_path / "run.jsonl", tmp_path / "fit.yaml"
    first = RecordLine("1@m", palm=VERSION, server="work", host="m", machine="m", cores=2)
    handled = [CallEvent(10**7 * n, "work", 4_000_000 + 1_000 * n, 2_000_000, 0) for n in range(100)]
    recording.write_bytes(encode_line(first) + encode_line(RecordLine("1@m", handled=handled)))
    assert main(["calibrate", str(recording)]) == 0
    fragment = capsys.readouterr().out
    assert "palm: calibration/1" in fragment and "cpu: {handling: 2ms, " in fragment
    assert main(["calibrate", str(recording), "--out", str(out)]) == 0
    assert out.read_text() == fragment
    output = capsys.readouterr().out
    assert "work: service" in output and "* uniform" in output and "use `calibration: fit.yaml`" in output


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"", "the recording is empty"),
        (b"\x00\xff\n", "run.jsonl:1: expected a recording (record/1)"),
        (b'{"process":"1@m","palm":"record/0"}\n', "found 'record/0': record it again"),
        (b'{"process":"1@m","palm":"record/1"}\n', "only clients"),
    ],
)
def test_invalid_recording_is_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], content: bytes, expected: str
) -> None:
    """The exit code is 3, also for a missing file or a directory."""
    path = tmp_path / "run.jsonl"
    path.write_bytes(content)
    assert main(["calibrate", str(path)]) == 3
    output = capsys.readouterr().err
    assert output.startswith("palm calibrate: ") and expected in output and output.count("\n") == 1
    assert main(["calibrate", str(tmp_path)]) == main(["calibrate", str(tmp_path / "none")]) == 3
    assert capsys.readouterr().err.count("\n") == 2
