"""Turning results, and exceptions from other languages, into outcomes, without an instance."""

from __future__ import annotations

from typing import Any

import pytest

from palm.core.effect import Invoke
from palm.core.message import Header, Split, Status, TaskKind
from palm.core.route import parse_route
from palm.ports.child import ChildConfig
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.results.outcomes import ForeignError, Outcomes
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire import worker_pb2
from palm.wire.worker import decode_outcomes
from palm.wire.worker_messages import Threw
from tests.core.nodes import JOB, batch_of, peer_of

TWO = Split(1, (1, 1), (b"a", b"b"))


def outcomes(*, consume: bool = False, now: int = 0) -> Outcomes:
    return Outcomes(ChildConfig("one", peer_of("one"), ("f",), consume, 9, 99, False), {}, lambda: now)


def invoke(task: TaskKind = TaskKind.RUN, route: Any = "one.f") -> Invoke:
    header = Header(JOB, parse_route(route), 0, task=task)
    return Invoke(1, batch_of(0, header=header), 5)


@pytest.mark.parametrize(
    ("effect", "converter", "limit"),
    [
        (invoke(), outcomes(), 9),
        (invoke(TaskKind.PART), outcomes(), 9),
        (invoke(TaskKind.SCATTER), outcomes(), -1),
        (invoke(), outcomes(consume=True), -1),
        (invoke(route=["one.f", [["two.f"], ["three.f"]]]), outcomes(), 9),
    ],
    ids=["run", "part", "scatter", "consume", "branches"],
)
def test_result_is_passed_through_only_if_it_needs_no_processing(
    effect: Invoke, converter: Outcomes, limit: int
) -> None:
    """In other cases it may become several results or none. Copies for branches are made only when it is sent."""
    assert Invocation(effect, converter).max_plain_bytes == limit


def test_scatter_and_part_results_go_to_the_leader() -> None:
    """This holds whatever follows the stage. Results of whole messages go to the next stage."""
    route = ["one.f", "two.f"]
    for task, stage in ((TaskKind.SCATTER, 0), (TaskKind.PART, 0), (TaskKind.RUN, 1), (TaskKind.GATHER, 1)):
        assert outcomes().router_for(invoke(task, route)).route_result(b"x") == ([stage], b"x")


def test_each_task_kind_has_its_own_outcome_rules() -> None:
    """A consuming function gives nothing, and a part gives one result."""
    converter = outcomes()
    router = converter.router_for(invoke(TaskKind.SCATTER))
    assert (
        converter.validate_result(invoke(), TWO, router) == TWO
        and converter.validate_result(invoke(TaskKind.PART), b"a", router) == b"a"
    )
    assert isinstance(converter.validate_result(invoke(TaskKind.SCATTER), b"a", router), Split)
    assert outcomes(consume=True).validate_result(invoke(), b"a", router) == Status.EMPTY
    with pytest.raises(RefusedResult, match="gave 2 results for one part"):
        converter.validate_result(invoke(TaskKind.PART), TWO, router)
    late = outcomes(now=5)
    assert late.is_expired_part(invoke(TaskKind.PART)) and not late.is_expired_part(invoke())
    assert not outcomes(now=4).is_expired_part(invoke(TaskKind.PART))


def test_foreign_exception_keeps_its_type_text_and_trace(caplog: pytest.LogCaptureFixture) -> None:
    """This holds for both the caller and the log."""
    failure = outcomes().exception_failure(
        "f", ForeignError(Threw("IllegalState", "no more", "at Shop.java:7", False)), 2
    )
    assert failure[:4] == ("HANDLER_RAISED", "IllegalState", "no more", "at Shop.java:7")
    assert failure[4:8] == ("one", "f", peer_of("one"), 2)
    assert "one.f raised IllegalState" in caplog.text and "at Shop.java:7" in caplog.text


@pytest.mark.parametrize(
    ("kind", "cause", "indefinite"),
    [
        ("io.palm.PalmException$WaitTimeout", "WaitTimeout", True),
        ("WaitTimeout", "", True),  # JavaScript
        ("Forbidden", "", False),
        ("java.lang.IllegalStateException", "", False),
    ],
)
def test_program_that_names_only_the_type_is_not_definite_after_a_timeout(
    kind: str, cause: str, indefinite: bool
) -> None:
    failed = worker_pb2.Failure(kind=kind).SerializeToString()
    ended = worker_pb2.Ended(payload=[failed], outcome=[worker_pb2.FAILED])
    [threw] = decode_outcomes(bytearray(), ended.SerializeToString())
    failure = outcomes().foreign_failure("f", threw, 1)
    assert (failure.cause, failure.indefinite) == (cause, indefinite)
    assert ("upgrade it to 0.16.0" in threw.text) == kind.startswith("io.palm.")
