"""Messages that end without a result, in aspects that the scenarios' checks do not cover."""

from __future__ import annotations

from pathlib import Path

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import load
from tests.support.planted import planted

FOLDER = Path(__file__).parents[2] / "scenarios"


TRANSIT_NS = 20_000_000
"""The allowance for travel time, because the remaining time is counted from each arrival."""


def run_of(name: str, seed: int | None = None) -> Result:
    scenario = load(FOLDER / f"{name}.yaml")
    return run(scenario, scenario.runs.seeds.pinned[0] if seed is None else seed)


def assert_holds(result: Result) -> Result:
    """Check that all expectations hold and the ledger is exact."""
    assert result.verdict is Verdict.HOLDS, result.checks
    assert result.ledger.adds_up and result.ledger.in_flight == 0
    return result


def started_after_expiry(result: Result) -> list[int]:
    """Return the messages that started running after they had expired at their client, allowing for travel time."""
    expired = {e.sequence: e.at for e in result.history.entries if e.kind.value == "expired"}
    return [
        e.sequence
        for e in result.history.entries
        if e.kind.value == "handling" and e.server == "count" and e.at > expired.get(e.sequence, e.at) + TRANSIT_NS
    ]


def test_message_that_expired_in_a_queue_is_not_run() -> None:
    """With the planted bug that skips the check, most of the queue runs late."""
    assert started_after_expiry(assert_holds(run_of("ends/deadline"))) == []
    with planted("expired-and-run"):
        assert len(started_after_expiry(run_of("ends/deadline"))) > 20


def test_no_part_of_a_failed_message_reaches_the_next_stage() -> None:

    def both(result: Result) -> set[int]:
        entries = result.history.entries
        failed = {e.sequence for e in entries if e.kind.value == "failed"}
        return failed & {e.sequence for e in entries if e.kind.value == "handling" and e.server == "clean"}

    assert both(assert_holds(run_of("ends/torn"))) == set()
