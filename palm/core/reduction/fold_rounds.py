"""Tree reduction for a reduce function that runs in another process.

Values are combined in rounds. Each round reduces many groups of up to `FAN_IN` adjacent values concurrently, so
thousands of messages need only a few round trips to the process that runs the reduce function. Because the reduce
function is associative, the result is the same as if the values were combined one at a time, as in
`palm.core.reduction.folding`.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Generic, TypeVar

from palm.core.reduction.folding import MAX_KEYS, MAX_SPAN, PartialResult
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


class TreeFold:
    """Combines messages into as few partial results as possible, in rounds of concurrent calls to the reduce function.

    The limits on the size of a partial result are the same as in `palm.core.reduction.folding.Folding`.
    """

    def __init__(
        self,
        messages: Sequence[tuple[int, Mapping[Key, bytes]]],
        *,
        every: int,
        limit_bytes: int,
        failed: Callable[[int, Key, object], bytes],
    ) -> None:
        """Start a reduction. `messages` holds each message's sequence number and its values by key, in sequence
        order. `failed` encodes the outcome of a failed call, given the first sequence number of its group and its key.
        """
        self._every = every
        self._limit_bytes = limit_bytes
        self._failed = failed
        self._groups = [
            [PartialResult(sequence, 1, dict(values), [sequence] * len(values), _size(values))]
            for sequence, values in messages
        ]
        """The partial results so far. Those in each inner list are combined into one in this round."""

    @property
    def partials(self) -> list[PartialResult]:
        return [partial for group in self._groups for partial in group]

    def rows(self) -> list[Row]:
        """Return the groups of values to pass to the reduce function in the next round, or an empty list when the
        reduction is finished.
        """
        while self._form_groups():
            rows = [row for group in self._groups for row in _by_key(group).values() if len(row) > 1]
            if rows:
                return rows
            self.record_results([])  # the grouped partial results have no key in common
        return []

    def record_results(self, results: Sequence[object]) -> None:
        """Record one result for each group of values that `rows()` last returned. A result of any type other than
        `bytes` means that the reduce function failed for that group.
        """
        outcomes = iter(results)
        self._groups = [group if len(group) == 1 else [self._merge(group, outcomes)] for group in self._groups]

    def _merge(self, group: Sequence[PartialResult], outcomes: Iterator[object]) -> PartialResult:
        merged = PartialResult(group[0].first, sum(partial.count for partial in group))
        firsts: dict[Key, int] = {}
        for partial in reversed(group):
            firsts.update(zip(partial.values, partial.firsts, strict=True))
            merged.failed |= partial.failed
        for key, row in _by_key(group).items():
            result = next(outcomes) if len(row) > 1 else row[0]
            if not isinstance(result, bytes):
                result = merged.failed[key] = self._failed(merged.first, key, result)
            merged.values[key] = result
            merged.firsts.append(firsts[key])
        merged.size_bytes = _size(merged.values)
        return merged

    def _form_groups(self) -> bool:
        """Group adjacent partial results for the next round. Return False if no more of them can be combined."""
        groups: list[list[PartialResult]] = []
        size = keys = 0
        for [partial] in self._groups:
            size, keys = size + partial.size_bytes, keys + len(partial.values)
            if groups and size <= self._limit_bytes and keys <= MAX_KEYS and self._can_extend(groups[-1], partial):
                groups[-1].append(partial)
            else:
                groups.append([partial])
                size, keys = partial.size_bytes, len(partial.values)
        self._groups, before = groups, len(self._groups)
        return len(groups) < before

    def _can_extend(self, group: Sequence[PartialResult], partial: PartialResult) -> bool:
        return (
            len(group) < FAN_IN
            and group[-1].first + group[-1].count == partial.first
            and not (self._every and partial.first % self._every == 0)
            and partial.first + partial.count - group[0].first <= MAX_SPAN
        )


def _by_key(group: Sequence[PartialResult]) -> dict[Key, Row]:
    """Return the values of each key. A key that has failed gets only its error, so that nothing is called for it."""
    rows: dict[Key, list[bytes]] = {}
    for partial in group:
        for key, value in partial.values.items():
            rows.setdefault(key, []).append(value)
    for partial in group:
        rows.update((key, [error]) for key, error in partial.failed.items())
    return {key: tuple(row) for key, row in rows.items()}


def _size(values: Mapping[Key, bytes]) -> int:
    return sum(len(key) + len(value) + 16 for key, value in values.items())
