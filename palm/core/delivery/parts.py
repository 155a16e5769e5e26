"""Identifies the parts of a split message, and detects without a coordinator when all of the parts have arrived.

The id of a part includes a path, which lists every split that led to the part and the number of parts that each split
produced. Think of a whole message as having weight 1, and of each split as dividing the weight evenly among its parts.
A message is complete when the weights of its received parts add up to 1, however deeply the splits are nested and in
whatever order the parts arrive. A path also identifies the function execution behind each split, so parts from
different attempts at a message are never mixed.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from functools import cached_property
from hashlib import blake2b
from itertools import accumulate, chain, groupby, repeat
from operator import attrgetter, sub
from typing import Any, Collection, Generic, Iterable, Iterator, NamedTuple, Sequence, TypeVar

from msgspec import Struct

MAX_PARTS = 65_536
"""The maximum number of parts into which one execution of a function may split a message."""

MIN_RANGE_PARTS = 8
"""The number of consecutive parts from which a `PartRange` is cheaper to handle than a list of their ids."""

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


class PartGroup(Struct, frozen=True, gc=False, cache_hash=True):
    """The steps of a path that all parts of one split share. `parent` is the path of the message or part that was
    split, and the other fields are those of the last `FanOut`.
    """

    parent: Path
    stage: int
    fork: int
    parts: int


class Part(Struct, frozen=True, gc=False):
    """The id of one part of a split message.

    A `Part` converts to its message's sequence number and sorts like it, but is equal only to a `Part` with the same
    sequence number and path. Code that handles lists of sequence numbers therefore also handles parts, and type
    annotations call both kinds of id `int`. The class is a struct rather than a subclass of `int` so that creating and
    hashing a part runs no Python code.
    """

    sequence: int
    group: PartGroup
    position: int

    @property
    def path(self) -> Path:
        group = self.group
        return (*group.parent, FanOut(group.stage, group.fork, self.position, group.parts))

    def __index__(self) -> int:
        return self.sequence

    def __lt__(self, other: int) -> bool:
        return self.sequence < other

    def __le__(self, other: int) -> bool:
        return self.sequence <= other

    def __gt__(self, other: int) -> bool:
        return self.sequence > other

    def __ge__(self, other: int) -> bool:
        return self.sequence >= other


class PartRange(Struct, frozen=True, gc=False):
    """Consecutive parts of one split. A range is never empty."""

    sequence: int
    group: PartGroup
    positions: range


class PartRanges(Sequence[int]):
    """An immutable sequence of part ids, which is to a list of parts what a `range` is to a list of numbers.

    Code that handles every part of a job reads `ranges`, or takes slices. Any other access creates the `Part` objects.
    `length` must be the total number of parts in `ranges`.
    """

    __slots__ = ("ranges", "_length", "_stops", "_parts")

    def __init__(self, ranges: list[PartRange], length: int) -> None:
        self.ranges = ranges
        self._length = length
        self._stops: list[int] = []
        self._parts: list[int] = []

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        return iter(self._as_list())

    def __getitem__(self, index: int | slice) -> Any:
        if index == 0 and self.ranges:  # the first id tells whether a batch holds parts
            return Part(self.ranges[0].sequence, self.ranges[0].group, self.ranges[0].positions.start)
        if isinstance(index, slice) and (indices := range(self._length)[index]) and indices.step == 1:
            return self if len(indices) == self._length else self._slice(indices.start, indices.stop)
        return (self._parts or self._as_list())[index]

    def __eq__(self, other: object) -> bool:
        if isinstance(other, PartRanges):
            return self.ranges == other.ranges or self._as_list() == other._as_list()
        return self._as_list() == other

    def __repr__(self) -> str:
        return f"PartRanges({self.ranges}, {self._length})"

    def index(self, value: Any, start: int = 0, stop: int | None = None) -> int:
        return self._as_list().index(value, start, self._length if stop is None else stop)

    def _as_list(self) -> list[int]:
        if not self._parts:
            lists = (
                make_parts(repeat(part_range.sequence), repeat(part_range.group), part_range.positions)
                for part_range in self.ranges
            )
            self._parts = list(chain.from_iterable(lists))
        return self._parts

    def _slice(self, start: int, stop: int) -> PartRanges:
        stops = self._stops = self._stops or list(accumulate(map(len, map(attrgetter("positions"), self.ranges))))
        first, last = bisect_right(stops, start), bisect_left(stops, stop)
        ranges = self.ranges[first : last + 1]
        head = ranges[0]
        ranges[0] = PartRange(head.sequence, head.group, head.positions[start - stops[first] :])
        tail = ranges[-1]
        ranges[-1] = PartRange(tail.sequence, tail.group, tail.positions[: stop - stops[last] or None])
        return PartRanges(ranges, stop - start)


class BranchRange(Sequence[int]):
    """An immutable sequence of part ids: the part with this `path` of each of some consecutive messages. The messages
    that a stage copies to one branch have this form. As with `PartRanges`, a slice creates no `Part` objects.
    """

    def __init__(self, sequences: range, path: Path) -> None:
        self.sequences = sequences
        self.path = path

    def __len__(self) -> int:
        return len(self.sequences)

    def __iter__(self) -> Iterator[int]:
        return iter(self._parts)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return items_at(self.sequences[index], self.path)
        return self._parts[index] if index else item_at(self.sequences[0], self.path)

    def __eq__(self, other: object) -> bool:
        return self._parts == other

    def __repr__(self) -> str:
        return f"BranchRange({self.sequences}, {self.path})"

    @cached_property
    def _parts(self) -> Sequence[int]:
        return items_at(list(self.sequences), self.path)


sequence_of_part = attrgetter("sequence")
position_of_part = attrgetter("position")
group_of_part = attrgetter("group")


def make_parts(sequences: Iterable[int], groups: Iterable[PartGroup], positions: Iterable[int]) -> list[int]:
    """Return the ids of the parts that have these columns."""
    parts: list[Any] = list(map(Part, sequences, groups, positions))
    return parts


def sequences_of(items: Sequence[int]) -> Sequence[int]:
    """Return the sequence number of each id in a batch, which holds either only parts or only whole messages."""
    if type(items) is BranchRange:
        return items.sequences
    if type(items) is PartRanges:
        runs = (repeat(part_range.sequence, len(part_range.positions)) for part_range in items.ranges)
        return list(chain.from_iterable(runs))
    return list(map(sequence_of_part, items)) if items and isinstance(items[0], Part) else items


def concatenate_ids(first: Sequence[int], more: Sequence[int]) -> Sequence[int]:
    """Return the ids of two batches as one sequence, which keeps ranges as ranges if it can. If `first` is a list, it
    may be extended in place.
    """
    if type(first) is range and type(more) is range and first.stop == more.start:
        return range(first.start, more.stop)
    if type(more) in (range, PartRanges, BranchRange) and not first:
        return more
    if type(first) is BranchRange and type(more) is BranchRange and first.path == more.path:
        return items_at(concatenate_ids(first.sequences, more.sequences), first.path)
    if type(first) is PartRanges and type(more) is PartRanges:
        return PartRanges(first.ranges + more.ranges, len(first) + len(more))
    joined = first if isinstance(first, list) else list(first)
    joined.extend(more)
    return joined


def path_of(item: int) -> Path:
    """Return the sequence of splits that produced the message part `item`, or an empty tuple if `item` is the id of a
    whole message.
    """
    return item.path if isinstance(item, Part) else ()


def item_at(sequence: int, path: Path) -> int:
    """Return the id of the message part that was produced by the sequence of splits in `path`. If `path` is empty,
    return the message's plain sequence number.
    """
    return items_at([int(sequence)], path)[0]


def items_at(sequences: Sequence[int], path: Path) -> Sequence[int]:
    """Return the result of `item_at` for each of these sequence numbers."""
    if not path:
        return sequences
    if type(sequences) is range and sequences.step == 1:
        return BranchRange(sequences, path)
    stage, fork, position, parts = path[-1]
    return make_parts(sequences, repeat(PartGroup(path[:-1], stage, fork, parts)), repeat(position))


def divide(item: int, stage: int, fork: int, count: int, positions: range | None = None) -> Sequence[int]:
    """Return the ids of the parts that result from splitting the message `item` into `count` parts. If `positions` is
    given, return only the ids of the parts with those indices. If `count` is 1, the only part keeps the id of `item`.
    """
    if count == 1:
        return [item]
    return parts_at(int(item), PartGroup(path_of(item), stage, fork, count), positions or range(count))


def parts_at(sequence: int, group: PartGroup, positions: range) -> Sequence[int]:
    """Return the ids of consecutive parts of one split."""
    if group.parts < MIN_RANGE_PARTS:
        return make_parts(repeat(sequence), repeat(group), positions)
    return PartRanges([PartRange(sequence, group, positions)], len(positions))


def positions_of(siblings: Sequence[int]) -> Iterable[int]:
    """Return the position of each part in its split."""
    if type(siblings) is BranchRange:
        return repeat(siblings.path[-1].position, len(siblings))
    if type(siblings) is PartRanges:
        return chain.from_iterable(part_range.positions for part_range in siblings.ranges)
    return map(position_of_part, siblings)


def divide_each(items: Sequence[int], stage: int, fork: int, count: int) -> list[Sequence[int]]:
    """Split each message of a batch into `count` parts, as `divide` does. Return the ids for each position."""
    if count == 1:
        return [items]
    sequences, path = sequences_of(items), path_of(items[0])
    if not path or type(items) is BranchRange:
        return [items_at(sequences, (*path, FanOut(stage, fork, position, count))) for position in range(count)]
    groups = [PartGroup(path_of(item), stage, fork, count) for item in items]
    return [make_parts(sequences, groups, repeat(position)) for position in range(count)]


def group_runs(
    items: Sequence[int], values: Sequence[Value]
) -> Iterator[tuple[PartGroup | None, Sequence[int], Sequence[Value]]]:
    """Yield the runs of consecutive ids that share a `PartGroup`, each after its group and with its share of `values`.
    A batch of whole messages is one run, without a group.
    """
    runs: Iterable[tuple[PartGroup | None, int]]
    if type(items) is PartRanges:
        same_group = groupby(items.ranges, group_of_part)
        runs = ((group, sum(len(part_range.positions) for part_range in ranges)) for group, ranges in same_group)
    elif items and (type(items) is BranchRange or not isinstance(items[0], Part)):
        runs = [(getattr(items[0], "group", None), len(items))]
    else:
        runs = ((group, len(list(run))) for group, run in groupby(items, group_of_part))
    stop = 0
    for group, count in runs:
        start, stop = stop, stop + count
        yield group, items[start:stop], values[start:stop]


def ranges_of(parts: Sequence[int]) -> list[PartRange]:
    """Return the ids of some parts as ranges, in the same order."""
    if type(parts) is PartRanges:
        return parts.ranges
    ranges, stop = [], 0
    offsets = map(sub, map(position_of_part, parts), range(len(parts)))  # constant within a range
    for (sequence, group, offset), run in groupby(
        zip(sequences_of(parts), map(group_of_part, parts), offsets, strict=True)
    ):
        start, stop = stop, stop + len(list(run))
        ranges.append(PartRange(sequence, group, range(start + offset, stop + offset)))
    return ranges


def sibling_runs(parts: Sequence[int], values: Sequence[Value]) -> Iterator[tuple[PartRange, Sequence[Value]]]:
    """Yield each range of consecutive parts with its share of `values`."""
    stop = 0
    for siblings in ranges_of(parts):
        start, stop = stop, stop + len(siblings.positions)
        yield siblings, values[start:stop]


def execution_id_of(peer: str, invoke_id: int) -> int:
    """Return a 64-bit id for one execution of a user function. The id is a hash of the process's peer id and of
    `invoke_id`, the number of the request that started the execution.
    """
    return int.from_bytes(blake2b(f"{peer}/{invoke_id}".encode(), digest_size=8).digest())


class PartTree(Generic[Value]):
    """Collects the parts of one split message until all of them have arrived.

    A part can itself be split, so the parts form a tree. A split is complete when each of its parts has either arrived
    or been split completely. Parts from different executions of a splitting function are never combined: the first
    complete execution wins.

    Unlike a sink's `PartCollector`, which works across messages, the tree takes a range of one message's parts at once.
    It also remembers completed splits, so that the client counts a resent part as a duplicate and not as more bytes.

    The values must not be lists.
    """

    __slots__ = ("values", "_received")

    def __init__(self) -> None:
        self.values: list[Value] = []
        """The values of all parts in the order in which they were produced. Empty until the tree is complete."""
        self._received: dict[PartGroup, dict[int, Any]] = {}
        """For each split, the values by position. A part that was split further has the list of its parts' values."""

    def add(self, siblings: PartRange, values: Sequence[Value]) -> Collection[Value]:
        """Add the values of some parts of one split, and return those that are not duplicates."""
        if self.values:
            return ()
        if len(values) == siblings.group.parts and not siblings.group.parent and not self._received:
            self.values = list(values)
            return self.values
        return self._add_to_group(siblings.group, dict(zip(siblings.positions, values, strict=True)))

    def _add_to_group(self, group: PartGroup, arrived: dict[int, Any]) -> Collection[Value]:
        received = self._received.setdefault(group, arrived)
        if received is not arrived:
            for duplicate in arrived.keys() & received.keys():
                del arrived[duplicate]
            received.update(arrived)
        if arrived and len(received) >= group.parts:
            values = list(map(received.__getitem__, sorted(received)))
            if list in map(type, values):
                values = list(chain.from_iterable(value if type(value) is list else [value] for value in values))
            if not group.parent:
                self.values, self._received = values, {}
            else:
                stage, fork, position, parts = group.parent[-1]
                self._add_to_group(PartGroup(group.parent[:-1], stage, fork, parts), {position: values})
        return arrived.values()
