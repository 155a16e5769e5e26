"""`palm job --incremental` on a real cluster, and what the commands say about a file job."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from palm.cli import job
from palm.cli.main import main
from palm.cli.parser import CommandParser
from tests.connectors.test_command_line import Shell


@pytest.fixture
def shell(letters, tmp_path: Path, capsys) -> Shell:
    return Shell(letters, tmp_path, capsys)


@pytest.mark.parametrize("journal", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def test_each_night_reports_its_own_counts_and_failures(shell: Shell, tmp_path: Path, journal: str, request) -> None:
    if journal == "postgresql":
        shell.journal = request.getfixturevalue("postgres_url")
    (inbox := tmp_path / "in").mkdir()
    command = ("letters.odd", "--name", "odd", "--in", inbox, "--out", tmp_path / "out/{id}.jsonl", "--incremental")
    (inbox / "m.txt").write_text("2\n3\n")
    code, _, text = shell.job(*command)
    assert code == 1 and "this run added 1 file and 2 rows" in text and "(in m.txt, line 2)" in text

    (inbox / "a.txt").write_text("4\n")
    code, _, text = shell.job(*command)
    assert code == 0 and "this run added 1 file and 1 row" in text and "3 is odd" not in text
    assert "sent 3  delivered 2  failed 1" in text

    (inbox / "a.txt").write_text("4\n6\n")
    code, out, _ = shell.job(*command, "--json")
    report = json.loads(out)
    assert (code, report["added"]) == (1, {"files": 0, "rows": 0})
    assert [(failure["error"], failure["file"]) for failure in report["failures"]] == [("UnreadableRecord", "a.txt")]
    assert sorted(line for file in tmp_path.glob("out/*.jsonl") for line in file.read_text().split()) == ["2", "4"]


@pytest.mark.parametrize("journal", ["sqlite", "postgresql"])
def test_flag_continues_a_job_whose_command_then_adds_nothing(shell: Shell, tmp_path: Path, journal, request) -> None:
    if journal == "postgresql":
        shell.journal = request.getfixturevalue("postgres_url")
    (inbox := tmp_path / "in").mkdir()
    files = ("--in", inbox, "--out", tmp_path / "out/{id}.jsonl", "--incremental")
    first = ("letters.odd", "--name", "first", *files)
    second = ("letters.echo", "--name", "second", "--continues", "first", *files)
    (inbox / "a.txt").write_text("2\n3\n")
    assert [shell.job(*command)[0] for command in (first, second)] == [1, 0]
    (inbox / "b.txt").write_text("5\n")
    for command, added in (first, 0), (second, 1):
        code, out, _ = shell.job(*command, "--json")
        assert (code, json.loads(out)["added"]) == (0, {"files": added, "rows": added})


def test_failed_row_is_listed_with_its_file_and_line(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("2\n\n4\n5\n")
    shell.job("letters.odd", "--name", "odd", "--in", tmp_path / "a.txt")
    for action in "failures", "show":
        assert "(in a.txt, line 4)" in shell.jobs(action, "odd")[1]
    failure = json.loads(shell.jobs("failures", "odd", "--json")[1])
    assert (failure["file"], failure["line"]) == ("a.txt", 4)


def test_direct_job_without_output_warns_and_is_not_done_before_it_has_read(
    letters, shell: Shell, tmp_path: Path
) -> None:
    letters.serve("--name", "reader", "--allow-files", str(tmp_path))
    (tmp_path / "a.txt.gz").write_bytes(b"not gzip")
    code, _, text = shell.job("reader.odd", "--name", "odd", "--in", tmp_path / "a.txt.gz", "--direct")
    assert code == 1 and "results are discarded" in text and "a.txt.gz" in text
    assert "stopped (0%)" in shell.jobs()[1]


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (["--incremental"], "add --name"),
        (["--name", "a", "--incremental"], "--incremental needs files"),
        (["--name", "a", "--continues", "b"], "add --incremental"),
        (["--name", "a", "--replace"], "need a folder"),
        (["--name", "a", "--partition-by", "day", "--table", "days"], "need a folder"),
    ],
)
def test_flag_without_its_files_is_a_usage_error(options: list[str], advice: str, capsys) -> None:
    assert main(["job", "letters.odd", *options]) == 2
    assert advice in capsys.readouterr().err


def test_partition_columns_can_be_listed_or_repeated() -> None:
    job.add_arguments(parser := CommandParser())
    args = parser.parse_args(["letters.odd", "--partition-by", "year,month", "--partition-by", "day"])
    assert args.partition_by == ["year", "month", "day"]
