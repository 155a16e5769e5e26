"""Custom checks see the outcomes that callers received, in both worlds."""

from __future__ import annotations

from pathlib import Path
from typing import Callable

import pytest

from palm.errors import ScenarioError
from palm.scenario.checks.verdict import CheckResult, Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, load
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes

SERVERS = """
from palm import RegisteredServer


class Prices(RegisteredServer):
    def price(self, item):
        if item == b"2":
            raise KeyError("2")
        if item == b"3":
            return (item + part for part in (b"a", b"b"))
        return item * 2


def items(random):
    return [b"%d" % number for number in range(6)]
"""
CHECK = """
from palm.sim.history import History, Received


def all_came(history: History) -> str:
    wanted = [
        Received(0, b"00"), Received(1, b"11"), Received(2, None, "KeyError: '2'"), Received(3, b"3a"),
        Received(3, b"3b"), Received(4, b"44"), Received(5, b"55"),
    ]
    if history.results["main"] != [one.result for one in wanted if one.result is not None]:
        return f"the results are {history.results['main']}"
    return "" if history.received["main"] == wanted else f"came {history.received['main']}"
"""
SCENARIO = """
palm: scenario/1
name: prices
about: Six prices in order.
clock: {limit: 30s}
world:
  hosts: {edge: , one: }
  servers:
    prices: {run: "prices.py:Prices", hosts: [one], instances: 2, service: {lognormal: {p50: 5ms, p99: 80ms}}}
load:
  - {id: main, client: edge, route: [prices.price], messages: {count: 6, payload: "prices.py:items"}, ordered: true}
expect:
  finally: [{check: custom, run: "checks.py:all_came"}]
"""


def simulated(scenario: Scenario, file: Path) -> tuple[CheckResult, ...]:
    return run(scenario, 7).checks


def on_real_processes(scenario: Scenario, file: Path) -> tuple[CheckResult, ...]:
    with cheap_processes():
        return run_real(scenario, str(file), 7, command=COMMAND).checks


@pytest.mark.parametrize("checked", [simulated, on_real_processes])
def test_custom_check_sees_results_and_errors_in_order(
    checked: Callable[[Scenario, Path], tuple[CheckResult, ...]], tmp_path: Path
) -> None:
    """The order is the one in which an ordered job delivers them."""
    file = tmp_path / "prices.yaml"
    for name, text in {"prices.py": SERVERS, "checks.py": CHECK, "prices.yaml": SCENARIO}.items():
        (tmp_path / name).write_text(text)
    [custom] = [check for check in checked(load(file), file) if check.check == "custom"]
    assert custom.verdict is Verdict.HOLDS, custom.why


def test_failed_assertion_in_a_custom_check_breaks_the_run(tmp_path: Path) -> None:
    """It is reported as in a test, and not as a simulator error."""
    file = tmp_path / "prices.yaml"
    check = "def all_came(history):\n    assert len(history.results['main']) == 7, 'one is missing'\n"
    for name, text in {"prices.py": SERVERS, "checks.py": check, "prices.yaml": SCENARIO}.items():
        (tmp_path / name).write_text(text)
    [custom] = [check for check in run(load(file), 7).checks if check.check == "custom"]
    assert custom.verdict is Verdict.BROKEN
    assert custom.why == f"all_came: AssertionError: one is missing ({tmp_path / 'checks.py'}:2)"


def write_returning(returned, folder):
    check = f"def all_came(history):\n    return {returned}\n"
    for name, text in {"prices.py": SERVERS, "checks.py": check, "prices.yaml": SCENARIO}.items():
        (folder / name).write_text(text)
    return folder / "prices.yaml"


@pytest.mark.parametrize(
    ("returned", "checked"),
    [
        ("False", simulated),
        ("True", simulated),
        ("__import__('numpy').False_", simulated),
        ("False", on_real_processes),
    ],
)
def test_check_that_returns_a_boolean_is_refused(returned, checked, tmp_path):
    file = write_returning(returned, tmp_path)
    with pytest.raises(ScenarioError, match=r"check all_came returned (True|False): assert the condition"):
        checked(load(file), file)


@pytest.mark.parametrize(
    ("returned", "verdict"), [("[] and 'lost'", Verdict.HOLDS), ("[1] and 'lost'", Verdict.BROKEN)]
)
def test_check_may_return_a_description_or_an_empty_value(returned, verdict, tmp_path):
    assert run(load(write_returning(returned, tmp_path)), 7).verdict is verdict
