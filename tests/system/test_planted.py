"""The generated clusters detect planted bugs. Each bug is paired with the case that its failure was shrunk to."""

from __future__ import annotations

import pytest

from tests.support.planted import planted
from tests.system.case import Case, Fault, Stage
from tests.system.runner import run_case

CASES = {
    "answer-of-the-wrong-worker": Case(
        route=[Stage("butterfly.tag")], instances=3, pause_s=0.3, faults=(Fault(0.1, "noise", "", 2.0),), seed=10
    ),
    "leader-not-watched": Case(
        route=[Stage("butterfly.tag")], instances=2, pause_s=0.05, faults=(Fault(0.1, "freeze", "butterfly[0]", 8.0),)
    ),
    "nothing-is-no-result": Case(route=[Stage("work.odd")], messages=2),
}


@pytest.mark.parametrize("bug", CASES)
def test_planted_bug_is_detected(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The case passes without the bug."""
    monkeypatch.setattr("tests.system.runner.TIMEOUT_S", 30)  # a stalled job would send heartbeats for ten minutes
    run_case(CASES[bug])
    with planted(bug), pytest.raises(Exception):  # noqa: B017 any failure counts
        run_case(CASES[bug])


def test_case_is_reproducible_from_its_repr() -> None:
    case = Case(
        route=[Stage("butterfly.two"), Stage("work.two")],
        messages=4,
        faults=(Fault(0.01, "crash", "butterfly[0]", 0.2),),
    )
    assert eval(repr(case)) == case
    assert run_case(case) == run_case(case)
