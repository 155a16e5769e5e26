"""Runs scenarios/partition.yaml and checks its ledger."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, parse

ROOT = Path(__file__).parents[2]
PARTITION = ROOT / "scenarios" / "partition.yaml"


@pytest.fixture(scope="module")
def scenario() -> Scenario:
    """The file's faults and duration, with a tenth of its messages. `nox -s sweep` sends them all."""
    text = PARTITION.read_text().replace("count: 5000", "count: 500").replace("rate: 75/s", "rate: 7.5/s")
    return parse(text.replace("nth: 250", "nth: 25"), str(PARTITION))


def test_partition_loses_nothing(scenario: Scenario) -> None:
    """Every expectation of the file holds, and the ledger is exact."""
    result = run(scenario, scenario.runs.seeds.pinned[0])
    assert [check for check in result.checks if check.verdict is not Verdict.HOLDS] == []
    assert result.verdict is Verdict.HOLDS
    assert result.ledger.adds_up and result.ledger.delivered == result.ledger.sent == 500
