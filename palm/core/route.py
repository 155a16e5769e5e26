"""Parses routes, which list the server functions (stages) that a message passes through, and looks up the order of
their stages.

A route is a flat tuple of stages in the order in which the user wrote them, so a stage is identified by its index. A
route with branches is a `Branching`, a subclass of tuple that also records how the branches nest.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from functools import lru_cache
from operator import add
from typing import Collection, Iterable, Mapping, NamedTuple, Sequence

from palm.core.text.names import check_name, is_name
from palm.errors import BadRequest

MAX_STAGES = 256
MAX_BRANCHES = 64
MAX_BRANCH_DEPTH = 8


class Stage(NamedTuple):
    """One stage of a route: a server's name and the name of one of its functions, written as `server.function`."""

    server: str
    function: str

    def __str__(self) -> str:
        return f"{self.server}.{self.function}"


CLIENT_STAGE = Stage("", "")
"""The placeholder destination of results that go to the client."""


class Branch(NamedTuple):
    """A branch's name and the index of its first stage.

    By default, a branch is named after its first stage. If several branches of the same fork would have the same name,
    each of them gets an empty name instead.
    """

    name: str
    first: int


class Branching(tuple[Stage, ...]):
    """A route with branches.

    Attributes:
        after: For each stage, the index of the next stage. For a stage that starts branches, the next stage is the one
            at which the branches join.
        branches: The branches that start after a stage, by the index of that stage.
        joins: Maps each stage at which branches join to the stage that started those branches.
        within: Maps each stage inside a branch to the stage that started the innermost enclosing branch.
        shape: The nesting as a string, with a dot for each stage and with branches in brackets. Examples are `.[.|..].`
            and, with named branches, `.[even:.|odd:..].`.
    """

    after: tuple[int, ...]
    branches: dict[int, tuple[Branch, ...]]
    joins: dict[int, int]
    within: dict[int, int]
    shape: str

    def __eq__(self, other: object) -> bool:
        return tuple.__eq__(self, other) is True and getattr(other, "shape", "") == self.shape

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash((tuple(self), self.shape))


Route = tuple[Stage, ...]

_PAYLOADS = (bytes, bytearray, Iterator, AsyncIterator)
"""The types that users commonly pass as payloads. If the value passed as a route has one of these types, the user has
probably swapped the payload and route arguments.
"""

RouteText = str | Sequence["str | Sequence[RouteText] | Mapping[str, RouteText] | Collection[str]"]
"""A route as users write it: one stage, or a list of stages. A list of stages may also contain lists of branches, or
mappings from names to branches. The union includes `Collection[str]` because mypy infers that type for a list that
mixes stages and mappings.
"""


def stage_after(route: Route, stage: int) -> int:
    """Return the index of the stage that follows `stage`, skipping over any branches that start there. The value
    `len(route)` means that the results go back to the client.
    """
    return route.after[stage] if isinstance(route, Branching) else stage + 1


def branches_after(route: Route, stage: int) -> tuple[Branch, ...]:
    """Return the branches that start after the stage, if any."""
    return route.branches.get(stage, ()) if isinstance(route, Branching) else ()


def servers_after(routes: Iterable[Route]) -> dict[str, tuple[str, ...]]:
    """Return a mapping from each server on these routes to the downstream servers that receive that server's
    results.
    """
    after: dict[str, dict[str, None]] = {}
    for route in dict.fromkeys(routes):
        for index, stage in enumerate(route[:-1]):
            firsts = [branch.first for branch in branches_after(route, index)]
            for following in firsts or [stage_after(route, index)]:
                if following < len(route):
                    after.setdefault(stage.server, {})[route[following].server] = None
    return {server: tuple(following) for server, following in after.items()}


def stages_before(route: Route, stage: int) -> Sequence[int]:
    """Return the indices of the stages that may send their results to `stage`."""
    if not isinstance(route, Branching):
        return (stage - 1,)
    return [
        before
        for before in range(stage)
        if route.after[before] == stage or any(branch.first == stage for branch in route.branches.get(before, ()))
    ]


