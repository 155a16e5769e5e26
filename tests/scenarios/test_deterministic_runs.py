"""Runs one scenario per order-sensitive part of PALM under the determinism guard. `nox -s sweep` runs all of them."""

from __future__ import annotations

from pathlib import Path
from typing import Iterator

import pytest

from palm.lab.determinism import DeterminismChecker
from palm.scenario.scenario import load

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.timeout(600)  # these are whole runs, possibly on a busy machine
SCENARIOS = (
    "butterfly/workers",
    "calls/first-use",
    "chaos/two-stages",  # faults of processes, links and the registry
    "flow/ordered-sink-drains",
    "reduce/ran-twice",
    "scatter/leader-crash",
    "secure/leaders",
    "store/newcomer",
)


@pytest.fixture(scope="module")
def guard() -> Iterator[DeterminismChecker]:
    """The two processes that all of these runs share."""
    with DeterminismChecker() as one:
        yield one


@pytest.mark.parametrize(
    "name", [*SCENARIOS[::2], *(pytest.param(name, marks=pytest.mark.long) for name in SCENARIOS[1::2])]
)
def test_scenario_is_deterministic_across_processes(name: str, guard: DeterminismChecker) -> None:
    """The processes differ in hash seed, memory addresses, time zone and real time."""
    path = ROOT / "scenarios" / f"{name}.yaml"
    found = guard.compare(path, load(path).runs.seeds.pinned[0])
    assert found.difference is None and found.events > 1000
    assert found.trace_hashes[0] == found.trace_hashes[1] != ""
