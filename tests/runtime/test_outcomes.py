"""What becomes of a function's result, and of an exception that another language threw, without an instance around."""

from __future__ import annotations

from typing import Any

import pytest

from palm.core.effect import Invoke
from palm.core.message import Header, Split, Status, TaskKind
from palm.core.route import parse_route
from palm.ports.child import ChildConfig
from palm.runtime.user_code.invocation import Invocation
from palm.runtime.user_code.outcomes import ForeignError, Outcomes
from palm.runtime.user_code.results import RefusedResult
from tests.core.cast import JOB, batch_of, peer_of

TWO = Split(1, ((1, b"a"), (1, b"b")))


def outcomes(*, consume: bool = False, now: int = 0) -> Outcomes:
    return Outcomes(ChildConfig("one", peer_of("one"), ("f",), consume, 9, 99, False), {}, lambda: now)


def invoke(task: TaskKind = TaskKind.RUN, route: Any = "one.f") -> Invoke:
    header = Header(JOB, parse_route(route), 0, task=task)
    return Invoke(1, batch_of(0, header=header), 5)


@pytest.mark.parametrize(
    ("does", "of", "limit"),
    [
        (invoke(), outcomes(), 9),
        (invoke(TaskKind.PART), outcomes(), 9),
        (invoke(TaskKind.SCATTER), outcomes(), -1),
        (invoke(), outcomes(consume=True), -1),
        (invoke(route=["one.f", [["two.f"], ["three.f"]]]), outcomes(), -1),
    ],
    ids=["run", "part", "scatter", "consume", "branches"],
)
def test_only_where_nothing_is_done_to_it_a_result_goes_on_as_it_is(does: Invoke, of: Outcomes, limit: int) -> None:
    """Elsewhere it becomes several, or none."""
    assert Invocation(does, of).max_plain_bytes == limit


def test_the_leader_gets_what_its_workers_make_of_parts() -> None:
    """Whatever is behind this stage; and the next stage what a function makes of a message."""
    route = ["one.f", "two.f"]
    for task, stage in ((TaskKind.SCATTER, 0), (TaskKind.PART, 0), (TaskKind.RUN, 1), (TaskKind.GATHER, 1)):
        assert outcomes().outlets(invoke(task, route)).of(b"x") == [(stage, b"x")]


def test_each_kind_of_task_has_outcomes_of_its_own() -> None:
    """What consumes gives nothing, and one part one result."""
    of = outcomes()
    outlets = of.outlets(invoke(TaskKind.SCATTER))
    assert of.judged(invoke(), TWO, outlets) == TWO and of.judged(invoke(TaskKind.PART), b"a", outlets) == b"a"
    assert isinstance(of.judged(invoke(TaskKind.SCATTER), b"a", outlets), Split)
    assert outcomes(consume=True).judged(invoke(), b"a", outlets) == Status.EMPTY
    with pytest.raises(RefusedResult, match="gave 2 results for one part"):
        of.judged(invoke(TaskKind.PART), TWO, outlets)
    late = outcomes(now=5)
    assert late.has_gone_on(invoke(TaskKind.PART)) and not late.has_gone_on(invoke())
    assert not outcomes(now=4).has_gone_on(invoke(TaskKind.PART))


def test_what_another_language_threw_is_told_in_its_own_words(caplog: pytest.LogCaptureFixture) -> None:
    """With its trace, as to the caller so in the log."""
    failure = outcomes().raised("f", ForeignError("IllegalState", "no more", "at Shop.java:7"), 2)
    assert failure[:4] == ("HANDLER_RAISED", "IllegalState", "no more", "at Shop.java:7")
    assert failure[4:] == ("one", "f", peer_of("one"), 2)
    assert "one.f raised IllegalState" in caplog.text and "at Shop.java:7" in caplog.text