def cut_route(route: Route, stage: int) -> tuple[Route, Route]:
    """Split the route after `stage`, which must not be inside a branch. The second of the two returned routes may be
    empty.
    """
    if not isinstance(route, Branching):
        return route[: stage + 1], route[stage + 1 :]
    assert stage not in route.within, "a route cannot be cut inside a branch"
    index = _dot_indices(route)[stage]
    head, tail = route[: stage + 1], route[stage + 1 :]
    return build_route(head, route.shape[: index + 1]), build_route(tail, route.shape[index + 1 :]) if tail else ()


def slice_route(route: Route, start: int, stop: int) -> Route:
    """Return the stages in `range(start, stop)`. The slice must not cut through a group of branches."""
    if not isinstance(route, Branching):
        return route[start:stop]
    dots = [-1, *_dot_indices(route), len(route.shape)]
    return build_route(route[start:stop], route.shape[dots[start] + 1 : dots[stop + 1]])


def _dot_indices(route: Branching) -> list[int]:
    return [index for index, char in enumerate(route.shape) if char == "."]


def parse_stage(text: object) -> Stage:
    """Parse a string of the form `"server.function"` into a `Stage`. Raises `BadRequest` if `text` is not a string of
    that form.
    """
    if isinstance(text, _PAYLOADS):
        raise BadRequest(
            f"{text!r:.80} is not a stage: expected a string like 'server.function'. Are the arguments in the "
            "wrong order? It is client.map(payloads, route) and client.call(route, payload)"
        )
    if not isinstance(text, str) or text.count(".") != 1:
        several = text.split(",") if isinstance(text, str) and "," in text else None
        hint = f": write several stages as a list, {[name.strip() for name in several]!r:.200}" if several else ""
        raise BadRequest(f"stage {text!r:.200} of the route is not of the form 'server.function'{hint}")
    server, function = text.split(".")
    return Stage(check_name("server", server), check_name("function", function))


def parse_route(route: RouteText) -> Route:
    """Parse a route of 1 to 256 stages. A server may appear more than once.

    To make a route branch, follow a stage with a list of routes, or with a mapping from branch names to routes. The
    branches join at the next stage, or at the client if no stage follows.
    """
    if isinstance(route, str):
        return _single(route)
    if isinstance(route, tuple) and route and isinstance(route[0], Stage):
        return route  # already parsed
    stages: list[Stage] = []
    shape = _flatten(route, stages, 0)
    return build_route(stages, shape)


@lru_cache(maxsize=1024)
def _single(text: str) -> Route:
    """Parse a route of one stage. The result is cached, because single calls repeat the same route."""
    return (parse_stage(text),)


def build_route(stages: Sequence[Stage], shape: str = "") -> Route:
    """Build a route from a flat list of stages and a `shape` string that describes their branches ("" for no branches).
    Raises `BadRequest` if the shape does not match the stages.
    """
    if not 1 <= len(stages) <= MAX_STAGES:
        raise BadRequest(f"a route must have 1 to {MAX_STAGES} stages, but this one has {len(stages)}")
    if "[" not in shape:
        return tuple(stages)
    return _Reader(stages, shape).route()


def _flatten(route: object, stages: list[Stage], depth: int) -> str:
    """Append the route's stages to `stages` in order, and return the string that describes how its branches nest (see
    `Branching.shape`).
    """
    if isinstance(route, _PAYLOADS):
        parse_stage(route)
    if isinstance(route, str) or not isinstance(route, Sequence):
        raise BadRequest(f"a route or branch is a list of stages, not {route!r:.200}: write ['server.function', ...]")
    if depth > MAX_BRANCH_DEPTH:
        raise BadRequest(f"branches of a route can be nested at most {MAX_BRANCH_DEPTH} deep")
    shape = ""
    for element in route:
        if isinstance(element, str):
            stages.append(parse_stage(element))
            shape += "."
        elif isinstance(element, Mapping):
            names = [check_name("branch", name) + ":" for name in element]
            bodies = [_flatten(branch, stages, depth + 1) for branch in element.values()]
            shape += f"[{'|'.join(map(add, names, bodies))}]"
        elif isinstance(element, Sequence) and not isinstance(element, _PAYLOADS):
            shape += f"[{'|'.join(_flatten(branch, stages, depth + 1) for branch in element)}]"
        else:
            parse_stage(element)
    return shape


