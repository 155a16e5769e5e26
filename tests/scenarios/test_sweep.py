"""Scenario files pass with their first pinned seed. `nox -s sweep` runs each with its pinned seeds and 200 in all."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from tests.support.planted import PLANTED

ROOT = Path(__file__).parents[2] / "scenarios"
COVERED_BY_SIM_TESTS = ("partition.yaml", "poison/", "ends/deadline", "ends/torn", "store/partition", "functions/once.")
"""Covered by tests in tests/server and tests/sim, which use the same seed."""
NEEDED = {next(iter(bug.caught_by), "") for bug in PLANTED}
"""Run in CI, because each is listed first for a planted bug. Together they detect every bug that any scenario does."""
WITH_UNIQUE_FAULTS = ("chaos/", "network/old-pipe", "registered/suspended", "registry/goes-back", "restart/upgrade")
"""Also run in CI, because no other scenario has their faults."""
SLOW = ("pressure/many-jobs", "butterfly/old-address", "butterfly/unheard-leader", "registry/late-watch")
"""Left out of CI all the same, because they take too long."""
COVERED_BY_CORE_TESTS = ("flow/many-results",)
"""The bug that it finds is found by `tests/core/test_many_parts.py`, too."""
FILES = [path.relative_to(ROOT).as_posix() for path in sorted(ROOT.rglob("*.yaml")) if "found" not in path.parts]
pytestmark = pytest.mark.timeout(600)  # these are whole runs, possibly on a busy machine


def is_long(file: str) -> bool:
    needed = file.removesuffix(".yaml") in NEEDED or file.startswith(WITH_UNIQUE_FAULTS)
    return not needed or file.startswith((*COVERED_BY_CORE_TESTS, *SLOW))


@pytest.mark.parametrize(
    "file",
    [
        pytest.param(file, marks=[pytest.mark.long] * is_long(file))
        for file in FILES
        if not file.startswith(COVERED_BY_SIM_TESTS)
    ],
)
def test_scenario_holds(file: str) -> None:
    """No check is broken or inconclusive, every fault has an effect, and the ledger is exact."""
    scenario = load(ROOT / file)
    seed = scenario.runs.seeds.pinned[0]
    result = run(scenario, seed)
    bad = [(one.check, one.why) for one in result.checks if one.verdict.exit_code]
    assert not bad, f"palm simulate {file} --seed {seed}"
    assert result.ledger.adds_up and result.ledger.in_flight == 0
