"""A task that fails for good breaks a run, unless the failure is an outcome that the program or the script asks for."""

import pytest

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run import simulation
from palm.scenario.scenario import load
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

SERVER = """
import os, time, palm, redis

class Shop(palm.RegisteredServer):
    def order(self, number):
        {order}

    def fail(self, number: int):
        raise KeyError(number)

    def reject(self, number):
        raise palm.ApplicationError("sold out")

    def work(self, number):
        return number

    def fail_once(self, number):
        if not os.path.exists(os.environ["FLAG"]):
            open(os.environ["FLAG"], "w").close()
            raise KeyError(number)

    def write(self, number):
        self.mark("writing")
        redis.Redis(host="cache", retry=None).set("key", 1)

    @palm.function(at_most_once=True)
    def write_once(self, number):
        self.write(number)
"""
SCENARIO = """
palm: scenario/1
name: tasks
about: No task fails.
clock: {{limit: 100s, settle: 5s}}
world:
  hosts: {{edge: , one: , two: }}
  services: {{{services}}}
  env: {{FLAG: "{{folder}}/flag", PALM_JOURNAL: "{journal}"}}
  servers:
    shop: {{run: "shop.py:Shop", hosts: [one, two]}}
load:
  - {{id: main, client: edge, route: [shop.order], messages: {{count: 1, payload: numbers}}}}
script: [{script}]
expect: {{finally: [{{check: exactly-once, job: main}}], {expect}}}
"""
SQLITE, POSTGRES = "sqlite:///{folder}/journal.db", "postgresql://db/shop"
FAIL = "task = self.enqueue('shop.fail', 7, id='seven')"


def run(folder, order, *, script="", expect="", journal=SQLITE, world="sim"):
    services = 'cache: {url: "redis://cache:6379"}' if world == "sim" else ""
    if journal == POSTGRES:
        require("postgres")
        services += f', db: {{url: "{POSTGRES}"}}'
    (folder / "shop.py").write_text(SERVER.format(order=order))
    file = folder / "tasks.yaml"
    file.write_text(SCENARIO.format(services=services, journal=journal, script=script, expect=expect))
    if world == "sim":
        return simulation.run(load(file), 1)
    with cheap_processes():
        return run_real(load(file), str(file), 1, command=COMMAND)


def blamed(result):
    functions = [check.subject for check in result.checks if check.check == "tasks"]
    assert result.verdict is (Verdict.BROKEN if functions else Verdict.HOLDS), result.checks
    return functions


@pytest.mark.parametrize(("world", "journal"), [("sim", SQLITE), ("sim", POSTGRES), ("real", SQLITE)])
def test_report_names_the_task_its_function_and_its_error(world, journal, tmp_path):
    handled = "self.enqueue('shop.work', 0, after=[self.enqueue('shop.fail', 8)], when='failed')"
    result = run(tmp_path, f"{FAIL}; {handled}", journal=journal, world=world)
    assert blamed(result) == ["shop.fail"]
    why = result.checks[-1].why
    assert why.startswith("task 'seven' of shop.fail failed for good: shop.fail raised KeyError: 7")
    assert why.endswith("set `expect: {allow_failed_tasks: [shop.fail]}`")
    [note] = result.notes
    assert note.startswith("1 task failed: shop.fail raised KeyError: 8")


@pytest.mark.parametrize(
    ("order", "functions"),
    [
        ("self.enqueue('shop.reject', 0)", []),
        ("self.enqueue('shop.fail', 0, delay=5).cancel()", []),
        ("self.enqueue('shop.fail', 0, delay=5, expires=1)", []),
        ("self.enqueue('shop.fail', 0, after=[self.enqueue('shop.reject', 0)])", []),
        (f"{FAIL}; self.enqueue('shop.work', 0, after=[task])", ["shop.fail"]),
        (f"{FAIL}; self.enqueue('shop.work', 0, after=[task], when='failed')", []),
        (f"{FAIL}; self.enqueue('shop.work', 0, after=[task], when='failed', keep=0, delay=9)", []),
        (f"{FAIL}; self.enqueue('shop.work', 0, after=[task], when='ended')", []),
        (f"{FAIL}; self.enqueue('shop.work', 0, after=[self.enqueue('shop.work', 0, after=task)], when='failed')", []),
        (f"{FAIL}; self.enqueue('shop.work', 0, after=[task], when='failed', delay=9).cancel()", ["shop.fail"]),
        (f"{FAIL}; self.enqueue('shop.fail_once', 0, after=[task], when='failed')", ["shop.fail_once"]),
        ("self.enqueue('shop.fail', 0, after=[self.enqueue('shop.work', 0)], when='ended')", ["shop.fail"]),
        ("self.enqueue(['shop.work', 'shop.fail'], 0)", ["shop.fail"]),
        ("self.enqueue('shop.fail', 0, delay=50, keep=0)", ["shop.fail"]),
        (f"{FAIL}; time.sleep(2); task.delete()", []),
        (f"{FAIL}; time.sleep(2); task.replay()", ["shop.fail"]),
        ("task = self.enqueue('shop.fail_once', 0); time.sleep(2); task.replay()", []),
    ],
)
def test_only_a_failure_that_nothing_handles_breaks_the_run(order, functions, tmp_path):
    assert blamed(run(tmp_path, order)) == functions


def test_key_accepts_the_failures_of_the_functions_that_it_lists(tmp_path):
    order = f"{FAIL}; self.enqueue('shop.fail_once', 0)"
    assert blamed(run(tmp_path, order, expect="allow_failed_tasks: [shop.fail]")) == ["shop.fail_once"]


@pytest.mark.parametrize(
    ("step", "is_excused"),
    [
        ("do: service.down, service: cache, for: 3s", True),
        ("do: intercept, effect: SET key, fault: refuse", True),
        ("do: point, name: writing, effect: fail", True),
        ("do: intercept, effect: SET key, fault: refuse, recover: true", False),
    ],
)
def test_scripted_fault_excuses_only_the_failures_near_it(step, is_excused, tmp_path):
    order = "self.enqueue('shop.write', 0, delay=1); self.enqueue('shop.fail', 0, delay=30)"
    result = run(tmp_path, order, script=f"{{id: fault, at: 0s, {step}}}")
    assert blamed(result) == ["shop.write"] * (not is_excused) + ["shop.fail"]


def test_crash_without_a_restart_excuses_no_later_exception(tmp_path):
    script = "{id: fault, at: 1s, do: crash, who: one}"
    assert blamed(run(tmp_path, "self.enqueue('shop.fail', 0, delay=30)", script=script)) == ["shop.fail"]


@pytest.mark.parametrize(
    ("step", "functions"),
    [("do: crash, who: one", ["shop.write"]), ("do: service.down, service: cache, for: 1s", [])],
)
def test_crash_nearby_does_not_excuse_a_failure_by_the_search(step, functions, tmp_path):
    search = "{id: search, at: 2s, do: intercept, effect: SET key, fault: refuse, recover: true}"
    order = "[self.enqueue('shop.write', 0, delay=delay) for delay in (0.7, 6)]"
    assert blamed(run(tmp_path, order, script=f"{{id: fault, at: 0.5s, {step}}}, {search}")) == functions


def test_unknown_fate_of_an_at_most_once_task_is_accepted(tmp_path):
    script = "{id: fault, at: 0s, do: intercept, effect: SET key, fault: crash, by: 1s, recover: true}"
    result = run(tmp_path, "self.enqueue('shop.write_once', 0)", script=script)
    assert blamed(result) == [] and "may or may not have run" in result.notes[0]
