"""Every action counts what it affected, and one that affected nothing makes its run inconclusive."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.scenario.actions import ACTIONS
from palm.scenario.chaos import FAULT_GENERATORS
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import parse

SERVER = """
import contextlib
import os
import time
import urllib.request

from palm import RegisteredServer

def bank(environ, start_response):
    start_response("200 OK", [])
    return []

def batch(client):
    for name in range(3):
        client.run(str(name), [b"slow"] * 2, "marked.work")
    time.sleep(1)
    client.run("2", [b"slow"] * 2, "marked.work")  # in case the journal has lost the end of the job

class Marked(RegisteredServer):
    def work(self, message):
        self.mark("half")
        if message == b"slow":
            time.sleep(0.6)
        if "BANK" in os.environ:
            with contextlib.suppress(OSError):
                urllib.request.urlopen(os.environ["BANK"], timeout=0.05)
        return message
"""
WORLD = """
palm: scenario/1
name: small
about: A short job and a store under one fault.
clock: {limit: 30s, settle: 14s}
world:
  registry: {members: 3, auth: {token: 300s}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, idle: {zone: c}, spare: {zone: c}}
  servers:
    marked: {run: "marked.py:Marked", hosts: [one, two], functions: [work], memory: durable, service: 5ms, start: LATE}
SERVICES
links: [{between: "* <-> *", delay: 100us}]
load:
  - id: main
    client: edge
    route: [marked.work]
    messages: {count: COUNT, payload: words}
    rate: 10/s
    start: LATE
    deadline: 9s
STORES
PROGRAMS
script:
  - {id: it, STEP}
