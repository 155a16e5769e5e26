"""Generated clusters of all server kinds, under generated faults, give the same results as plain Python.

`PALM_SYSTEM_CASES=5000 pytest tests/system` runs that many cases instead of the first few. To replay a failed
case and print its history, run `python -m tests.system "Case(...)"`.
"""

from __future__ import annotations

import os
from collections import Counter
from unittest import mock

import pytest
from hypothesis import HealthCheck, Phase, given, note, settings

from palm import DeadLettered
from palm.sim.history import EntryKind
from palm.testing.simulate import Simulation
from tests.support import examples
from tests.system import runner
from tests.system.case import Case, Fault, Fork, Stage, cases
from tests.system.runner import run_case

EXTRA_CASES = int(os.environ.get("PALM_SYSTEM_CASES", "0"))
PINNED = 6

REQUIRED_EVENTS = {"redelivered", "remembered", "crashed", "stopped", "lease-expired", "elected"}
"""Events that the pinned cases must produce, because faults without an effect prove nothing."""
FIXED_CASES = (
    Case(
        route=[Stage("work.two"), Stage("shards.every"), Stage("fours.join")],
        instances=2,
        faults=(
            Fault(0.1, "cut", "client", 2.0),
            Fault(0.1, "crash", "shards[0]", 7.0),
            Fault(0.3, "drain", "fours[0]", 7.0),
        ),
        pause_s=0.05,
        service_s=0.05,
    ),
    Case(
        route=[Stage("work.two"), Stage("mapped.join"), Stage("work.tag")],
        instances=3,
        faults=(Fault(0.2, "crash", "mapped[1]", 7.0), Fault(0.5, "crash", "mapped[0]", 7.0)),
        pause_s=0.05,
        service_s=0.05,
    ),
    Case(
        route=[Fork("split.deal", [Stage("butterfly.tag")], [Stage("children.pair")], "zipped.all")],
        instances=2,
        faults=(
            Fault(0.6, "cut", "client", 2.0),
            Fault(0.6, "crash", "zipped[0]", 7.0),
            Fault(0.6, "drain", "butterfly[0]", 7.0),
        ),
        pause_s=0.05,
        service_s=0.05,
    ),
    Case(route=[Stage("work.transfer")], instances=3, faults=(Fault(0.3, "stop", "work", 7.0),)),
    Case(route=[Stage("butterfly.transfer")], instances=3, faults=(Fault(0.03, "stop", "butterfly", 7.0),)),
)
"""CI runs these too, because its few generated cases change with PALM's source and may miss a required event."""


@pytest.mark.model
@pytest.mark.timeout(0 if EXTRA_CASES else 900)
def test_any_cluster_matches_the_plain_python_model() -> None:
    """Each message has exactly the expected results in path order, the ledger is exact, and nothing leaks."""
    seen: Counter[str] = Counter()

    def inspect(sim: Simulation) -> None:
        seen.update({entry.kind.value for entry in sim.cluster.recorder.entries})

    @settings(
        max_examples=EXTRA_CASES or PINNED,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        # Skip `explain`, which traces every line and is several times slower. A replay is more informative.
        phases=[Phase.generate, Phase.shrink],
    )
    @given(case=cases(max_calls=None if EXTRA_CASES else 150))
    def each(case: Case) -> None:
        note(f'replay: python -m tests.system "{case!r}"')
        run_case(case, inspect)

    for case in () if EXTRA_CASES else examples.thinned(FIXED_CASES):
        run_case(case, inspect)
    each()
    rare = {word for word in REQUIRED_EVENTS if seen[word] < 2 and not 0 < EXTRA_CASES < 25}
    assert not rare or examples.are_few, f"too few cases produced {rare}: {seen}"


@pytest.mark.parametrize(("route", "first_crash_s"), [("work.two fours.join", 0.3), ("fours.join work.tag", 12)])
def test_dead_letter_beside_a_reduction_changes_no_other_result(route: str, first_crash_s: float) -> None:
    """Few generated cases have enough crashes for a dead letter."""
    crashes = tuple(Fault(first_crash_s + 2 * number, "crash", "work[0]", 0.2) for number in range(5))
    case = Case(route=list(map(Stage, route.split())), messages=6, service_s=2, faults=crashes)
    with mock.patch.object(runner, "check_results", wraps=runner.check_results) as check:
        run_case(case)
    [(_, outcomes, _)] = [call.args for call in check.call_args_list]
    assert DeadLettered in map(type, outcomes)


def test_messages_do_not_loop_while_an_instance_drains_unnoticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server is on the route twice, and its sender cannot read in the registry that it is draining. Without a delay
    before each resend, messages would loop thousands of times, or forever with branches.
    """
    monkeypatch.setattr("palm.core.peers.callers.Callers.__iter__", lambda self: iter(()))  # no notice is sent
    rejections: list[int] = []

    def inspect(sim: Simulation) -> None:
        rejections.append(sum(entry.kind is EntryKind.BUSY for entry in sim.cluster.recorder.entries))

    faults = (Fault(0.03, "orphan", "work[1]", 2.0), Fault(0.03, "drain", "work[1]", 2.0))
    route = [Stage("work.two"), Stage("butterfly.tag"), Stage("work.tag")]
    run_case(Case(route=route, instances=2, pause_s=0.01, faults=faults), inspect)
    assert 0 < rejections[0] < 100
