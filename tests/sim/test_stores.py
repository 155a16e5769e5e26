"""The one-holder check detects two leaders of one store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.scenario.world import ClockBlock
from palm.sim.kernel import NANOSECONDS
from tests.support.planted import planted

FOLDER = Path(__file__).parents[2] / "scenarios" / "store"


def test_store_with_two_leaders_breaks_one_holder() -> None:
    """The server dispatches no work, so leadership shows only in its answers and its messages to other replicas."""
    scenario = load(FOLDER / "partition.yaml")
    sound = run(scenario, 5)
    assert sound.verdict is Verdict.HOLDS and sound.ledger.adds_up and sound.ledger.in_flight == 0, sound.checks
    first_partition = replace(scenario, clock=ClockBlock(limit_ns=12 * NANOSECONDS))
    with planted("lease-kept-after-expiry"):
        [judged] = [check for check in run(first_partition, 5).checks if check.check == "one-holder"]
    assert judged.verdict is Verdict.BROKEN