class _Reader:
    """Builds a route with branches from a flat list of stages and `shape`, a string that describes how the branches are
    nested.
    """

    def __init__(self, stages: Sequence[Stage], shape: str) -> None:
        self._route = Branching(stages)
        self._shape = self._route.shape = shape
        self._index = 0
        self._stage = 0
        self._after = [len(stages)] * len(stages)
        self._route.branches = {}
        self._route.joins = {}
        self._route.within = {}

    def route(self) -> Branching:
        last_stages = self._sequence(0, None)
        if self._index != len(self._shape) or self._stage != len(self._route):
            raise BadRequest(f"the shape {self._shape!r:.200} does not match {len(self._route)} stages")
        assert all(self._after[end] == len(self._route) for end in last_stages), "the last stages lead to the caller"
        self._route.after = tuple(self._after)
        return self._route

    def _sequence(self, depth: int, enclosing_split: int | None) -> list[int]:
        """Parse stages and nested branches until the current route or branch ends. Return the indices of the final
        stages of that route or branch.
        """
        last: list[int] = []
        split: int | None = None
        while self._index < len(self._shape) and self._shape[self._index] in ".[":
            if self._shape[self._index] == ".":
                stage = self._stage
                if stage >= len(self._route):
                    raise BadRequest(f"the shape {self._shape!r:.200} has more stages than the route")
                for end in last:
                    self._after[end] = stage
                if split is not None:
                    self._after[split] = stage
                    self._route.joins[stage] = split
                if enclosing_split is not None:
                    self._route.within[stage] = enclosing_split
                last, split = [stage], None
                self._index += 1
                self._stage += 1
                continue
            if len(last) != 1 or split is not None:
                raise BadRequest(
                    "a list of branches must follow a stage: start the route with a stage that splits, "
                    "and put a stage that joins between two lists of branches"
                )
            split = last[0]
            last = self._fork(split, depth)
        if not last:
            raise BadRequest("a branch of the route has no stage")
        return last if split is None else [*last, split]

    def _fork(self, split: int, depth: int) -> list[int]:
        self._index += 1
        if depth >= MAX_BRANCH_DEPTH:
            raise BadRequest(f"branches of a route can be nested at most {MAX_BRANCH_DEPTH} deep")
        branches: list[Branch] = []
        last_stages: list[int] = []
        while True:
            first = self._stage
            name = self._name()
            last_stages += self._sequence(depth + 1, split)
            branches.append(Branch(name or str(self._route[first]), first))
            if self._index >= len(self._shape) or self._shape[self._index] not in "|]":
                raise BadRequest(f"the branches in the shape {self._shape!r:.200} are not closed")
            self._index += 1
            if self._shape[self._index - 1] == "]":
                break
        if not 2 <= len(branches) <= MAX_BRANCHES:
            raise BadRequest(f"a fork of a route has 2 to {MAX_BRANCHES} branches, this one has {len(branches)}")
        names = [branch.name for branch in branches]
        self._route.branches[split] = tuple(
            Branch(branch.name if names.count(branch.name) == 1 else "", branch.first) for branch in branches
        )
        return last_stages

    def _name(self) -> str:
        """Read the branch's explicit name, or return "" if it has none."""
        end = min(
            (index for sign in ".[|]" if (index := self._shape.find(sign, self._index)) >= 0), default=len(self._shape)
        )
        name = self._shape[self._index : end]
        if name and not (name.endswith(":") and is_name(name[:-1])):
            raise BadRequest(f"the shape {self._shape!r:.200} has an invalid branch name, {name!r:.200}")
        self._index = end
        return name[:-1]
