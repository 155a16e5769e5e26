"""A run that waits for a recovery or for a delayed task skips idle time, which changes no verdict."""

import pytest

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run import simulation
from palm.scenario.scenario import load
from palm.search.idle_time import Pace

SHOP = """
import threading, time, palm, redis

def cache():
    return redis.Redis(host="cache")

class Shop(palm.RegisteredServer):
    def on_start(self):
        threading.Thread(target=self.sweep, daemon=True).start()

    def sweep(self):
        while True:
            time.sleep(25)
            if not cache().exists("lock"):
                cache().set("swept", 1)

    def order(self, number):
        cache().set("lock", 1, ex=30)
        self.store.put("key", b"set", ttl=30)
        self.enqueue("shop.remind", 0, id="reminder", delay=70)

    def remind(self, number):
        cache().set("reminded", self.store.get("key") or "expired")

def has_recovered(history):
    assert cache().mget("lock", "swept", "reminded") == [None, b"1", b"expired"]
"""
SCENARIO = """
palm: scenario/1
name: idle
about: The lock expires, the sweeper runs, and the reminder is sent.
clock: {{limit: 200s, settle: 45s}}
world:
  hosts: {{edge: , one: , two: }}
  services: {{cache: {{url: "redis://cache:6379"}}}}
  servers: {{shop: {{run: "shop.py:Shop", hosts: [one, two]}}}}
load: [{{id: main, client: edge, route: [shop.order], messages: {{count: 1, payload: numbers}}}}]
script: [{script}]
expect:
  eventually: [{{check: converged, within: {within}}}, {{check: registered, servers: [shop], within: {within}}}]
  finally: [{{check: no-orphans}}, {{check: custom, run: "shop.py:has_recovered"}}]
"""


def searched(fault):
    return f"{{id: fault, at: 0s, do: intercept, recover: true, {fault}}}"


def after_delay(own_step):
    return f"{searched('effect: SET lock, fault: delay, by: 1s, for: 100s')}, {{id: own, at: 40s, {own_step}}}"


@pytest.mark.parametrize(
    ("script", "within"),
    [
        ("", "3s"),
        (searched("effect: SET lock, phase: after, fault: crash, by: 1s, for: 100s"), "20s"),
        (searched("effect: SET reminded, fault: crash, by: 20s"), "3s"),
        pytest.param(searched("effect: SET reminded, fault: freeze, by: 20s"), "3s", marks=pytest.mark.long),
        (after_delay("do: registry.forget, for: 500ms"), "15s, after: own"),
        pytest.param(after_delay("do: registry.down, for: 8s"), "15s, after: own", marks=pytest.mark.long),
    ],
    ids=["no fault", "kill", "kill in a task", "freeze in a task", "lost leases", "registry down"],
)
def test_skips_keep_the_verdicts_and_replay_exactly(script, within, tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "idle.yaml").write_text(SCENARIO.format(script=script, within=within))
    scenario = load(tmp_path / "idle.yaml")
    result, replay = simulation.run(scenario, 1), simulation.run(scenario, 1)
    monkeypatch.setattr(simulation, "BRISK", Pace(quiet_ns=10**18))
    full = simulation.run(scenario, 1)
    assert [check for check in (*result.checks, *full.checks) if check.verdict is not Verdict.HOLDS] == []
    assert result.trace_hash == replay.trace_hash
    assert result.simulated_s == pytest.approx(full.simulated_s, abs=3)
    assert result.events < 0.7 * full.events
