"""Scenario files declare services, inject faults at effects, and start every run with clean files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from palm.errors import ScenarioError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, parse
from palm.testbed.capabilities import unsupported_parts

SERVERS = """
import os
import sqlite3

import redis

from palm import RegisteredServer


class Orders(RegisteredServer):
    def __init__(self):
        self.sql = sqlite3.connect(os.environ["DATABASE"])
        self.sql.execute("CREATE TABLE IF NOT EXISTS orders (id PRIMARY KEY)")
        self.bus = redis.Redis(host="bus")

    def place(self, order):
        with self.sql:
            is_new = self.sql.execute("INSERT OR IGNORE INTO orders VALUES (?)", [order]).rowcount
        if is_new:
            self.bus.rpush("placed", order)
        return order


def all_published(history):
    published = redis.Redis(host="bus").llen("placed")
    assert published == 5, f"{published} published"
"""
SCENARIO = """
palm: scenario/1
name: orders
about: Every order is published.
clock: {limit: 30s, settle: 20s}
world:
  hosts: {edge: , one: }
  servers:
    orders: {run: "orders.py:Orders", host: one, service: 10ms}
  services:
    bus: {url: "redis://bus"}
  env: {DATABASE: "{folder}/orders.db"}
load:
  - {id: main, client: edge, route: [orders.place], messages: {count: 5, payload: numbers}}
script:
  - {id: die, at: 0s, do: intercept, effect: commit, phase: before, nth: 3, fault: crash, by: 1s, for: 2s}
expect:
  finally: [{check: custom, run: "orders.py:all_published"}]
"""


def scenario(folder: Path, old: str = "", new: str = "") -> Scenario:
    assert old in SCENARIO
    (folder / "orders.py").write_text(SERVERS)
    (folder / "orders.yaml").write_text(SCENARIO.replace(old, new))
    return parse(SCENARIO.replace(old, new), str(folder / "orders.yaml"))


def test_a_crash_after_a_commit_loses_the_event_and_one_before_it_does_not(tmp_path: Path) -> None:
    """The custom check reads the simulated Redis with an ordinary client."""
    assert run(scenario(tmp_path), 1).verdict is Verdict.HOLDS
    result = run(scenario(tmp_path, "phase: before", "phase: after"), 1)
    assert result.verdict is Verdict.BROKEN and any("4 published" in check.why for check in result.checks)
    assert "DATABASE" not in os.environ


@pytest.mark.parametrize("database", ["{folder}/orders.db", "orders.db", "FOLDER/orders.db"])
def test_each_run_starts_with_clean_files(tmp_path: Path, monkeypatch, database: str) -> None:
    """With the rows of the first run, the second one would publish nothing."""
    monkeypatch.chdir(tmp_path)
    read = scenario(tmp_path, "{folder}/orders.db", database.replace("FOLDER", str(tmp_path)))
    first, second = run(read, 1), run(read, 1)
    assert first.verdict is second.verdict is Verdict.HOLDS and first.trace_hash == second.trace_hash
    assert not list(tmp_path.glob("*.db*"))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"redis://bus"', '"bus:6379"', "a URL such as http://bank"),
        ('"redis://bus"', '"http://bank"', "an HTTP service needs the key 'run'"),
        ('"redis://bus"', '"redis://bus", run: "orders.py:app"', "a Redis service does not accept the key 'run'"),
        ('"redis://bus"', '"http://bank", run: "orders.py:app"', "world.services.bus: .* named app"),
        ("fault: crash, by: 1s", "fault: freeze", "needs the key 'by'"),
        ("fault: crash", "fault: refuse", "accepts neither 'by'"),
        ("nth: 3", "server: order", "did you mean 'orders'"),
        (
            "intercept, effect: commit, phase: before, nth: 3, fault: crash, by: 1s",
            "service.down, service: buss",
            "'bus'",
        ),
    ],
)
def test_mistake_in_services_is_reported(tmp_path: Path, old: str, new: str, message: str) -> None:
    with pytest.raises(ScenarioError, match=message):
        run(scenario(tmp_path, old, new), 1)


def test_real_run_lists_the_simulator_only_features(tmp_path: Path) -> None:
    reasons = unsupported_parts(scenario(tmp_path))
    assert [reason.partition(":")[0] for reason in reasons] == ["world.services", "step die"]
