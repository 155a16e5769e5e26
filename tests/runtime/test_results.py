"""The limits on a message's results, individually and in total."""

from __future__ import annotations

import pytest

from palm.core.message import Split, Status
from palm.core.route import branches_after, parse_route
from palm.runtime.user_code.results.routing import RefusedResult, ResultRouter


def test_number_of_results_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("palm.runtime.user_code.results.routing.MAX_PARTS", 2)
    router = ResultRouter([1], (), limit=10, fork=9, max_total_bytes=20)
    assert isinstance(router.collect(iter([b"a", b"b"])), Split)
    with pytest.raises(RefusedResult, match="more than 2 results for one message"):
        router.collect(iter([b"a", b"b", b"c"]))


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
