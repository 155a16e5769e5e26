"""Tree reduction for a reduce function that runs in another process.

Values are combined in rounds. Each round reduces many groups of up to `FAN_IN` adjacent values concurrently, so
thousands of messages need only a few round trips to the process that runs the reduce function. Because the reduce
function is associative, the result is the same as if the values were combined one at a time, as in
`palm.core.reduction.folding`.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from palm.core.reduction.folding import MAX_KEYS, MAX_SPAN, PartialResult, Suspects
from palm.core.reduction.keys import Key

FAN_IN = 32
"""Maximum number of values that are combined in one call to the process that runs the reduce function. A higher limit
would split the values into fewer calls, so less of the work could run in parallel.
"""

K = TypeVar("K", bound=Hashable)
Row = tuple[bytes, ...]
"""A group of two or more values that are sent together to the process that runs the reduce function. The function
combines the values from left to right.
"""


class ListFolds(Generic[K]):
    """Reduces each of several lists of values to a single value. A failure in one list does not affect the other
    lists.
    """

    def __init__(self, lists: Mapping[K, Sequence[bytes]]) -> None:
        self._lists: dict[K, Sequence[bytes]] = dict(lists)
        self.failed: dict[K, object] = {}
        """The error for each list on which the reduce function failed."""

    @property
    def values(self) -> dict[K, bytes]:
        return {key: values[0] for key, values in self._lists.items()}

    def rows(self) -> list[Row]:
        """Return the groups of values to pass to the reduce function in the next round, or an empty list when the
        reduction is finished.
        """
        return [row for values in self._lists.values() for row in _rows(values) if len(row) > 1]

    def record_results(self, results: Sequence[object]) -> None:
        """Record one result for each group of values that `rows()` last returned. A result of any type other than
        `bytes` means that the reduce function failed for that group.
        """
        outcomes = iter(results)
        for key, values in list(self._lists.items()):
            folded = [next(outcomes) if len(row) > 1 else row[0] for row in _rows(values)]
            succeeded = [result for result in folded if isinstance(result, bytes)]
            if len(succeeded) == len(folded):
                self._lists[key] = succeeded
            else:
                self.failed[key] = next(result for result in folded if not isinstance(result, bytes))
                del self._lists[key]


def _rows(values: Sequence[bytes]) -> list[Row]:
    return [tuple(values[i : i + FAN_IN]) for i in range(0, len(values), FAN_IN)]


@dataclass(slots=True, eq=False)
class _Node:
    """A node of the reduction tree."""

    partial: PartialResult
    children: Sequence[_Node] = ()
    """The child nodes whose values were combined to make this node. A leaf, which represents a single message, has no
    children.
    """
    fan_in: int = FAN_IN
    """The maximum number of consecutive tree nodes, starting with this node, that may be reduced together as one group.
    The maximum group size is halved each time the reduce function fails on the group, to narrow down which message
    causes the failure.
    """
    is_pinned: bool = False
    """If true, this tree node may be combined with the preceding node, but not with any following node. This flag is
    set after the reduce function fails on a group, so that each of the group's values is retried together with a value
    that is known to be valid.
    """


class TreeFold:
    """Combines messages into as few partial results as possible, in rounds of concurrent calls to the reduce function.

    The limits on the size of a partial result are the same as in `palm.core.reduction.folding.Folding`.
    """

    def __init__(self, messages: Sequence[tuple[int, Mapping[Key, bytes]]], *, every: int, limit_bytes: int) -> None:
        """Start a reduction. `messages` holds each message's sequence number and its values by key, in sequence
        order.
        """
        self._every = every
        self._limit_bytes = limit_bytes
        self.suspects = Suspects[object](every)
        self._groups = [
            [_Node(PartialResult(sequence, 1, dict(values), [sequence] * len(values), _size(values)))]
            for sequence, values in messages
        ]
        """The current nodes of the reduction tree. The nodes in each inner list are combined into one node in this
        round.
        """

    @property
    def partials(self) -> list[PartialResult]:
        return [node.partial for group in self._groups for node in group]

    def rows(self) -> list[Row]:
        """Return the groups of values to pass to the reduce function in the next round, or an empty list when the
        reduction is finished.
        """
        while self._form_groups():
            rows = [row for group in self._groups for row in _by_key(group).values() if len(row) > 1]
            if rows:
                return rows
            self.record_results([])  # the grouped nodes have no key in common
        return []

    def record_results(self, results: Sequence[object]) -> None:
        """Record one result for each group of values that `rows()` last returned. A result of any type other than
        `bytes` means that the reduce function failed for that group.
        """
        outcomes = iter(results)
        nodes: list[_Node] = []
        for group in self._groups:
            if len(group) == 1:
                nodes += group
                continue
            values: dict[Key, bytes] = {}
            failures: list[tuple[Key, object]] = []
            for key, row in _by_key(group).items():
                result = next(outcomes) if len(row) > 1 else row[0]
                if isinstance(result, bytes):
                    values[key] = result
                else:
                    failures.append((key, result))
            if not failures:
                nodes.append(_Node(_parent(group, values), group, group[0].fan_in))
                continue
            first, *others = group
            if len(others) == 1 and not others[0].children:
                self.suspects.errors[others[0].partial.first] = failures[0]
            elif len(others) == 1:
                others = list(others[0].children)
            first.fan_in = max(2, (len(others) + 1) // 2)
            for node in others:
                node.is_pinned = True
            nodes += [first, *others]
        self._groups = [[node] for node in nodes]

    def _form_groups(self) -> bool:
        """Group adjacent tree nodes for the next round of the reduction. Return False if no further nodes can be
        combined.
        """
        groups: list[list[_Node]] = []
        size = keys = 0
        for [node] in self._groups:
            size, keys = size + node.partial.size_bytes, keys + len(node.partial.values)
            continues = (
                bool(groups) and size <= self._limit_bytes and keys <= MAX_KEYS and self._is_adjacent(groups[-1], node)
            )
            if continues and not groups[-1][0].is_pinned and len(groups[-1]) < groups[-1][0].fan_in:
                groups[-1].append(node)
            else:
                node.is_pinned = node.is_pinned and continues
                groups.append([node])
                size, keys = node.partial.size_bytes, len(node.partial.values)
        self._groups, before = groups, len(self._groups)
        return len(groups) < before

    def _is_adjacent(self, group: Sequence[_Node], node: _Node) -> bool:
        last, partial = group[-1].partial, node.partial
        return (
            last.first + last.count == partial.first
            and partial.first not in self.suspects.errors
            and last.first not in self.suspects.errors
            and not (self._every and partial.first % self._every == 0)
            and partial.first + partial.count - group[0].partial.first <= MAX_SPAN
        )


def _by_key(group: Sequence[_Node]) -> dict[Key, Row]:
    rows: dict[Key, list[bytes]] = {}
    for node in group:
        for key, value in node.partial.values.items():
            rows.setdefault(key, []).append(value)
    return {key: tuple(row) for key, row in rows.items()}


def _parent(group: Sequence[_Node], values: dict[Key, bytes]) -> PartialResult:
    firsts: dict[Key, int] = {}
    for node in reversed(group):
        firsts.update(zip(node.partial.values, node.partial.firsts, strict=True))
    count = sum(node.partial.count for node in group)
    return PartialResult(group[0].partial.first, count, values, [firsts[key] for key in values], _size(values))


def _size(values: Mapping[Key, bytes]) -> int:
    return sum(len(key) + len(value) + 16 for key, value in values.items())
