"""The limits on a message's results, individually and in total."""

from __future__ import annotations

import random
from contextvars import copy_context
from types import SimpleNamespace

import pytest

from palm.core.message import Batch, Header, JobId, Peer, Split, Status
from palm.core.route import branches_after, parse_route
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.results.routing import RefusedResult, ResultRouter


def expected_outcome(values: list, cancelled_at: int) -> tuple[object, int]:
    """Return the outcome or a part of the error, and the number of values that the generator must have yielded."""
    for count, value in enumerate(values, 1):
        if count >= cancelled_at:
            return Status.CANCELLED, count
        if value is None:
            return "but bytes are needed", count
        if len(value) > 10:
            return "over the limit of 10", count
        if count > 4:
            return "more than 4 results for one message", count
        if len(b"".join(values[:count])) > 20:
            return "more than 20 bytes for one message", count
    return Split(9, (1,) * len(values), tuple(values)), len(values)


@pytest.mark.parametrize("expires", [None, 1])
def test_generator_stops_at_the_first_result_that_is_refused_or_cancelled(expires, monkeypatch) -> None:
    monkeypatch.setattr("palm.runtime.user_code.results.routing.MAX_PARTS", 4)
    batch = Batch(Header(JobId(Peer("client"), 1, 1), parse_route("one.parts"), 0), 0, [0], [b""])

    def collect(values: list, cancelled_at: int) -> tuple[object, int]:
        taken: list = []
        invocation = SimpleNamespace(is_cancelled=lambda index: len(taken) >= cancelled_at)
        CURRENT.set(Work(batch, expires, lambda: 0, invocation=invocation))
        router = ResultRouter([1], (), limit=10, fork=9, max_total_bytes=20)
        try:
            return router.collect(taken.append(value) or value for value in values), len(taken)
        except RefusedResult as error:
            return str(error), len(taken)

    choose = random.Random(1)
    for _ in range(1_000):
        values = choose.choices([b"", b"a", bytes(10), bytes(11), None], [6, 6, 6, 1, 1], k=choose.randint(2, 6))
        cancelled_at = choose.randint(1, 15)
        outcome, count = copy_context().run(collect, values, cancelled_at)
        expected, expected_count = expected_outcome(values, cancelled_at)
        assert count == expected_count and (expected in outcome if isinstance(expected, str) else outcome == expected)


def test_named_result_goes_to_its_branch_and_others_to_all() -> None:
    route = parse_route(["one.sort", {"even": ["two.f", "two.g"], "odd": ["three.f"]}])
    router = ResultRouter([1, 3], branches_after(route, 0), limit=10, fork=9, max_total_bytes=20)
    assert router.route_result(("odd", b"x")) == ([3], b"x") and router.route_result(b"x") == ([1, 3], b"x")
    assert router.collect(iter([b"a", ("odd", b"b")])) == Split(9, (1, 3, 3), (b"a", b"a", b"b"))
    with pytest.raises(RefusedResult, match="named the output 'od'; the route has 'even', 'odd'"):
        router.route_result(("od", b"x"))
    plain = ResultRouter([1], (), limit=10, fork=9, max_total_bytes=20)
    with pytest.raises(RefusedResult, match="the route has no named branches after this stage"):
        plain.route_result(("odd", b"x"))


def test_total_size_of_results_is_limited() -> None:
    """An endless generator is stopped before it fills the memory."""
    router = ResultRouter([1], (), limit=10, fork=9, max_total_bytes=20)
    two = router.collect(iter([b"x" * 10] * 2))
    assert isinstance(two, Split) and len(two.results) == 2
    with pytest.raises(RefusedResult, match="more than 20 bytes for one message"):
        router.collect(iter(lambda: b"x" * 10, None))
    with pytest.raises(RefusedResult):
        router.collect(b"x" * 11)
    assert router.collect(iter([b"x"])) == b"x" and router.collect(iter([])) == Status.EMPTY
