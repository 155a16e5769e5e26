"""The pytest plugin runs `palm_sim` tests under several seeds, and collects scenario files as tests."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.users_project import command

SERVER = """
from palm import RegisteredServer


class Counter(RegisteredServer):
    def count(self, line):
        return b"%d" % len(line.split())
"""

TESTS = """
from counter import Counter


def test_counted(palm_sim, palm_seed):
    sim = palm_sim(Counter, name="counter")
    assert sim.client().call("counter.count", b"a b") == b"2"
    assert palm_seed != 3
"""

SCENARIO = """
palm: scenario/1
name: counted
about: Ten lines are counted once each although the instance that counts them dies in the middle.
runs: {seeds: {pinned: [1, 2, 3]}}
clock: {limit: 120s, settle: 60s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    counter: {run: "counter.py:Counter", hosts: [one, two], instances: 2, service: 100ms}
load:
  - {id: main, client: edge, route: [counter.count], messages: {count: 10, payload: words}}
script:
  - {id: die, when: {event: handling, server: counter, nth: 5}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 8s}, do: restart, who: "step:die"}
expect:
  finally: [{check: exactly-once, job: main}, {check: no-orphans}]
  sometimes: [{seen: redelivered}]
"""

ONE_CORE = """
import os

if hasattr(os, "sched_setaffinity"):
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
"""
"""Starting a shrinking process for each core would take several times as long as shrinking this scenario."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "scenarios").mkdir()
    (tmp_path / "scenarios" / "counted.yaml").write_text(SCENARIO)
    (tmp_path / "counter.py").write_text(SERVER)
    (tmp_path / "test_counter.py").write_text(TESTS)
    (tmp_path / "pyproject.toml").write_text('[tool.pytest.ini_options]\npalm_scenarios = ["scenarios"]\n')
    return tmp_path


def test_each_seed_is_a_test_and_a_failed_one_replays_with_the_same_trace(folder: Path) -> None:
    done = command(folder, "pytest -v --palm-seeds 5")
    assert "1 failed, 7 passed" in done.stdout and "scenarios/counted.yaml::seed-2 PASSED" in done.stdout, done.stdout
    again = command(folder, re.findall(r"replay: (pytest .*)", done.stdout)[0])
    [trace] = re.findall(r"trace \w{32}", done.stdout)
    assert again.returncode == 1 and trace in again.stdout


@pytest.mark.long
def test_a_broken_scenario_shows_its_verdict_and_is_shrunk(folder: Path) -> None:
    path = folder / "scenarios" / "counted.yaml"
    path.write_text(SCENARIO.replace("sometimes:", "never:"))
    (folder / "conftest.py").write_text(ONE_CORE)
    done = command(folder, "pytest scenarios/counted.yaml --palm-seed 2")
    assert done.returncode == 1 and "1 failed" in done.stdout
    assert f"palm simulate {path} --seed 2" in done.stdout and "BROKEN  counted, seed 2" in done.stdout
    assert "never redelivered: seen" in done.stdout and "Traceback" not in done.stdout
    shrunk = re.search(r"replay  (palm simulate scenarios/found/never-redelivered-\w+\.yaml)", done.stdout)
    assert shrunk is not None and command(folder, shrunk[1]).returncode == 1, done.stdout


def test_a_mistake_in_a_scenario_is_one_collection_error(folder: Path) -> None:
    """It names the file, the line and the key, without a traceback."""
    (folder / "scenarios" / "counted.yaml").write_text(SCENARIO.replace("service:", "servcie:"))
    done = command(folder, "pytest scenarios/counted.yaml")
    assert done.returncode == 2 and "did you mean 'service'?" in done.stdout and "site-packages" not in done.stdout
