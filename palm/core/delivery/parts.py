"""Identifies the parts of a split message, and detects without a coordinator when all of the parts have arrived.

The id of a part includes a path, which lists every split that led to the part and the number of parts that each split
produced. Think of a whole message as having weight 1, and of each split as dividing the weight evenly among its parts.
A message is complete when the weights of its received parts add up to 1, however deeply the splits are nested and in
whatever order the parts arrive. A path also identifies the function execution behind each split, so parts from
different attempts at a message are never mixed.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Generic, Iterator, NamedTuple, Sequence, TypeVar

MAX_PARTS = 65_536
"""The maximum number of parts into which one execution of a function may split a message."""

Value = TypeVar("Value")


class FanOut(NamedTuple):
    """One split in the history of a message part. `stage` is the index of the route stage that split the message, and
    `parts` is the number of parts that the split produced. `position` is the index of this part within the split.
    """

    stage: int
    fork: int
    """The 64-bit id of the function execution that made the split. See `execution_id_of`."""
    position: int
    parts: int


Path = tuple[FanOut, ...]
"""The sequence of splits that produced one part of a message, in order. A message that has not been split has an empty
path.
"""


class Part(int):
    """The id of one part of a split message. The id is the message's sequence number, with a `path` attribute that
    lists the splits that produced the part.

    A `Part` sorts like its sequence number, but is equal only to a `Part` with the same sequence number and path.
    Because `Part` is a subclass of `int`, code that handles lists of sequence numbers also handles parts without any
    special cases.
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
    """Return the sequence of splits that produced the message part `item`, or an empty tuple if `item` is the id of a
    whole message.
    """
    return item.path if isinstance(item, Part) else ()


def item_at(sequence: int, path: Path) -> int:
    """Return the id of the message part that was produced by the sequence of splits in `path`. If `path` is empty,
    return the message's plain sequence number.
    """
    return Part(sequence, path) if path else int(sequence)


def divide(item: int, stage: int, fork: int, count: int, positions: Sequence[int] | None = None) -> list[int]:
    """Return the ids of the parts that result from splitting the message `item` into `count` parts. If `positions` is
    given, return only the ids of the parts with those indices. If `count` is 1, the only part keeps the id of `item`.
    """
    if count == 1:
        return [item]
    path = path_of(item)
    return [Part(item, (*path, FanOut(stage, fork, position, count))) for position in positions or range(count)]


def execution_id_of(peer: str, invoke_id: int) -> int:
    """Return a 64-bit id for one execution of a user function. The id is a hash of the process's peer id and of
    `invoke_id`, the number of the request that started the execution.
    """
    return int.from_bytes(blake2b(f"{peer}/{invoke_id}".encode(), digest_size=8).digest())


class PartTree(Generic[Value]):
    """Collects the parts of one split message until all of them have arrived.

    A part can itself be split, so the parts form a tree, and each node of the tree is a `PartTree`. A leaf is complete
    when its result has arrived. A part that was split further is complete when all of its child parts are complete.
    Child parts from different executions of the splitting function are never combined.
    """

    __slots__ = ("_value", "_forks", "_chosen")

    def __init__(self) -> None:
        self._value: Value | None = None
        """The value of this part, if it was not split further."""
        # For each (execution, part count): the number of complete parts, and the nodes by part index.
        self._forks: dict[tuple[int, int], tuple[list[int], dict[int, PartTree[Value]]]] = {}
        self._chosen: dict[int, PartTree[Value]] | None = None
        """The parts into which this part was split. If the splitting function ran several times, this attribute holds
        the first complete set of parts to arrive. Once the child parts are complete, this node has no value of its own
        (`_value` is None).
        """

    @property
    def is_complete(self) -> bool:
        return self._value is not None or self._chosen is not None

    def add(self, path: Path, value: Value) -> bool:
        """Add the value of the message part identified by `path`. Returns False if the part is a duplicate, or if all
        parts from another attempt have already arrived.
        """
        trail: list[tuple[PartTree[Value], tuple[int, int]]] = []
        node = self
        for step in path:
            key = (step.fork, step.parts)
            fork = node._forks.get(key)
            if fork is None:
                if node.is_complete:
                    return False
                fork = node._forks[key] = ([0], {})
            child = fork[1].get(step.position)
            if child is None:
                child = fork[1][step.position] = PartTree()
            trail.append((node, key))
            node = child
        if node.is_complete:
            return False
        node._value = value
        node._forks = {}
        for parent, key in reversed(trail):
            done, children = parent._forks[key]
            done[0] += 1
            if done[0] < key[1]:
                break
            parent._chosen = children
            parent._forks = {key: (done, children)}
        return True

    def values(self) -> Iterator[Value]:
        """Yield the values of all parts of the message, in the order in which the parts were produced. Call this method
        only if `is_complete` is true.
        """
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
