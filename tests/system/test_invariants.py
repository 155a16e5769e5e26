"""The promises of the manual hold in generated clusters that mix deadlines, rates, overload, faults and clients.

`PALM_INVARIANT_SEEDS=0..499 pytest tests/system/test_invariants.py` checks those seeds instead of the pinned ones.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

import palm
from palm.lab.mutation import prepend, replace_result
from palm.lab.planted import Planted
from tests.system.workload import LONG_S, Record, generate, run

PINNED = (0, 1, 13, 104)
FIRST, _, LAST = os.environ.get("PALM_INVARIANT_SEEDS", "").partition("..")
SEEDS = range(int(FIRST), int(LAST or FIRST) + 1) if FIRST else PINNED


def errors_tell_the_truth(record: Record) -> None:
    """An error is definite only if nothing started, or if the one execution raised. `Overloaded` is always definite."""
    for answer in record.storm + record.calm_calls:
        error, starts = answer.error, record.starts[answer.payload]
        assert error is None or error.definite or not isinstance(error, palm.Overloaded), answer
        if isinstance(error, palm.HandlerFailed) and error.definite:
            assert error.kind == "ValueError" and len(starts) == 1, (answer, starts)
        elif error is not None and error.definite:
            assert not starts, (answer, starts)
        if answer.function == "once":
            assert max(Counter(start.function for start in starts).values(), default=0) <= 1, (answer, starts)


def waits_are_bounded(record: Record) -> None:
    """A call ends at its time limit, and a lost at-most-once message within a minute, however busy the server is."""
    for answer in record.storm:
        assert answer.took_s <= (60 if answer.limit_s is None else 1.05 * answer.limit_s + 0.05), answer


def orderly_stops_fail_nothing(record: Record) -> None:
    """Jobs get every result, and no outcome is unknown."""
    for answer in record.storm if record.workload.is_orderly else ():
        assert answer.error is None or answer.limit_s is not None, answer
        assert not isinstance(answer.error, palm.FateUnknown | palm.DeadLettered), answer


def old_evidence_is_forgotten(record: Record) -> None:
    """Idle, healthy instances answer every quick call, and each takes one message of a job."""
    for answer in record.calm_calls + record.calm_job:
        assert answer.error is None and answer.took_s < 1.5 * LONG_S, answer


INVARIANTS = (errors_tell_the_truth, waits_are_bounded, orderly_stops_fail_nothing, old_evidence_is_forgotten)


@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold(seed):
    record = run(generate(seed))
    for invariant in INVARIANTS:
        invariant(record)
    assert any(answer.error is not None for answer in record.storm), "the storm overloaded nothing"


BUGS = {
    errors_tell_the_truth: ("core.client.side_effects:_mark", replace_result("NeverStarted(payload)"), 0),
    waits_are_bounded: (
        "core.client.resending:Resender._is_lost",
        replace_result("{} and not self._busy_links(job)"),
        2,
    ),
    orderly_stops_fail_nothing: (
        "core.server.rejections:Rejections.return_to_sender",
        prepend("if self._state.draining: return []"),
        1,
    ),
    old_evidence_is_forgotten: (
        "core.scheduling.balancer:_is_ejected",
        prepend("return health.is_outlier([window.health for window in windows])"),
        0,
    ),
}
"""For each invariant: a function, a change that breaks it, and a seed that shows this."""


@pytest.mark.parametrize("invariant", INVARIANTS, ids=lambda invariant: invariant.__name__)
def test_invariant_detects_a_planted_bug(invariant):
    function, mutation, seed = BUGS[invariant]
    with Planted(invariant.__name__, function, mutation, "", {}).applied():
        record = run(generate(seed), only_storm=invariant is not old_evidence_is_forgotten)
    with pytest.raises(AssertionError):
        invariant(record)
