"""With several workers, every test runs once and every kind of failure fails the run."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.users_project import command

TESTS = """
import os, warnings, pytest

@pytest.fixture(scope="session")
def broken():
    yield
    raise RuntimeError("session teardown")

def test_passes(): warnings.warn("a warning", RuntimeWarning)
def test_fails(): print("its output"); assert False
def test_dies(): os._exit(3)
def test_follows_a_death(broken): pass
"""
OTHER_TESTS = """
import threading, pytest

def test_in_another_worker(): pass

@pytest.mark.timeout(0.1)
def test_hangs(): threading.Event().wait()
"""


@pytest.mark.long
def test_failures_deaths_output_and_warnings_are_reported(tmp_path: Path) -> None:
    (tmp_path / "test_one.py").write_text(TESTS)
    (tmp_path / "test_two.py").write_text(OTHER_TESTS)
    done = command(tmp_path, "pytest -p tests.conftest -p pytest_timeout -p xdist.plugin -n 2 -rA")
    assert done.returncode == 1
    assert sorted(re.findall(r"^([A-Z]+) \S+::(\w+)", done.stdout, re.MULTILINE)) == [
        ("ERROR", "test_follows_a_death"),
        ("FAILED", "test_dies"),
        ("FAILED", "test_fails"),
        ("FAILED", "test_hangs"),
        ("PASSED", "test_follows_a_death"),
        ("PASSED", "test_in_another_worker"),
        ("PASSED", "test_passes"),
    ]
    for text in (
        "\nits output\n",
        "crashed while running",
        "RuntimeError: session teardown",
        "RuntimeWarning: a warning",
    ):
        assert text in done.stdout
    assert re.search(r"line \d+ in test_hangs", done.stderr)
