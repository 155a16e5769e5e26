"""Reassembles split messages from their parts, a column at a time."""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import chain, compress, repeat
from operator import itemgetter
from typing import Any, Generic, Iterable, Sequence, TypeVar

from palm.core.delivery.parts import PartGroup, PartRange

Value = TypeVar("Value")


class PartCollector(Generic[Value]):
    """Collects the parts of one job's split messages until all parts of a message have arrived.

    A part can itself be split. A split is complete when each of its parts has either arrived or been split completely.
    Parts from different executions of a splitting function are never combined. The collector does not remember
    completed messages, so the caller must ignore a second complete execution. The values must not be lists.
    """

    def __init__(self) -> None:
        self._splits: dict[PartGroup, dict[int, dict[int, Any]]] = {}
        """The values of the incomplete splits, by group, sequence number and position. A part that was split further
        has the list of its parts' values.
        """
        self._watermark = 0

    def add(
        self,
        group: PartGroup,
        sequences: Sequence[int],
        positions: Iterable[int],
        values: Iterable[Any],
        depth: int = 0,
    ) -> tuple[list[int], list[tuple[Value, ...]]]:
        """Add parts of any messages, ignoring duplicates. Return the sequence numbers of the messages that are now
        complete, and for each of them the values of all its parts, in the order in which they were produced.

        `depth` is the number of leading steps in a path that are not undone, to rebuild a part instead of a message.
        """
        splits = self._splits.setdefault(group, defaultdict(dict))
        received = list(map(splits.__getitem__, sequences))
        deque(map(dict.setdefault, received, positions, values), maxlen=0)  # a loop in C; this runs for every part
        if max(map(len, received)) < group.parts:
            return [], []
        complete = list(dict.fromkeys(compress(sequences, map(group.parts.__le__, map(len, received)))))
        in_order = map(itemgetter(*range(group.parts)), map(splits.pop, complete))
        rows = list(in_order if group.parts > 1 else zip(in_order, strict=True))
        if not splits:
            del self._splits[group]
        if list in set(map(type, chain.from_iterable(rows))):
            rows = [tuple(chain.from_iterable(cell if type(cell) is list else [cell] for cell in row)) for row in rows]
        if len(group.parent) == depth:
            return complete, rows
        stage, fork, position, parts = group.parent[-1]
        parent = PartGroup(group.parent[:-1], stage, fork, parts)
        return self.add(parent, complete, repeat(position), map(list, rows), depth)

    def has_any(self, parts: PartRange) -> bool:
        """Whether any of these parts of an incomplete split already has a value."""
        return not self._splits.get(parts.group, {}).get(parts.sequence, {}).keys().isdisjoint(parts.positions)

    def incomplete(self) -> list[tuple[PartGroup, int]]:
        """Return the group and sequence number of each split that lacks some of its parts."""
        return [(group, sequence) for group, splits in self._splits.items() for sequence in splits]

    def forget(self, watermark: int) -> None:
        """Discard the parts of the messages with a sequence number below `watermark`."""
        if watermark <= self._watermark:
            return
        self._watermark = watermark
        for group, splits in list(self._splits.items()):
            for sequence in list(filter(watermark.__gt__, splits)):
                del splits[sequence]
            if not splits:
                del self._splits[group]
