"""A test or scenario whose servers did not work still passes, but gives a warning that names the cause."""

from __future__ import annotations

import sys
import warnings

import pytest

from palm import RegisteredServer, StartFailed
from palm.cli.main import main
from palm.testing import Simulation, WeakTestWarning
from tests.support import forked

SERVER = """
import palm

class Parser(palm.RegisteredServer):
    def broken(self, line):
        raise KeyError("price")

    def flaky(self, line):
        if self.message.sequence:
            raise KeyError("price")
        return line
"""
SCENARIO = """
palm: scenario/1
name: parse
about: Every message is accounted for.
runs: {seeds: {pinned: [1]}}
clock: {limit: 30s}
world:
  hosts: {edge: , one: }
  servers:
    parser: {run: "failing_parser.py:Parser", hosts: [one]}
load:
  - {id: main, client: edge, route: [parser.FUNCTION], messages: {count: 3, payload: words}}
expect:
  finally: [{check: conserved, job: main}]
"""
WARNING = "every message failed (3 of 3); the most frequent cause: KeyError: 'price'"


def server_failing_in(hook, failing_starts):
    starts = []

    def start(self):
        starts.append(self)
        if len(starts) in failing_starts:
            raise ValueError("the plugin is already registered")

    return type("Echo", (RegisteredServer,), {hook: start, "echo": lambda self, payload: payload})


@pytest.mark.parametrize("hook", ["__init__", "on_start"])
def test_instance_that_failed_to_start_is_named_with_its_cause(hook):
    expected = r"echo\[\d\] failed to start: .*the plugin is already registered"
    with pytest.warns(WeakTestWarning, match=expected) as caught, Simulation() as sim:
        sim.serve(server_failing_in(hook, {2}), instances=2)
        assert sim.client().call("echo.echo", b"a") == b"a"
    assert [warning.filename for warning in caught] == [__file__]


def test_failed_upgrade_gives_a_warning_only_if_the_test_has_not_received_its_error():
    with warnings.catch_warnings(action="error", category=WeakTestWarning), Simulation() as sim:
        sim.serve(server_failing_in("on_start", ()), instances=2)
        with pytest.raises(StartFailed):
            sim.upgrade("echo", server_failing_in("on_start", {1}))
    with pytest.warns(WeakTestWarning, match=r"echo\[1\] failed to start"), Simulation() as sim:
        sim.serve(server_failing_in("on_start", ()), instances=2)
        sim.upgrade("echo", server_failing_in("on_start", {2}))
        sim.run(30)


def test_instance_that_was_started_again_or_crashed_gives_no_warning():
    with warnings.catch_warnings(action="error", category=WeakTestWarning), Simulation() as sim:
        sim.serve(server_failing_in("on_start", {1}), name="late")
        sim.run(1)
        sim.restart("late[0]")
        sim.serve(server_failing_in("on_start", ()), name="crashed")
        assert sim.client().call("late.echo", b"a") == b"a"
        sim.crash("crashed[0]")


@pytest.fixture
def scenario(tmp_path):
    def write(function):
        (tmp_path / "failing_parser.py").write_text(SERVER)
        (tmp_path / "parse.yaml").write_text(SCENARIO.replace("FUNCTION", function))
        return str(tmp_path / "parse.yaml")

    return write


@pytest.mark.parametrize("function", ["broken", "flaky"])
@pytest.mark.parametrize("options", [["--seed", "1"], ["--seeds", "1..2", "--jobs", "1"]], ids=["run", "sweep"])
def test_report_warns_only_if_every_message_failed(scenario, capsys, function, options):
    assert main(["simulate", scenario(function), *options]) == 0
    shown = [line for line in capsys.readouterr().out.splitlines() if line.startswith("WARNING")]
    assert {WARNING in line for line in shown} == ({True} if function == "broken" else set())


def test_page_warns_if_every_message_failed(scenario, tmp_path):
    assert main(["simulate", scenario("broken"), "--seed", "1", "--html", str(tmp_path / "report.html")]) == 0
    assert "Warning: every message failed (3 of 3)" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize(("options", "code"), [([], 0), (["-W", "error::palm.testing.WeakTestWarning"], 1)])
def test_pytest_fails_for_the_warning_only_if_asked(scenario, tmp_path, options, code):
    command = [sys.executable, "-m", "pytest", "-o", "palm_scenarios=.", scenario("broken"), *options]
    done = forked.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == code and WARNING in done.stdout, done.stdout
