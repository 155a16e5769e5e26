"""Planted bugs, and whether the shipped scenarios find them."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.cli.main import main
from palm.errors import HarnessError
from palm.lab import score as score_module
from palm.lab.mutation import prepend
from palm.lab.planted import Planted
from palm.lab.score import CONTROL, score
from palm.net.system.machine import cores
from tests.lab import bad_runs
from tests.support.planted import PLANTED

ROOT = Path(__file__).parents[2] / "scenarios"

NOWHERE = Planted("x", "", prepend("pass"), "", {"flow/zip": ""})

pytestmark = pytest.mark.timeout(600)  # these are whole runs, possibly on a busy machine


def test_control_runs_pass_without_the_planted_bug() -> None:
    """The control row comes last and repeats the same runs."""
    [bug] = [bug for bug in PLANTED if bug.name == "lost-wake-up"]
    row, control = score(ROOT, seeds=1, jobs=cores(), bugs=[bug])
    assert row.detecting_cases == row.cases == control.cases and control.name == CONTROL
    assert [outcome.verdict for outcome in control.outcomes.values()] == ["holds"]


def test_hanging_run_is_stopped_and_counts_as_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scoring continues whatever a bug does."""
    monkeypatch.setattr(score_module, "WAIT_LIMIT_S", 0.5)
    monkeypatch.setattr(score_module, "_run_case", bad_runs.linger)
    [row, _] = score(ROOT, seeds=1, jobs=1, bugs=[NOWHERE])
    assert [outcome.detail for outcome in row.outcomes.values()] == ["did not end within 0 s"]


@pytest.mark.long
def test_run_limit_is_in_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a healthy run may take any wall time, but a spinning run is still stopped."""
    monkeypatch.setattr(score_module, "_run_case", bad_runs.spin)
    [row, _] = score(ROOT, seeds=1, jobs=1, bugs=[NOWHERE])
    assert [outcome.detail for outcome in row.outcomes.values()] == ["did not end within 60 s of CPU time"]


def test_crashed_process_counts_as_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The result gives its exit code."""
    monkeypatch.setattr(score_module, "_run_case", bad_runs.die)
    [row, _] = score(ROOT, seeds=1, jobs=1, bugs=[NOWHERE])
    assert [outcome.detail for outcome in row.outcomes.values()] == ["the process exited with code 7"]


def test_bug_that_cannot_be_planted_stops_scoring(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is a harness error, and must not count as found."""
    monkeypatch.setattr(score_module, "_run_case", bad_runs.refuse)
    with pytest.raises(HarnessError, match="no line"):
        list(score(ROOT, seeds=1, jobs=1, bugs=[NOWHERE]))


def test_score_needs_the_scenarios_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Without it, the command prints one line and exits with 3."""
    assert main(["simulate", "--score", str(tmp_path / "none")]) == 3
    errors = capsys.readouterr().err
    assert "--score needs the directory of PALM's own scenarios" in errors and errors.count("\n") == 1