MORE
"""
STORES = "stores: [{id: kv, server: marked, clients: [edge], operations: 10, pause: 200ms}]"
WITH_STORE = ("crash", "disk-full", "read-only", "secure", "upgrade")
"""The actions that run beside a store workload, which doubles the CPU time of a run."""
PROGRAMS = 'programs: [{id: batch, host: edge, run: "marked.py:batch", start: LATE}]'
SERVICES = """  services: {bank: {url: "http://bank", run: "marked.py:bank"}}
  env: {BANK: "http://bank"}"""

EFFECTIVE_STEPS: dict[str, list[tuple[str, str]]] = {
    "cut": [('link: "edge <-> one", for: 400ms', "")],
    "heal": [("", 'at: 1s, do: cut, link: "edge -> one"')],
    "crash": [
        ("who: that, memory: lost", "at: 9s, do: restart, who: marked"),
        ("who: zone:b, memory: kept", 'at: 2s, do: restart, who: "step:it"'),
        ("who: registry", "at: 2s, do: restart, who: registry"),
        ("who: registry.leader", ""),
        ('who: "registry[1]"', 'at: 4s, do: restart, who: "registry[1]"'),
    ],
    "drain": [('who: "marked[0]"', "")],
    "restart": [("who: half(marked)", "")],
    "freeze": [
        ("who: one(marked), for: 400ms", ""),
        ("who: registry, for: 2s", ""),
        ("who: registry.leader, for: 2s", ""),
    ],
    "cancel": [("job: main", "")],
    "hold": [('link: "edge -> *", for: 400ms', "")],
    "slow": [('link: "zone:a <-> zone:b", by: 3ms, for: 400ms', "")],
    "lose": [('link: "edge <-> *", chance: 40%, for: 400ms', "")],
    "twice": [('link: "edge <-> *", chance: 40%, for: 400ms', "")],
    "shuffle": [('link: "edge <-> *", chance: 40%, for: 400ms', "")],
    "throttle": [('link: "edge <-> *", rate: 20KB/s, for: 400ms', "")],
    "reset": [('link: "* <-> *"', "")],
    "busy": [("who: marked, by: 3ms, for: 400ms", "")],
    "drift": [("who: half(hosts), ppm: 300, for: 400ms", ""), ("who: marked, ppm: -300", "")],
    "jump-clock": [("who: leader(marked), by: -1h", "")],
    "read-only": [("who: marked, for: 4s", "at: 1100ms, do: registry.expire, who: marked")],
    "disk-full": [
        ("who: one, for: 400ms", ""),
        ("who: marked, for: 400ms", ""),
        ("for: 2s", 'at: 1200ms, do: restart, who: "marked[1]"'),
    ],
    "upgrade": [('who: "marked[1]", to: "marked.py:Marked"', "")],
    "scale": [("server: marked, to: 3", ""), ("server: marked, to: 1", "")],
    "point": [("name: half, effect: fail, times: 2", ""), ("name: half, effect: wait, by: 9ms, for: 1s", "")],
    "registry.down": [("for: 400ms", "")],
    "registry.backup": [("", "")],
    "registry.forget": [("for: 400ms", "")],
    "registry.lose-quorum": [("for: 400ms", "")],
    "registry.change-leader": [("", "")],
    "registry.expire": [("who: one(marked)", "")],
    "registry.compact": [("", "")],
    "registry.lag-watch": [("by: 200ms, for: 2s", 'at: 1200ms, do: restart, who: "marked[1]"')],
    "registry.drop-watch": [("", "")],
    "registry.refuse": [("for: 2s", 'at: 1200ms, do: restart, who: "marked[1]"')],
    "registry.unsure": [("writes: 1", 'at: 1200ms, do: restart, who: "marked[1]"')],
    "service.down": [("service: bank, for: 400ms", "")],
    "service.slow": [("service: bank, by: 20ms, for: 400ms", "")],
    "service.lose-replies": [('service: "http://bank", for: 400ms', "")],
    "intercept": [
        ("effect: GET http://bank, fault: refuse, for: 400ms", ""),
        ("effect: bank, fault: lose-reply, nth: 3, server: marked, for: 400ms", ""),
        ("effect: bank, fault: delay, by: 20ms, for: 400ms", ""),
        ("effect: bank, fault: freeze, by: 20ms, phase: after, for: 400ms", ""),
    ],
    "client.crash": [("client: batch", "")],
    "client.freeze": [("client: batch, for: 400ms", "")],
    "journal.down": [("for: 400ms", "")],
    "journal.full": [("for: 400ms", "")],
    "journal.lose-commits": [("for: 400ms", "")],
    "journal.standby-down": [("for: 400ms", ""), ("for: 400ms, then: promote", "")],
    "secure": [("", "")],
    "open": [("", "at: 100ms, do: secure")],
    "revoke": [("job: main", "at: 100ms, do: secure")],
}
"""The keys of each action, and an extra script step. All run at 1.1 s, during the job, except those in
`LATER_START_TIMES`."""

LATER_START_TIMES = {"open": "at: 5s", "journal.lose-commits": "at: 1800ms"}
"""Actions that must wait for a slow earlier step, or for the journal to list the last job."""

INEFFECTIVE_STEPS: dict[str, str] = {
    "restart": "do: restart, who: idle",
    "upgrade": 'do: upgrade, who: idle, to: "marked.py:Marked"',
    "scale": "do: scale, server: marked, to: 2",
    "point": "do: point, name: half, effect: fail, for: 1s",
    "registry.unsure": "do: registry.unsure, writes: 3",
    "registry.compact": "do: registry.compact",
}
"""Steps that affect nothing although targets exist. All other actions are run before any target exists."""


def run_with_step(step: str, more: str, folder: Path, *, late: str = "0s") -> Result:
    (folder / "marked.py").write_text(SERVER)
    text = WORLD.replace("PROGRAMS", PROGRAMS if "do: client." in step or "do: journal." in step else "")
    text = text.replace("COUNT", "20" if late == "0s" else "2")
    text = text.replace("LATE", late).replace("STEP", step)
    text = text.replace("SERVICES", SERVICES if "bank" in step else "")
    text = text.replace("STORES", STORES if late == "0s" and any(word in step for word in WITH_STORE) else "")
    text = text.replace("MORE", f"  - {{id: also, {more}}}" if more else "")
    return run(parse(text, str(folder / "small.yaml")), 7)


def failed_checks(result: Result) -> list[str]:
    return [f"{check.check}: {check.why}" for check in result.checks if check.verdict is not Verdict.HOLDS]


def test_every_action_is_in_the_table() -> None:
    """A new action must be added here, so everything that chaos can choose is covered too."""
    assert set(EFFECTIVE_STEPS) == set(ACTIONS) >= set(FAULT_GENERATORS)


@pytest.mark.parametrize(
    ("action", "keys", "more"),
    [(action, keys, more) for action, rows in EFFECTIVE_STEPS.items() for keys, more in rows],
    ids=[f"{action} {keys}"[:50] for action, rows in EFFECTIVE_STEPS.items() for keys, _ in rows],
)
def test_action_with_an_effect_is_counted(action: str, keys: str, more: str, tmp_path: Path) -> None:
    """The ledger adds up, and the run holds."""
    when = "when: {event: handling, nth: 8}" if "that" in keys else LATER_START_TIMES.get(action, "at: 1100ms")
    result = run_with_step(f"{when}, do: {action}" + (f", {keys}" if keys else ""), more, tmp_path)
    assert result.history.touched["it"] > 0
    assert failed_checks(result) == [] and result.ledger.adds_up and result.ledger.in_flight == 0


@pytest.mark.parametrize("action", ACTIONS)
def test_action_without_an_effect_makes_the_run_inconclusive(action: str, tmp_path: Path) -> None:
    """The action ran, but had no target yet or nothing left to change."""
    keys = EFFECTIVE_STEPS[action][0][0].replace("that", "marked")
    at = "12s" if action in INEFFECTIVE_STEPS else "1s"
    step = INEFFECTIVE_STEPS.get(action) or f"do: {action}" + (f", {keys}" if keys else "")
    more = {"registry.compact": f"at: {at}, do: registry.compact", "revoke": f"at: {at}, do: secure"}.get(action, "")
    result = run_with_step(f"at: {at}, {step}", more, tmp_path, late="0s" if action in INEFFECTIVE_STEPS else "5s")
    assert result.verdict is Verdict.INCONCLUSIVE
    assert "it" in result.history.active
    assert any("it had no effect" in reason or "also had no effect" in reason for reason in failed_checks(result)), (
        failed_checks(result)
    )


def test_step_that_never_triggers_makes_the_run_inconclusive(tmp_path: Path) -> None:
    result = run_with_step("when: {event: handling, nth: 5000}, do: crash, who: that", "", tmp_path)
    assert failed_checks(result) == ["faults must-bite: it never ran"]
