"""Strict type checkers report every mistake in a user's program, and nothing else."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

PROGRAM = Path(__file__).with_name("program.py")
WRONG = {number for number, line in enumerate(PROGRAM.read_text().splitlines(), 1) if line.endswith("# wrong")}


def output_of(*command: str) -> str:
    ended = subprocess.run([sys.executable, "-m", *command], capture_output=True, text=True)
    assert ended.returncode in (0, 1), ended.stderr + ended.stdout
    return ended.stdout


def test_mypy_reports_exactly_the_marked_lines(tmp_path: Path) -> None:
    """It also finds no unreachable branch."""
    options = ("--strict", "--warn-unreachable", "--output=json", "--config-file=", f"--cache-dir={tmp_path}")
    found = [json.loads(line) for line in output_of("mypy", *options, str(PROGRAM)).splitlines()]
    assert {one["line"] for one in found if one["severity"] == "error"} == WRONG, found


def test_pyright_reports_exactly_the_marked_lines(tmp_path: Path) -> None:
    settings = tmp_path / "pyrightconfig.json"
    settings.write_text(json.dumps({"typeCheckingMode": "strict", "include": [str(PROGRAM)]}))
    options = ("--outputjson", "--pythonpath", sys.executable, "-p", str(settings))
    found = json.loads(output_of("basedpyright", *options))["generalDiagnostics"]
    assert {one["range"]["start"]["line"] + 1 for one in found} == WRONG, found
