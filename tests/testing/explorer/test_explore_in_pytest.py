"""`explore` and the failure reports, as a pytest user sees them. One run of pytest serves most of these tests."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.users_project import PYTEST_VARIABLES, ROOT, command

PROJECT = """
import os

import pytest

from palm import RegisteredServer
from palm.testing import explore


class Book(RegisteredServer):
    def note(self, text: str) -> str:
        print("noting", text)
        if os.path.exists("stop-here"):
            breakpoint()
        self.store.append(text.encode(), "notes")
        return text

    def echo(self, text: str) -> str:
        return text


@pytest.fixture
def client(sim):
    sim.serve(Book, name="book")
    return sim.client()


@pytest.fixture
def fresh():
    return []


@pytest.mark.parametrize("text", ["a", "b"])
@explore(budget_s=0.1)
def test_fixtures(client, fresh, tmp_path, monkeypatch, caplog, text):
    assert not fresh and not list(tmp_path.iterdir()) and "SET" not in os.environ
    fresh.append(text)
    (tmp_path / "file").touch()
    monkeypatch.setenv("SET", "1")
    assert client.call("book.echo", text, returns=str) == text


class TestInClass:
    @explore(budget_s=0.1)
    def test_method(self, sim):
        sim.serve(Book, name="book")
        sim.serve(Book, name="idle")
        sim.client().call("book.echo", "a")


@explore
def test_noted_once(client):
    client.call("book.note", "<b>")
    assert client.store("book").get("notes") == b"<b>"


def test_scripted(palm_sim):
    sim = palm_sim(Book, name="book", service_s=1, durable=True)
    sim.at(0.9, lambda: sim.restart("book[0]"))
    client = sim.client()
    client.call("book.note", "a")
    assert os.path.exists("fixed") or client.store("book").get("notes") == b"a"


def test_late_fault(palm_sim):
    sim = palm_sim(Book, name="book")
    sim.at(60, lambda: sim.crash("book[0]"))
    sim.client().call("book.echo", "a")
"""

WITH_HYPOTHESIS = """
from hypothesis import given, settings, strategies as st
from hypothesis.internal.conjecture import providers

from palm.testing import explore
from test_book import Book, client

# Hypothesis would parse all of PALM to collect its constants, which it does not do for an installed package.
providers.is_local_module_file = lambda path: False


@given(st.text("ab", max_size=3))
@explore(budget_s=0.2)
@settings(max_examples=3)
def test_given_outside(client, text):
    assert client.call("book.echo", text, returns=str) == text


@explore(budget_s=0.5)
@settings(database=None, derandomize=True)
@given(count=st.integers(0, 5))
def test_given_inside(sim, count):
    sim.serve(Book, name="book")
    client = sim.client()
    client.call("book.note", "x" * count)
    assert count < 2 or len(client.store("book").get("notes")) == count
"""
"""A separate file, so that replays of the other tests do not import Hypothesis."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("project")
    (folder / "test_book.py").write_text(PROJECT)
    (folder / "test_given.py").write_text(WITH_HYPOTHESIS)
    return folder


@pytest.fixture(scope="module")
def output(folder: Path) -> str:
    return command(folder, "pytest -p hypothesispytest --tb=short").stdout


def replay_of(test: str, output: str) -> str:
    return re.findall(rf"replay: (pytest \S*{test}.*)", output)[0]


def test_explore_works_with_fixtures_parameters_classes_and_hypothesis(output: str) -> None:
    failed = re.findall(r"^FAILED \w+.py::(\w+)", output, re.MULTILINE)
    assert failed == ["test_noted_once", "test_scripted", "test_given_inside"], output
    assert "3 failed, 5 passed" in output and "error" not in output.splitlines()[-1]


def test_the_summary_gives_the_coverage_and_the_warnings(output: str) -> None:
    assert re.search(r"test_fixtures\[a\]: covered \d+ of \d+ fault points", output)
    assert re.search(r"test_book.py:\d+: WeakTestWarning: idle\[0\] got no work", output)
    assert "test_late_fault proved little: no fault touched a message" in output


def test_only_the_output_of_the_failing_run_is_shown(output: str) -> None:
    assert output.count("noting <b>") == 2


