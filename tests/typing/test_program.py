"""Strict type checkers report every mistake in a user's program, and nothing else."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.type_check import run_mypy

PROGRAM = Path(__file__).with_name("program.py")
WRONG = {number for number, line in enumerate(PROGRAM.read_text().splitlines(), 1) if line.endswith("# wrong")}


@pytest.mark.timeout(900)  # in a new checkout, it waits until mypy has analysed all of PALM
def test_mypy_reports_exactly_the_marked_lines() -> None:
    """A comment in the program turns on mypy's warning for unreachable code, so no branch may be unreachable."""
    ended = run_mypy("--output=json", str(PROGRAM))
    assert ended.returncode == 1, ended.stderr + ended.stdout
    found = [json.loads(line) for line in ended.stdout.splitlines()]
    errors = [one for one in found if one["severity"] == "error" and one["file"].endswith("typing/program.py")]
    assert {error["line"] for error in errors} == WRONG, found


@pytest.mark.long
def test_pyright_reports_exactly_the_marked_lines(tmp_path: Path) -> None:
    settings = tmp_path / "pyrightconfig.json"
    settings.write_text(json.dumps({"typeCheckingMode": "strict", "include": [str(PROGRAM)]}))
    options = ("--outputjson", "--pythonpath", sys.executable, "-p", str(settings))
    ended = subprocess.run([sys.executable, "-m", "basedpyright", *options], capture_output=True, text=True)
    assert ended.returncode == 1, ended.stderr + ended.stdout
    found = json.loads(ended.stdout)["generalDiagnostics"]
    assert {one["range"]["start"]["line"] + 1 for one in found} == WRONG, found
