"""Generated clusters of all server kinds, under generated faults, give the same results as plain Python.

`PALM_SYSTEM_CASES=5000 pytest tests/system` runs that many new cases instead of the few pinned ones. To replay a failed
case and print its history, run `python -m tests.system "Case(...)"`.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest
from hypothesis import HealthCheck, Phase, given, note, settings

from palm.sim.history import EntryKind
from palm.testing.simulate import Simulation
from tests.system.case import Case, Fault, Stage, cases
from tests.system.runner import run_case

EXTRA_CASES = int(os.environ.get("PALM_SYSTEM_CASES", "0"))
MIN_PINNED, MAX_PINNED = 10, 25
"""CI stops after the minimum number of cases, once they have produced every required event twice."""

REQUIRED_EVENTS = {"redelivered", "remembered", "crashed", "stopped", "lease-expired", "elected"}
"""Events that the pinned cases must produce, because faults without an effect prove nothing."""


@pytest.mark.timeout(0 if EXTRA_CASES else 900)
def test_any_cluster_matches_the_plain_python_model() -> None:
    """Each message has exactly the expected results in path order, the ledger is exact, and nothing leaks."""
    seen: Counter[str] = Counter()
    started = passed = 0

    def rare_events() -> set[str]:
        return {word for word in REQUIRED_EVENTS if seen[word] < 2}

    def inspect(sim: Simulation) -> None:
        seen.update({entry.kind.value for entry in sim.cluster.recorder.entries})

    @settings(
        max_examples=EXTRA_CASES or MAX_PINNED,
        derandomize=not EXTRA_CASES,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        # Skip `explain`, which traces every line and is several times slower. A replay is more informative.
        phases=[Phase.generate, Phase.shrink],
    )
    @given(case=cases(max_calls=None if EXTRA_CASES else 150))
    def each(case: Case) -> None:
        nonlocal started, passed
        if not EXTRA_CASES and started == passed >= MIN_PINNED and not rare_events():
            return  # never after a failure, which is then shrunk
        started += 1
        note(f'replay: python -m tests.system "{case!r}"')
        run_case(case, inspect)
        passed += 1

    each()
    assert not rare_events() or 0 < EXTRA_CASES < MAX_PINNED, f"too few cases produced {rare_events()}: {seen}"


def test_messages_do_not_loop_while_an_instance_drains_unnoticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server is on the route twice, and its sender cannot read in the registry that it is draining. Without a delay
    before each resend, messages would loop thousands of times, or forever with branches.
    """
    monkeypatch.setattr(
        "palm.core.peers.callers.Callers.paced_callers", lambda self: []
    )  # the notice of the drain is lost
    rejections: list[int] = []

    def inspect(sim: Simulation) -> None:
        rejections.append(sum(entry.kind is EntryKind.BUSY for entry in sim.cluster.recorder.entries))

    faults = (Fault(0.03, "orphan", "work[1]", 2.0), Fault(0.03, "drain", "work[1]", 2.0))
    route = [Stage("work.two"), Stage("butterfly.tag"), Stage("work.tag")]
    run_case(Case(route=route, instances=2, pause_s=0.01, faults=faults), inspect)
    assert 0 < rejections[0] < 100