def test_the_html_report_shows_payloads_results_and_source_lines(folder: Path, output: str) -> None:
    page = (folder / re.findall(r"report: (\S*noted-once\S*)", output)[0]).read_text()
    assert "<code>&lt;b&gt;</code> ran twice" in page and "returned <code>&lt;b&gt;</code>" in page
    assert "self.store.append(text.encode(), &quot;notes&quot;)" in page and "<b>" not in page


def test_the_replay_stops_in_the_debugger_and_fails_again(folder: Path, output: str) -> None:
    """At a `breakpoint()` in the first execution, then at the fault, and then in the second execution."""
    (folder / "stop-here").touch()
    try:
        done = command(folder, f"{replay_of('test_noted_once', output)} --palm-debug", "c\np text * 2\nc\nc\n")
    finally:
        (folder / "stop-here").unlink()
    assert "-> self.store.append(" in done.stdout and "'<b><b>'" in done.stdout, done.stdout
    assert done.returncode == 1 and "`<b>` ran twice" in done.stdout


@pytest.mark.long
def test_a_hypothesis_example_is_shrunk_and_replayed(folder: Path, output: str) -> None:
    assert "count=2" in output
    done = command(folder, replay_of("test_given_inside", output))
    assert done.returncode == 1 and "`xx` ran twice" in done.stdout, done.stdout


@pytest.mark.long
def test_the_scenario_of_a_failed_test_is_broken(folder: Path, output: str) -> None:
    assert "`book[0]` was restarted.\n`a` ran twice" in output
    [replay] = re.findall(r"what it did: (.*)", output)
    done = command(folder, replay)
    assert done.returncode == 1 and "test_scripted[seed-0] fails: AssertionError" in done.stdout, done.stdout
    assert "store.append notes a" in (folder / "run.html").read_text()


@pytest.mark.long
def test_the_scenario_holds_once_the_test_passes(folder: Path, output: str) -> None:
    (folder / "fixed").touch()
    try:
        assert command(folder, re.findall(r"what it did: (.*)", output)[0]).returncode == 0
    finally:
        (folder / "fixed").unlink()


SLEEPER = """
import time
from palm import RegisteredServer
from palm.testing import explore

class Sleeper(RegisteredServer):
    def nap(self, text: str) -> str:
        time.sleep(1)
        return text

@explore(budget_s=0.01)
def test_nap(sim):
    sim.serve(Sleeper, name="sleeper")
    answer = sim.client().call("sleeper.nap", "a")
    assert answer == b"a"
"""


@pytest.mark.long
def test_coverage_includes_the_lines_after_a_function_has_blocked(tmp_path: Path) -> None:
    (tmp_path / "test_nap.py").write_text(SLEEPER)
    output = command(tmp_path, "pytest -p pytest_cov --cov=test_nap").stdout
    assert re.search(r"test_nap.py +\d+ +0 +100%", output), output


SHARES_ITS_OUTPUT = """
import posix

from palm import RegisteredServer
from palm.testing import explore


class Echo(RegisteredServer):
    def echo(self, text: str) -> str:
        descriptor = posix.open("out.txt", posix.O_WRONLY | posix.O_APPEND)  # unseen, like another process
        posix.write(descriptor, b".")
        posix.close(descriptor)
        return text


@explore(budget_s=0.01)
def test_echo(sim):
    sim.serve(Echo, name="echo")
    sim.client().call("echo.echo", "a")
"""


@pytest.mark.parametrize(("redirection", "options"), [(">>out.txt", ""), ("2>>out.txt", "-s")])
def test_no_server_is_blamed_for_a_write_to_the_output_of_pytest(tmp_path: Path, redirection: str, options: str):
    (tmp_path / "test_echo.py").write_text(SHARES_ITS_OUTPUT)
    line = f'"$0" -m pytest {options} {redirection}'
    environment = os.environ | PYTEST_VARIABLES | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(["sh", "-c", line, sys.executable], cwd=tmp_path, env=environment, stdout=subprocess.PIPE)
    output = done.stdout.decode() + (tmp_path / "out.txt").read_text()
    assert "1 passed" in output and "wrote to" not in output, output
