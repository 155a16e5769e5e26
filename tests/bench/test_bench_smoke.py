"""Smoke tests for the benchmarks. Speed is not tested here; `python -m bench NAME` measures it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from bench.__main__ import NAMES, main
from bench.harness import table
from tests.support import forked
from tests.support.tools import MACHINE_PATH


def test_quick_benchmark_gives_the_figures_of_its_rows(monkeypatch, capsys) -> None:
    """Its processes are forked, because new interpreters would take most of the time."""
    monkeypatch.setattr(
        "bench.harness.processes.subprocess", SimpleNamespace(**vars(subprocess) | {"Popen": forked.Popen})
    )
    monkeypatch.setattr(sys, "argv", ["bench", "large", "--smoke", "--json"])
    assert main() == 0
    assert_has_its_figures("large", capsys.readouterr().out)


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_benchmark_gives_the_figures_of_its_rows(name: str) -> None:
    if name == "serving_minilm":
        pytest.importorskip("onnxruntime", reason="needs the extra `bench`")
    command = [sys.executable, "-m", "bench", name, "--smoke", "--json"]
    env = {**os.environ, "PATH": MACHINE_PATH}  # each benchmark looks for its own peers
    ended = subprocess.run(command, cwd=table.ROOT, env=env, capture_output=True, text=True, timeout=280)
    assert ended.returncode == 0, ended.stderr
    assert_has_its_figures(name, ended.stdout)


def assert_has_its_figures(name: str, output: str) -> None:
    printed = json.loads(output)
    figures = printed if isinstance(printed, list) else [printed]
    rows = {figure for figure, row in table.ROWS.items() if row.benchmark == name}
    assert figures and rows <= {figure["bench"] for figure in figures}
    for figure in figures:
        assert {"bench", "unit", "palm", "raw", "ratio", "target", "met"} <= figure.keys()
        assert figure["palm"] > 0 or name == "sick_worker"
