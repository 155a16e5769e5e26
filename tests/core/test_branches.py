"""Parsing and validation of routes with branches."""

from __future__ import annotations

from typing import Any

import pytest

from palm.core.route import (
    Branching,
    Stage,
    branches_after,
    build_route,
    cut_route,
    parse_route,
    stage_after,
    stages_before,
)
from palm.errors import BadRequest


def branching(*route: Any) -> Branching:
    parsed = parse_route(list(route))
    assert isinstance(parsed, Branching)
    return parsed


def test_branches_start_after_a_stage_and_join_at_the_next() -> None:
    route = branching("a.split", [["b.left"], ["c.right", "d.more"]], "e.join")
    assert [str(stage) for stage in route] == ["a.split", "b.left", "c.right", "d.more", "e.join"]
    assert route.shape == ".[.|..]." and route.after == (4, 4, 3, 4, 5)
    assert [(branch.name, branch.first) for branch in branches_after(route, 0)] == [("b.left", 1), ("c.right", 2)]
    assert route.joins == {4: 0} and route.within == {1: 0, 2: 0, 3: 0}
    assert [list(stages_before(route, stage)) for stage in range(1, 5)] == [[0], [0], [2], [0, 1, 3]]


def test_branches_can_end_at_the_caller_be_named_and_be_nested() -> None:
    """A mapping names them. Two that start with the same stage have no name."""
    route = branching("a.s", {"x": ["b.f", [["c.g"], ["c.g"]], "d.j"], "y": ["e.h"]})
    assert route.shape == ".[x:.[.|.].|y:.]"
    assert route.after == (6, 4, 4, 4, 6, 6) and route.joins == {4: 1}
    assert [branch.name for branch in branches_after(route, 0)] == ["x", "y"]
    assert [branch.name for branch in branches_after(route, 1)] == ["", ""]
    assert build_route(list(route), route.shape) == route


def test_route_without_branches_is_a_plain_tuple() -> None:
    """Such routes pay nothing for the feature."""
    route = parse_route(["a.f", "b.g"])
    assert type(route) is tuple and stage_after(route, 0) == 1 and branches_after(route, 0) == ()
    assert branching("a.f", [["b.g"], ["c.h"]]) != parse_route(["a.f", "b.g", "c.h"])


@pytest.mark.parametrize(
    ("route", "expected_text"),
    [
        ([[["a.f"], ["b.g"]]], "must follow a stage"),
        (["a.f", [["b.g"], ["c.h"]], [["b.g"], ["c.h"]]], "must follow a stage"),
        (["a.f", [["b.g"]]], "2 to 64 branches, this one has 1"),
        (["a.f", [["b.g"], []]], "a branch of the route has no stage"),
        (["a.f", ["b.g", "c.h"]], "a list of stages, not 'b.g'"),
        (["a.f", {"x y": ["b.g"], "z": ["c.h"]}], "branch 'x y' is not a name"),
        (["a.f", 5], "stage 5 of the route"),
        (5, "a list of stages, not 5"),
        ("a.f, b.g", r"write several stages as a list, \['a.f', 'b.g'\]"),
        ([b"x", b"y"], r"b'x' is not a stage.*wrong order. It is client.map\(payloads, route\)"),
        (b"x", r"b'x' is not a stage.* and client.call\(route, payload\)"),
        ((payload for payload in (b"x", b"y")), "<generator .* is not a stage.*wrong order"),
    ],
)
def test_invalid_route_explains_the_problem(route: Any, expected_text: str) -> None:
    """Each error shows the input and how to fix it."""
    with pytest.raises(BadRequest, match=expected_text):
        parse_route(route)


@pytest.mark.parametrize("named", [False, True])
def test_branch_nesting_is_limited(named: bool) -> None:
    """Deeper routes are rejected at any depth, including those from the wire."""

    def nested(depth: int) -> Any:
        route: Any = ["a.f"]
        for _ in range(depth):
            route = ["a.f", {"x": route, "y": ["b.g"]} if named else [route, ["b.g"]]]
        return route

    shape = branching(*nested(8)).shape
    assert build_route([Stage("a", "f")] * 17, shape)
    for depth in (9, 2_000):
        with pytest.raises(BadRequest, match="8 deep"):
            parse_route(nested(depth))
    with pytest.raises(BadRequest, match="8 deep"):
        build_route([Stage("a", "f")] * 19, f".[{shape}|.]")
    with pytest.raises(BadRequest):
        build_route([Stage("a", "f")] * 200, ".[" * 200)


@pytest.mark.parametrize(
    "shape",
    [".[.|.]..", ".[.|.]...", ".[.|.|.|.]", ".[.|.]", ".[.|.", ".[.|.].]", ".[.|.][.|.]", ".[.|"]
    + [".[x.|.].", ".[xy.|.].", ".[x y:.|.]."],
)
def test_shape_that_does_not_match_the_stages_is_rejected(shape: str) -> None:
    """Shapes arrive over the wire."""
    with pytest.raises(BadRequest):
        build_route([Stage("a", "f")] * 4, shape)


def test_route_can_be_cut_after_a_stage_outside_branches() -> None:
    """Each half keeps its own branches."""
    first, second = ["a.s", [["b.f"], ["c.g"]], "d.j"], ["e.s", [["f.l"], ["g.m"]]]
    assert cut_route(branching(*first, *second), 3) == (branching(*first), branching(*second))
    assert cut_route(branching(*first), 3) == (branching(*first), ())
    assert cut_route(parse_route(["a.f", "b.g"]), 0) == (parse_route("a.f"), parse_route("b.g"))
