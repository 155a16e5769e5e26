"""`palm job --name` and `palm jobs` against a real cluster."""

from __future__ import annotations

import json
import logging
import sqlite3
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from palm import RegisteredServer
from palm.cli.main import main
from palm.connectors.files.sink import merge_progress
from palm.named_jobs.jobs import NamedJobs
from tests.support.cluster import Cluster
from tests.support.etcd import free_ports


@dataclass
class Sale:
    amount: float
    day: date


class Sales(RegisteredServer):
    def describe(self, sale: Sale) -> str:
        return f"{sale.amount} {sale.day}"


class Shell:
    """Runs `palm job` in a process, and `palm jobs` in this one, with the same journal."""

    def __init__(self, letters: Cluster, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._letters, self._capsys = letters, capsys
        self.journal = str(folder / "journal.db")

    def job(self, *argv: Any, stdin: bytes = b"") -> tuple[int, str, str]:
        completed = self._letters.palm("job", *map(str, argv), "--journal", self.journal, stdin=stdin)
        return completed.returncode, completed.stdout.decode(), completed.stderr.decode()

    def jobs(self, *argv: str) -> tuple[int, str, str]:
        return main(["jobs", "--journal", self.journal, *argv]), *self._capsys.readouterr()


@pytest.fixture
def shell(letters: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(letters, tmp_path, capsys)


def test_a_job_is_run_listed_shown_retried_and_deleted(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"2\r\n3\r\n")
    (tmp_path / "b").write_bytes(b"\xe9\n4\n")
    command = ("letters.odd", "--name", "night ly", "--in", tmp_path / "[ab]")
    code, out, text = shell.job(*command)
    assert (code, out) == (1, "2\n4\n")
    assert "3 is odd" in text and "b, line 1: byte 0xe9" in text and "sent 4  delivered 2  failed 2" in text

    assert shell.jobs()[1].splitlines()[1].split()[:6] == ["night", "ly", "finished", "4", "2", "2"]
    assert "3 is odd" in shell.jobs("show", "night ly")[1]
    assert json.loads(shell.jobs("show", "night ly", "--json")[1])["failures"][1]["error"] == "UnreadableRecord"
    assert [line[:9] for line in shell.jobs("failures", "night ly")[1].splitlines()] == ["message 1", "message 2"]
    outcomes = [json.loads(line) for line in shell.jobs("outcomes", "night ly")[1].splitlines()]
    assert [outcome["error"] for outcome in outcomes] == [None, "HandlerFailed", "UnreadableRecord", None]

    assert "1 queued; to send them, repeat" in shell.jobs("retry", "night ly")[2]
    assert json.loads(shell.jobs("--json")[1])[0]["ledger"]["in_flight"] == 1
    report = json.loads(shell.job(*command, "--json")[1])
    assert (report["ledger"]["failed"], len(report["results"])) == (2, 2)

    code, _, text = shell.job("letters.echo", *command[1:])
    assert code == 1 and "its route was" in text and "palm jobs delete" in text
    assert "did you mean 'night ly'" in shell.jobs("delete", "nightly")[2]
    assert shell.jobs("delete", "night ly")[0] == 0 and "no named jobs" in shell.jobs("ls")[2]


def test_each_step_of_a_merge_is_printed_once(shell: Shell, letters: Cluster, tmp_path: Path, monkeypatch, capsys):
    monkeypatch.setattr(merge_progress, "REPORT_INTERVAL_S", 0)
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler()])  # as in a process of its own
    (tmp_path / "in").write_text("2\n")
    files = ["--in", str(tmp_path / "in"), "--out", str(tmp_path / "out")]
    assert (
        main(["job", "letters.odd", "--name", "a", *files, "--journal", shell.journal, "--etcd", letters.endpoint]) == 0
    )
    printed = [line for line in capsys.readouterr().err.splitlines() if "merging" in line]
    assert printed == [f"palm job: merging {tmp_path / 'out'}: {step}" for step in ("0%", "done")]


