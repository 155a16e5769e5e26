"""The client's side of a reduction: tracks partial results and decides which of them to fold next.

Reducers keep no state. The client owns the partial results, just as it owns its messages. A partial result is a *table*
of values by key, and covers a span of consecutive messages. The client accepts a table only if all of those messages
are still unfinished, and they then count as *absorbed*. Otherwise it drops the whole table. This one rule handles
duplicate parts, restarted reducers and stale leaders.

A table is a list of opaque chunks here. A *round* merges adjacent tables (`palm.core.client.reduction_merge`).
"""

from __future__ import annotations

from typing import Iterator, NamedTuple

from palm.core.message import Payload
from palm.core.reduction.folding import Span

FAN_IN = 16
"""The number of partial results that are merged in one step. The levels form a merge tree (O'Neil et al. 1996), so
large tables are rarely folded again.
"""

MAX_TABLES_PER_ROUND = 64
MAX_PARTIALS = 256
"""Above this many partial results, adjacent tables are folded even if there are fewer than `FAN_IN`."""

End = tuple[Payload, int]
"""The payload and status of a failed merge of partial results."""


class Partial:
    """A partial result. `table` is None while it is being folded, and `end` is set if folding failed."""

    __slots__ = ("table", "level", "end")

    def __init__(self, table: list[bytes] | None, level: int = 0) -> None:
        self.table = table
        self.level = level
        self.end: End | None = None

    @property
    def is_busy(self) -> bool:
        return self.table is None and self.end is None


class Round(NamedTuple):
    """A request to merge partial results.

    `tables` holds the chunks of the partial results, in order. The merged result will be stored in `partial`.
    """

    partial: Partial
    tables: list[bytes]


class Group(NamedTuple):
    """The messages in `range(first, stop)`, which are reduced together and have all ended or been folded.

    `absorbed` is the number of folded messages, and `table` is their result. If there is no result, `end` has the
    reason.
    """

    first: int
    stop: int
    absorbed: int
    table: list[bytes] | None
    end: End | None


class _Range:
    """The messages in `range(first, stop)`, which have all ended or been folded, with their partial results in
    order.
    """

    __slots__ = ("first", "stop", "absorbed", "partials")

    def __init__(self, first: int, stop: int, absorbed: int, partials: list[Partial]) -> None:
        self.first = first
        self.stop = stop
        self.absorbed = absorbed
        self.partials = partials


