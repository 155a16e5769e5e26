"""Identifies the parts of a split message, and detects without a coordinator when all of them have arrived.

A whole message has weight 1. Splitting it into `count` parts divides its weight evenly, so a part's weight follows from
the counts on its path. The message is complete when the weights of the received parts add up to 1, whatever the depth
and the order of arrival. Each step of a path also identifies the execution that produced it, so parts from different
attempts are never mixed.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Generic, Iterator, NamedTuple, Sequence, TypeVar

MAX_PARTS = 65_536
"""The most parts into which one execution may split a message."""

Value = TypeVar("Value")


class FanOut(NamedTuple):
    """One split in the history of a part: it was result number `place` of the `parts` results that `stage` produced."""

    stage: int
    fork: int
    """The 64-bit id of the execution. See `fork_of`."""
    place: int
    parts: int


Path = tuple[FanOut, ...]
"""The splits that produced a part, in order. A whole message has an empty path."""


class Part(int):
    """The id of a part: its message's sequence number with a path attached.

    It orders like that integer, but is equal only to a `Part` with the same path. So code that handles lists of
    sequence numbers also handles parts, without knowing about them.
    """

    path: Path

    def __new__(cls, sequence: int, path: Path) -> Part:
        part = super().__new__(cls, sequence)
        part.path = path
        return part

    def __getnewargs__(self) -> tuple[int, Path]:  # type: ignore[override]  # int has one argument
        return int(self), self.path

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Part) and int(self) == int(other) and self.path == other.path

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash((int(self), self.path))


def path_of(item: int) -> Path:
    """Return the path of a message id, which is empty for a whole message."""
    return item.path if isinstance(item, Part) else ()


def item_at(sequence: int, path: Path) -> int:
    """Return the id of the message's part at `path`, or the plain sequence number if the path is empty."""
    return Part(sequence, path) if path else int(sequence)


def divide(item: int, stage: int, fork: int, count: int, places: Sequence[int] | None = None) -> list[int]:
    """Return the ids of the `count` parts of `item`, or only of the parts with the indices in `places`. A single part
    keeps the id of `item`.
    """
    if count == 1:
        return [item]
    path = path_of(item)
    return [Part(item, (*path, FanOut(stage, fork, place, count))) for place in places or range(count)]


def fork_of(peer: str, ticket: int) -> int:
    """Return a 64-bit id for one execution, derived from the process's peer id and the number of its `Invoke`
    effect.
    """
    return int.from_bytes(blake2b(f"{peer}/{ticket}".encode(), digest_size=8).digest())


class Gathering(Generic[Value]):
    """Collects the parts of one message or part.

    The parts form a tree. A part is complete when its result has arrived. If it was split further, it is complete when
    all of its child parts are. Child parts from different executions of the splitting function are never combined.
    """

    __slots__ = ("_value", "_forks", "_chosen")

    def __init__(self) -> None:
        self._value: Value | None = None
        """The value of this part, if it was not split further."""
        # For each (execution, part count): the number of complete parts, and the nodes by part index.
        self._forks: dict[tuple[int, int], tuple[list[int], dict[int, Gathering[Value]]]] = {}
        self._chosen: dict[int, Gathering[Value]] | None = None
        """The parts of the first execution to complete. If this is set, `_value` is None."""

    @property
    def is_complete(self) -> bool:
        return self._value is not None or self._chosen is not None

    def add(self, path: Path, value: Value) -> bool:
        """Add the value of the part at `path`. Returns False for a duplicate, or if another attempt is complete."""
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
        """Yield the values of the completed attempt in path order. Requires `is_complete`."""
        if self._chosen is None:
            assert self._value is not None, "values() requires a complete node"
            yield self._value
            return
        for index in sorted(self._chosen):
            part = self._chosen[index]
            if part._value is not None:
                yield part._value  # the common case: a generator for each leaf would dominate the run time
            else:
                yield from part.values()
