"""Tree reduction for a reduce function that runs in another process.

Values are combined in rounds. Each round reduces many groups of up to `FAN_IN` adjacent values concurrently, so
thousands of messages need only a few round trips to the process that runs the reduce function. Because the reduce
function is associative, the result is the same as if the values were combined one at a time, as in
`palm.core.reduction.folding`.

Neither class here calls the function. Their user asks for `rows()`, has each row reduced, and passes the results in the
same order to `record_results`, until there are no more rows.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from itertools import chain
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
        rows = []
        for values in self._lists.values():
            for row in _cut_into_rows(values):
                if len(row) > 1:  # a single value is its own result
                    rows.append(row)
        return rows

    def record_results(self, results: Sequence[object]) -> None:
        """Record one result for each group of values that `rows()` last returned. A result of any type other than
        `bytes` means that the reduce function failed for that group.
        """
        next_results = iter(results)
        for key, values in list(self._lists.items()):
            reduced = []
            errors = []
            # Continue after an error, so that the next list starts at its own results.
            for row in _cut_into_rows(values):
                result = next(next_results) if len(row) > 1 else row[0]
                if isinstance(result, bytes):
                    reduced.append(result)
                else:
                    errors.append(result)
            if errors:
                self.failed[key] = errors[0]
                del self._lists[key]
            else:
                self._lists[key] = reduced


def _cut_into_rows(values: Sequence[bytes]) -> list[Row]:
    return [tuple(values[start : start + FAN_IN]) for start in range(0, len(values), FAN_IN)]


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
        self._encode_failure = failed
        self._groups = [
            [PartialResult(sequence, 1, dict(values), [sequence] * len(values), _size_bytes(values))]
            for sequence, values in messages
        ]
        """The partial results so far. Those in each inner list are combined into one in this round."""

    @property
    def partials(self) -> list[PartialResult]:
        return list(chain.from_iterable(self._groups))

    def rows(self) -> list[Row]:
        """Return the groups of values to pass to the reduce function in the next round, or an empty list when the
        reduction is finished.
        """
        while self._form_groups():
            rows = []
            for group in self._groups:
                for row in _rows_by_key(group).values():
                    if len(row) > 1:  # a single value is its own result
                        rows.append(row)
            if rows:
                return rows
            # The grouped partial results have no key in common, so merging them needs no call.
            self.record_results([])
        return []

    def record_results(self, results: Sequence[object]) -> None:
        """Record one result for each group of values that `rows()` last returned. A result of any type other than
        `bytes` means that the reduce function failed for that group.
        """
        next_results = iter(results)
        for index, group in enumerate(self._groups):
            if len(group) > 1:
                self._groups[index] = [self._merge(group, next_results)]

    def _merge(self, group: Sequence[PartialResult], next_results: Iterator[object]) -> PartialResult:
        """Merge a group into one partial result, taking one of `next_results` for each row that was reduced."""
        message_count = sum(partial.count for partial in group)
        merged = PartialResult(group[0].first, message_count)
        first_sequences: dict[Key, int] = {}
        for partial in reversed(group):  # backwards, so that each key keeps its earliest message and error
            first_sequences.update(zip(partial.values, partial.firsts, strict=True))
            merged.failed |= partial.failed
        for key, row in _rows_by_key(group).items():
            result = next(next_results) if len(row) > 1 else row[0]
            if not isinstance(result, bytes):
                result = self._encode_failure(merged.first, key, result)
                merged.failed[key] = result
            merged.values[key] = result
            merged.firsts.append(first_sequences[key])
        merged.size_bytes = _size_bytes(merged.values)
        return merged

    def _form_groups(self) -> bool:
        """Group adjacent partial results for the next round. Return False if no more of them can be combined."""
        groups: list[list[PartialResult]] = []
        # The totals of the last group. They assume the worst case, in which its members share no key.
        size_bytes = 0
        key_count = 0
        for [partial] in self._groups:  # the previous round has merged each group into one
            size_bytes += partial.size_bytes
            key_count += len(partial.values)
            fits = size_bytes <= self._limit_bytes and key_count <= MAX_KEYS
            if groups and fits and self._can_extend(groups[-1], partial):
                groups[-1].append(partial)
            else:
                groups.append([partial])
                size_bytes = partial.size_bytes
                key_count = len(partial.values)
        has_combined = len(groups) < len(self._groups)
        self._groups = groups
        return has_combined

    def _can_extend(self, group: Sequence[PartialResult], partial: PartialResult) -> bool:
        if len(group) >= FAN_IN:
            return False
        if group[-1].first + group[-1].count != partial.first:  # the function need not be commutative
            return False
        if self._every and partial.first % self._every == 0:  # `every` begins a new result here
            return False
        return partial.first + partial.count - group[0].first <= MAX_SPAN


def _rows_by_key(group: Sequence[PartialResult]) -> dict[Key, Row]:
    """Return the values of each key. A key that has failed gets only its error, so that nothing is called for it."""
    rows: dict[Key, list[bytes]] = {}
    for partial in group:
        for key, value in partial.values.items():
            rows.setdefault(key, []).append(value)
    for partial in group:
        for key, error in partial.failed.items():
            rows[key] = [error]
    return {key: tuple(row) for key, row in rows.items()}


def _size_bytes(values: Mapping[Key, bytes]) -> int:
    """Estimate the encoded size of a table, with an allowance for the other fields of each entry."""
    return sum(len(key) + len(value) + 16 for key, value in values.items())
