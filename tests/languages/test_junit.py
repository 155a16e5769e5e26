"""Java tests that run their servers in the simulator, through `java/junit`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.languages.conftest import JAVA_COMMAND, JUNIT
from tests.support.tools import require


@pytest.mark.long
def test_failed_test_reports_its_seed_history_and_replay_command(classes: str, tmp_path: Path) -> None:
    """Two other Java tests pass: a seed gives the same history twice, and servers run in their test's process."""
    require("junit")
    palm = tmp_path / "palm"
    palm.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P -m palm "$@"\n')
    palm.chmod(0o755)
    (tmp_path / "target").mkdir()
    console = ["org.junit.platform.console.ConsoleLauncher", "--disable-banner", "--disable-ansi-colors"]
    tests = ["WordsTest#oneSeedGivesOneHistory", "Here#servesInThisProcess", "Wrong#expectsSomethingElse"]
    chosen = [f"--select-method={test}(io.palm.junit.Simulation)" for test in tests]
    path = ":".join([classes, *map(str, JUNIT)])
    ended = subprocess.run(
        [*JAVA_COMMAND, f"-Dpalm.command={palm}", "-cp", path, *console, *chosen],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert "2 tests successful" in ended.stdout and "1 tests failed" in ended.stdout, ended.stdout + ended.stderr
    report = ended.stdout[ended.stdout.index("expected: <[y, y]> but was: <[y, n]>") :]
    assert "\nseed 6\n  The cluster has 1 instance of parity." in report and "2 delivered" in report
    assert "mvn test -Dtest=Wrong#expectsSomethingElse -Dpalm.seed=6\n" in report
    again = next(line.split() for line in report.splitlines() if line.startswith("  palm simulate"))
    file = tmp_path / "target/palm/Wrong-expectsSomethingElse-6.yaml"
    assert again[2:] == [str(file), "--seed", "6", "--html", "run.html"] and file.exists()
