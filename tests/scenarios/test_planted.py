"""Every planted bug applies, and the scenarios detect them.

`nox -s sweep` checks every scenario that a bug lists.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.errors import HarnessError
from palm.lab.planted import Planted
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from tests.support.examples import ALL
from tests.support.planted import PLANTED

ROOT = Path(__file__).parents[2] / "scenarios"
FIRST_BUGS = {next(iter(bug.caught_by), ""): bug for bug in reversed(PLANTED)}
SAMPLE = ("durable/batch", "flow/filter", "registered/worker-crash", "store/disk-full")
FOR_CI = {file: FIRST_BUGS[file] for file in SAMPLE}
"""These tests judge the scenarios and not PALM, so CI tries only a few bugs. The other cases are marked `long`."""
CASES = [
    pytest.param(
        bug,
        file,
        id=f"{file}-{bug.name}",
        marks=[pytest.mark.long] * (FOR_CI.get(file) is not bug),
    )
    for bug in PLANTED
    for file in list(bug.caught_by)[: None if ALL else 1]
]

CHECKED_BY_TESTS = {"ends/deadline": "tests/server/test_expired_and_failed.py"}
"""Scenarios whose outcome is verified by a test, and not by their own checks."""

pytestmark = pytest.mark.timeout(600)  # these are whole runs, possibly on a busy machine


@pytest.mark.parametrize("bug", PLANTED, ids=lambda bug: bug.name)
def test_bug_still_has_code_to_change(bug: Planted) -> None:
    """This fails quickly when a change to PALM orphans a planted bug."""
    with bug.applied():
        pass


@pytest.mark.parametrize(("bug", "file"), CASES)
def test_scenario_breaks_with_the_bug(bug: Planted, file: str) -> None:
    """The named check fails on one of the pinned seeds. The sweep tests that it passes without the bug."""
    scenario = load(ROOT / f"{file}.yaml")
    broken: list[str] = []
    for seed in scenario.runs.seeds.pinned:
        try:
            with bug.applied():
                result = run(scenario, seed)
        except HarnessError as error:
            broken.append(str(error))
        else:
            broken += [one.check for one in result.checks if one.verdict is Verdict.BROKEN]
        if any(bug.caught_by[file] in one for one in broken):
            return
    pytest.fail(f"{bug.caught_by[file]} should break, and what broke is {broken}")


def test_every_scenario_detects_a_bug_and_every_named_scenario_exists() -> None:
    """A scenario that nothing can break proves nothing, so plant a bug that it detects."""
    found_in = {file for bug in PLANTED for file in bug.caught_by} | {*CHECKED_BY_TESTS}
    files = {
        path.relative_to(ROOT).with_suffix("").as_posix() for path in ROOT.rglob("*.yaml") if "found" not in path.parts
    }
    assert files - found_in == set(), "scenarios that find nothing"
    assert found_in - files == set(), "no such scenarios"
