"""A run names the tests that come close to their time limit, and no others."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.users_project import command

TESTS = """
import pytest

def test_quick(): pass
def test_slow(): pass

@pytest.mark.model
def test_slow_model(): pass
"""
DURATIONS = """
def pytest_runtest_logreport(report):
    if report.when == "call" and "slow" in report.nodeid:
        report.duration = 150
"""


def test_test_that_needs_half_of_its_limit_is_reported(tmp_path: Path) -> None:
    (tmp_path / "test_one.py").write_text(TESTS)
    (tmp_path / "conftest.py").write_text(DURATIONS)
    done = command(tmp_path, "pytest -p pytest_timeout -p tests.support.times -o timeout=300")
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"\d+ of (\d+) s  test_one.py::(\w+)", done.stdout) == [("300", "test_slow")]
