"""Smoke tests for the benchmarks. Speed is not tested here; `python -m bench NAME` measures it."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from bench import table
from bench.__main__ import NAMES

QUICK = ("echo", "csv_job", "sim")
CASES = [pytest.param(name, marks=[] if name in QUICK else pytest.mark.long) for name in NAMES]


@pytest.mark.parametrize("name", CASES)
def test_benchmark_gives_the_figures_of_its_rows(name: str) -> None:
    command = [sys.executable, "-m", "bench", name, "--smoke", "--json"]
    ended = subprocess.run(command, cwd=table.ROOT, capture_output=True, text=True, timeout=280)
    assert ended.returncode == 0, ended.stderr
    printed = json.loads(ended.stdout)
    figures = printed if isinstance(printed, list) else [printed]
    rows = {figure for figure, row in table.ROWS.items() if row.benchmark == name}
    assert figures and rows <= {figure["bench"] for figure in figures}
    for figure in figures:
        assert {"bench", "unit", "palm", "raw", "ratio", "target", "met"} <= figure.keys()
        assert figure["palm"] > 0 or name == "sick_worker"
