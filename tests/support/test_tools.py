"""A test can use only the tools that it declares, so the suite passes on a machine that has only Python."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from tests.support import forked
from tests.support.tools import TOOLS

ROOT = Path(__file__).parents[2]
TESTS = """
import subprocess
import pytest
from tests.support.tools import require

@pytest.fixture
def server():
    require("nginx")

def test_declared(): require("nginx"); subprocess.run(["sh", "-c", "nginx"], check=True)
def test_declared_by_a_fixture(server): subprocess.run(["nginx"], check=True)
def test_declared_only_by_earlier_tests(): subprocess.run(["nginx"], check=True)
def test_unknown(): subprocess.run(["sh", "-c", "novelty"], check=True)
def test_missing(): require("kafka")
def test_missing_too(): require("kafka")
"""


@pytest.mark.parametrize("in_ci", ["", "true"])
def test_undeclared_tool_fails_and_missing_tool_skips_except_in_ci(in_ci: str, tmp_path: Path) -> None:
    (tmp_path / "test_new.py").write_text(TESTS)
    for program in ("nginx", "novelty"):
        (tmp_path / program).write_text("#!/bin/sh\n")
        (tmp_path / program).chmod(0o755)
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "PALM_KAFKA_JARS": str(tmp_path), "CI": in_ci}
    env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tools", "-rfp", tmp_path]
    output = forked.run(command, cwd=ROOT, env=env, capture_output=True, text=True).stdout
    assert re.findall(r"PASSED \S+::test_(\w+)", output) == ["declared", "declared_by_a_fixture"], output
    failed = ["declared_only_by_earlier_tests", "unknown", *(["missing", "missing_too"] if in_ci else [])]
    assert re.findall(r"FAILED \S+::test_(\w+)", output) == failed
    summary = re.findall(r"^ +\d+ .* is not installed .*", output, re.MULTILINE)
    assert summary == ([] if in_ci else ["   2 kafka is not installed (bash tools/fetch_kafka.sh)"])


def test_no_test_looks_for_a_tool_by_itself() -> None:
    """A test that searched the PATH would always skip, and an absolute path would escape the restricted PATH."""
    search = re.compile(r"\bwhich\(|[\"']/(usr/(local/)?)?s?bin/(?!(sh|bash|env|true)\b)")
    files = {*ROOT.glob("tests/**/*.py")} - {Path(__file__), Path(__file__).with_name("tools.py")}
    found = [f"{file}: {line}" for file in files for line in file.read_text().splitlines() if search.search(line)]
    assert not found, "declare the tool in tests/support/tools.py, and call `require`"


@pytest.mark.parametrize("name", TOOLS)
def test_ci_installs_each_tool(name: str) -> None:
    package = re.search(r"(?:install(?: -g)?|bash) (\S+)", TOOLS[name].install)[1]
    assert package in re.split(r"[\s@]+", (ROOT / ".ci/run").read_text())
