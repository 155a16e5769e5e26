"""Parts of messages, and when all parts of a message have come, without a coordinator.

A message has a share of one. A function that makes `count` parts of it divides the share evenly, so the share of a part
is one divided by the product of the numbers on its path: exact at any depth, and in any order of arrival. All parts
have come when their shares add up to one. A step of the path also names the execution that made it, so parts of two
attempts are never added up together.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Generic, Iterator, NamedTuple, Sequence, TypeVar

MAX_PARTS = 65_536
"""Parts that one execution may make of one message."""

Value = TypeVar("Value")


class FanOut(NamedTuple):
    """One step on the path of a part: number `place` of the `parts` that stage `stage` made in one execution."""

    stage: int
    fork: int
    """The execution, in 64 bits: see `fork_of`."""
    place: int
    parts: int


Path = tuple[FanOut, ...]
"""All steps to a part, the first one first. Empty: the whole message."""


class Part(int):
    """The identity of a part. As a number it is the sequence of its message, and compares as such, but it equals only
    itself.

    So a column of identities is a column of numbers, and stages that never see a part need not know of parts.
    """

    path: Path

    def __new__(cls, sequence: int, path: Path) -> Part:
        part = super().__new__(cls, sequence)
        part.path = path
        return part

    def __getnewargs__(self) -> tuple[int, Path]:  # type: ignore[override]  # an int's has one
        return int(self), self.path

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Part) and int(self) == int(other) and self.path == other.path

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash((int(self), self.path))


def path_of(item: int) -> Path:
    """The path of an identity; that of a whole message is empty."""
    return item.path if isinstance(item, Part) else ()


def item_at(sequence: int, path: Path) -> int:
    """The identity of the part at `path` of a message; the sequence itself where the path is empty."""
    return Part(sequence, path) if path else int(sequence)


def divide(item: int, stage: int, fork: int, count: int, places: Sequence[int] | None = None) -> list[int]:
    """The identities of `count` parts of `item`, or only of those at `places`. A single part keeps the identity of
    `item`."""
    if count == 1:
        return [item]
    path = path_of(item)
    return [Part(item, (*path, FanOut(stage, fork, place, count))) for place in places or range(count)]


def fork_of(peer: str, ticket: int) -> int:
    """A number of 64 bits for one execution, from the process's peer id and its count of invocations."""
    return int.from_bytes(blake2b(f"{peer}/{ticket}".encode(), digest_size=8).digest())


class Gathering(Generic[Value]):
    """Collects the parts of one message, or of one part.

    A tree: a node is complete when its own value has come, or when all parts of one execution that split it are
    complete. Then their shares add up to that of the node. Shares of different executions are never added.
    """

    __slots__ = ("_value", "_forks", "_chosen")

    def __init__(self) -> None:
        self._value: Value | None = None
        """The value of this node itself."""
        # By execution: how many parts it made, how many of them are complete, and what has come of each.
        self._forks: dict[tuple[int, int], tuple[list[int], dict[int, Gathering[Value]]]] = {}
        self._chosen: dict[int, Gathering[Value]] | None = None
        """The parts of the first execution that was complete. If this is set, `_value` is None."""

    @property
    def is_complete(self) -> bool:
        return self._value is not None or self._chosen is not None

    def add(self, path: Path, value: Value) -> bool:
        """Add the value of the part at `path`. False where it is known, or another attempt is complete already."""
        trail: list[tuple[Gathering[Value], tuple[int, int]]] = []
        node = self
        for step in path:
            key = (step.fork, step.parts)
            fork = node._forks.get(key)
            if fork is None:
                if node.is_complete:
                    return False
                fork = node._forks[key] = ([0], {})
            child = fork[1].get(step.place)
            if child is None:
                child = fork[1][step.place] = Gathering()
            trail.append((node, key))
            node = child
        if node.is_complete:
            return False
        node._value = value
        node._forks = {}
        for above, key in reversed(trail):
            done, children = above._forks[key]
            done[0] += 1
            if done[0] < key[1]:
                break
            above._chosen = children
            above._forks = {key: (done, children)}
        return True

    def values(self) -> Iterator[Value]:
        """The values in the order of paths, of the attempt that is complete. Requires `is_complete`."""
        if self._chosen is None:
            assert self._value is not None, "only what is complete has values"
            yield self._value
            return
        for index in sorted(self._chosen):
            part = self._chosen[index]
            if part._value is not None:
                yield part._value  # by far the most: a generator for each would take longer than all else
            else:
                yield from part.values()