class Reduction:
    """The reduction of one job at one stage.

    It produces a result for each group of `every` messages, or a single result at the end if `every` is 0.
    """

    def __init__(self, every: int) -> None:
        self.every = every
        self.held = 0
        """The number of partial results that are stored or being folded."""
        self._end: int | None = None
        """The total number of messages in the job. None until the source ends."""
        self._next = 0
        """The first message of the next group. All earlier groups have been returned."""
        self._starts: dict[int, _Range] = {}
        """The ranges of finished messages, by their first message. Adjacent ranges of one group are merged."""
        self._stops: dict[int, _Range] = {}
        """The ranges in `_starts`, by their `stop`."""
        self._changed: dict[_Range, None] = {}
        """The ranges that have changed since `rounds` last checked them."""

    def fits(self, span: Span) -> bool:
        """Whether the messages of `span` are all in the same group of `every` messages.

        An instance that is configured with a different `every` can produce spans that are not.
        """
        return not self.every or span // self.every == span.sequences[-1] // self.every

    def absorb(self, span: Span, table: bytes) -> None:
        """Store the partial result `table`, which covers the consecutive messages in `span`."""
        self.held += 1
        self._add(_Range(int(span), span.sequences.stop, span.count, [Partial([table])]))

    def gap(self, sequence: int) -> None:
        """Record that a message ended without being folded, so that the ranges on either side can merge."""
        self._add(_Range(sequence, sequence + 1, 0, []))

    def source_ended(self, sent: int) -> None:
        self._end = sent
        self._changed.update(dict.fromkeys(self._starts.values()))

    @property
    def is_over(self) -> bool:
        """Whether `finished` has returned the results for all of the job's messages."""
        return self._end is not None and self._next >= self._end

    # -- rounds -------------------------------------------------------------------------------------------------------

    def rounds(self) -> list[Round]:
        """Return the merges of partial results to start now. Call `folded` or `fold_failed` with the outcome of
        each.
        """
        rounds: list[Round] = []
        is_crowded = self.held > MAX_PARTIALS
        for covered in list(self._starts.values()) if is_crowded else list(self._changed):
            for start, stop in reversed(list(_mergeable(covered.partials, is_crowded or self._is_complete(covered)))):
                rounds.append(self._fold(covered, start, stop))
        self._changed.clear()
        return rounds

    def _fold(self, covered: _Range, start: int, stop: int) -> Round:
        merged = covered.partials[start:stop]
        partial = Partial(None, max(one.level for one in merged) + 1)
        covered.partials[start:stop] = [partial]
        self.held -= len(merged) - 1
        return Round(partial, [chunk for one in merged for chunk in one.table or ()])

    def folded(self, partial: Partial, table: list[bytes]) -> None:
        partial.table = table
        # There are few ranges and merges are rare, so it is cheaper to recheck all ranges than to track the right one.
        self._changed.update(dict.fromkeys(self._starts.values()))

    def fold_failed(self, partial: Partial, end: End) -> None:
        """Record that merging partial results failed, which fails all messages of their group."""
        partial.end = end

    # -- groups -------------------------------------------------------------------------------------------------------

    def finished(self) -> list[Group]:
        """Remove and return the complete groups, in order. A complete group waits for the groups before it."""
        groups: list[Group] = []
        while (covered := self._starts.get(self._next)) is not None and self._is_complete(covered):
            if any(partial.is_busy for partial in covered.partials):
                break
            end = next((partial.end for partial in covered.partials if partial.end is not None), None)
            if end is None and len(covered.partials) > 1:
                break
            table = covered.partials[0].table if covered.partials and end is None else None
            groups.append(Group(covered.first, covered.stop, covered.absorbed, table, end))
            self.held -= len(covered.partials)
            self._remove(covered)
            self._next = covered.stop
        return groups

    def _is_complete(self, covered: _Range) -> bool:
        if self.every:
            if covered.first % self.every:
                return False
            return covered.stop == covered.first + self.every or covered.stop == self._end
        return covered.first == 0 and covered.stop == self._end

    # -- runs ---------------------------------------------------------------------------------------------------------

    def _add(self, covered: _Range) -> None:
        """Add a range of finished messages, merging it with adjacent ranges of the same group."""
        before, after = self._stops.get(covered.first), self._starts.get(covered.stop)
        if before is not None and not self._is_group_boundary(covered.first):
            covered = self._merge_ranges(before, covered)
        if after is not None and not self._is_group_boundary(covered.stop):
            covered = self._merge_ranges(covered, after)
        self._starts[covered.first] = self._stops[covered.stop] = covered
        self._changed[covered] = None

    def _merge_ranges(self, left: _Range, right: _Range) -> _Range:
        """Merge two adjacent ranges. The shorter list of partial results is copied into the longer one."""
        self._remove(left)
        self._remove(right)
        if len(left.partials) >= len(right.partials):
            left.partials += right.partials
            right.partials = left.partials
        else:
            right.partials[:0] = left.partials
        return _Range(left.first, right.stop, left.absorbed + right.absorbed, right.partials)

    def _remove(self, covered: _Range) -> None:
        self._starts.pop(covered.first, None)
        self._stops.pop(covered.stop, None)
        self._changed.pop(covered, None)

    def _is_group_boundary(self, boundary: int) -> bool:
        return bool(self.every) and boundary % self.every == 0


def _mergeable(partials: list[Partial], ignore_levels: bool) -> Iterator[tuple[int, int]]:
    """Yield ranges of adjacent partial results to merge, in order."""
    if len(partials) < (2 if ignore_levels else FAN_IN) or any(one.end is not None for one in partials):
        return
    levels = sorted({one.level for one in partials})
    for level in levels[-1:] if ignore_levels else levels:
        found = False
        for start, stop in _idle_ranges(partials, level):
            if ignore_levels or sum(one.level == level for one in partials[start:stop]) >= FAN_IN:
                for pair in _split(start, stop):
                    found = True
                    yield pair
        if found:
            return


def _idle_ranges(partials: list[Partial], level: int) -> Iterator[tuple[int, int]]:
    start: int | None = None
    for index, one in enumerate(partials):
        if one.is_busy or one.level > level:
            if start is not None:
                yield start, index
            start = None
        elif start is None:
            start = index
    if start is not None:
        yield start, len(partials)


def _split(start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Split a range of partial results into ranges of 2 to `MAX_TABLES_PER_ROUND`."""
    for first in range(start, stop - 1, MAX_TABLES_PER_ROUND):
        yield first, min(stop, first + MAX_TABLES_PER_ROUND)