def test_a_merge_is_shown_with_one_label(shell: Shell, tmp_path: Path, monkeypatch):
    assert shell.job("letters.odd", "--name", "a", stdin=b"2\n")[0] == 0
    info = NamedJobs.info
    monkeypatch.setattr(NamedJobs, "info", lambda *args: replace(info(*args), merging="merging /out.csv: 40%"))
    assert "   merging  /out.csv: 40%" in shell.jobs("show", "a")[1].splitlines()


def test_files_tables_queries_and_standard_input_are_connected(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "in.csv").write_bytes("Title\nn;word\n1;café\n".encode("cp1252"))
    options = ("--in", tmp_path / "in.csv", "--encoding", "cp1252", "--skip-lines", "1", "--table", "words")
    assert shell.job("letters.echo", "--name", "load", *options)[:2] == (0, "")
    with closing(sqlite3.connect(shell.journal)) as db:
        assert db.execute("SELECT * FROM words").fetchall() == [("1", "café")]
    assert (
        shell.job("letters.shout", "--name", "dump", "--query", "SELECT * FROM words", "--out", tmp_path / "out.csv")[0]
        == 0
    )
    assert (tmp_path / "out.csv").read_text(encoding="utf-8") == "N,WORD\n1,CAFé\n"
    assert shell.job("letters.shout", "--name", "piped", stdin=b"a\nb\n")[:2] == (0, "A\nB\n")
    assert "items of the iterator differ" in shell.job("letters.shout", "--name", "piped", stdin=b"c\n")[2]


def test_flags_settle_ambiguous_numbers_and_dates(shell: Shell, letters: Cluster, tmp_path: Path) -> None:
    letters.serve(script=f"{__file__}:Sales")
    (tmp_path / "in.csv").write_text("amount;day\n1,250;01/02/2024\n")
    for decimal, date_format, expected in (",", "%d/%m/%Y", "1.25 2024-02-01"), (".", "%m/%d/%Y", "1250.0 2024-01-02"):
        flags = ("--in", tmp_path / "in.csv", "--decimal", decimal, "--date-format", date_format)
        assert shell.job("sales.describe", "--name", expected, *flags)[:2] == (0, f"{expected}\n")


@pytest.mark.parametrize(
    ("argv", "advice"),
    [
        ("job a.b --table t", "--table applies only to a named job"),
        ("job a.b --name n --timeout 1", "do not apply to a named job"),
        ("job a.b --name n --ordered --out x", "redirect its standard output"),
        ("job a.b --name n --format csv", "add --in FILE"),
        ("job a.b --name n --in kafka://host", "use kafka://host:9092/topic"),
        ("job a.b --name n --in x --chunk 0", "chunk is 0"),
        ("job a.b --name n --in x --out ./x", "also an input file"),
        ("jobs --journal typo.db", "typo.db does not exist"),
    ],
)
def test_a_mistake_gets_one_line_of_advice(
    argv: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PALM_ETCD", f"127.0.0.1:{free_ports(1)[0]}")
    (tmp_path / "x").touch()
    assert main(argv.split()) > 0
    [line] = capsys.readouterr().err.splitlines()
    assert advice in line


@pytest.mark.parametrize("limit", ["1", "none"])
def test_old_output_stays_until_max_failures_accepts_the_failed_row(shell: Shell, tmp_path: Path, limit: str) -> None:
    (tmp_path / "in.txt").write_text("2\n3\n")
    (out := tmp_path / "out.txt").write_text("old\n")
    command = ("letters.odd", "--name", "job", "--in", tmp_path / "in.txt", "--out", out)
    code, _, text = shell.job(*command)
    assert (code, out.read_text()) == (1, "old\n") and "--max-failures 1" in text
    assert (shell.job(*command, "--max-failures", limit)[0], out.read_text()) == (0, "2\n")
