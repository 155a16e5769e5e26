"""Installing PALM leaves a suite's other tests alone, whatever its pytest and whichever extras are missing."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from uv import find_uv_bin

SUITE = """
import pytest
from palm.testing import explore

@pytest.fixture(scope="module")
def number():
    return 1

def test_ordinary(number, tmp_path):
    assert number == 1

def test_simulated(sim):
    sim.run(1)

@explore(budget_s=0.01)
def test_explored(sim, number):
    sim.run(number)

class TestOwnFixture:
    @pytest.fixture
    def sim(self):
        return "card"

    def test_it(self, sim):
        assert sim == "card"
"""
WITHOUT_EXTRAS = """
import sys

class Absent:
    def find_spec(self, name, *_):
        if name in ("h11", "httpx", "hypothesis", "fakeredis", "aiohttp", "psycopg", "django", "pyarrow", "uvicorn"):
            raise ModuleNotFoundError(name=name)

sys.meta_path.insert(0, Absent())
"""


def run_suite(folder: Path, *options: str) -> str:
    (folder / "test_suite.py").write_text(SUITE)
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(folder / "site-packages")}
    command = [sys.executable, "-m", "pytest", "-p", "palm.pytest_plugin", "test_suite.py", *options]
    ended = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    return ended.stdout + ended.stderr


def test_simulated_tests_need_no_extras(tmp_path):
    (tmp_path / "conftest.py").write_text(WITHOUT_EXTRAS)
    assert "4 passed" in run_suite(tmp_path)


@pytest.mark.long  # it downloads packages
@pytest.mark.representative
@pytest.mark.parametrize(("version", "pluggy"), [("6.2.5", "0.13.1"), ("6.2.5", "1.5.0"), ("7.0.1", "1.0.0")])
def test_only_the_tests_that_use_palm_fail_with_an_old_pytest(tmp_path, version, pluggy):
    install = [find_uv_bin(), "pip", "install", "--python", sys.executable, "--target", tmp_path / "site-packages"]
    subprocess.run([*install, f"pytest=={version}", f"pluggy=={pluggy}"], check=True)
    advice = f"PALM needs pytest 8.3 or later, but this is pytest {version} with pluggy {pluggy}"
    output = run_suite(tmp_path, "--assert=plain", "-rN", "-Wignore")
    assert "1 failed, 2 passed, 1 error" in output and output.count(advice) == 2, output
    assert f"ERROR: {advice}" in run_suite(tmp_path, "--assert=plain", "--palm-check")
    assert f"ERROR: {advice}" in run_suite(tmp_path, "--assert=plain", "-o", "palm_scenarios=scenarios")
