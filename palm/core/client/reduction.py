"""The client's side of a reduction: tracks partial results and decides which of them to merge next.

Reduce servers keep no state between messages, so the client stores the partial results, just as it stores its
unfinished messages. A partial result is a *table* of values by key, and covers a range of consecutive messages. The
client accepts a partial result only if all of the messages that it covers are still unfinished; those messages then
count as *absorbed*. If any of the covered messages has already finished, the client discards the whole partial result.
Accepting such a partial result would count some messages twice. Such overlaps can arise after duplicate deliveries,
restarts of reduce servers and changes of leader.

This module treats each partial result as a list of opaque chunks of bytes. One merge of adjacent partial results is
called a *round*, and is carried out by `palm.core.client.reduction_merge`.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby
from typing import Iterator, NamedTuple

from palm.core.message import Payload
from palm.core.reduction.folding import Span

FAN_IN = 16
"""The number of partial results that are merged in one step. Partial results of similar size are merged with each
other, as in a log-structured merge tree (O'Neil et al. 1996), so that large partial results rarely need to be merged
again.
"""

SIZE_FAN_IN = 6
MIN_BYTES_TO_MERGE = 1024 * 1024
"""A map-reduce's tables are few and large, and usually share most keys. Once they total this size, they are merged as
soon as they are `SIZE_FAN_IN` times as large as the largest, which bounds the client's memory and the last merge.
"""

MAX_MERGE_BYTES = 256 * 1024
MAX_LAST_MERGE_BYTES = 2 * 1024 * 1024
"""A map-reduce's round of more bytes is split by partition, because decoding takes seven times as much memory on one
worker. The limit is higher for the last round, which the caller waits for, because splitting takes time.
"""

MAX_TABLES_PER_ROUND = 64
MAX_PARTIALS = 256
"""If the client holds more than this many partial results, the client merges adjacent ones without waiting for more to
arrive. Normally the client waits until it can merge `FAN_IN` partial results at once.
"""

MergeFailure = tuple[Payload, int]
"""The payload and status of a failed merge of partial results."""


@dataclass(eq=False, slots=True)
class Partial:
    """A partial result of a reduction. `table` holds the encoded values, or None while a merge is still computing them.
    If that merge failed, `failure` holds the failure's payload and status.
    """

    table: list[bytes] | None
    level: int = 0
    failure: MergeFailure | None = None
    is_large: bool = False
    """Whether it is merged from a map-reduce's tables that are too large for one worker to decode at once."""
    is_final: bool = False
    """Whether its values are the results of a map-reduce's `finish`."""

    @property
    def is_busy(self) -> bool:
        return self.table is None and self.failure is None


class Round(NamedTuple):
    """A request to merge partial results.

    `tables` holds the chunks of the partial results, in order. The merged result will be stored in `partial`.
    """

    partial: Partial
    tables: list[bytes]


class Group(NamedTuple):
    """A group of consecutive messages, `range(first, stop)`, whose reduction is complete.

    `absorbed` is the number of messages that were combined into the result, and `table` is the encoded result. If the
    reduction failed, `failure` holds the failure's payload and status.
    """

    first: int
    stop: int
    absorbed: int
    table: list[bytes] | None
    failure: MergeFailure | None


@dataclass(eq=False, slots=True)
class _Range:
    """A range of consecutive messages that have all ended or been combined into partial results. `partials` lists the
    range's partial results in message order.
    """

    first: int
    stop: int
    absorbed: int
    partials: list[Partial]


class Reduction:
    """The state of one job's reduction at one stage of its route.

    The reduction produces one result for each group of `every` consecutive messages. If the group size `every` is 0,
    the reduction produces a single result at the end of the job. With `finishes`, a group's merged table goes through
    one more round.
    """

    def __init__(self, every: int, *, merges_by_size: bool = False, finishes: bool = False) -> None:
        self.every = every
        self.finishes = finishes
        self._merges_by_size = merges_by_size
        self.partial_count = 0
        """The number of partial results that the client holds, including those that a merge is still computing."""
        self.message_count: int | None = None
        """The total number of messages in the job, or None until the job's input is exhausted."""
        self._next = 0
        """The sequence number of the first input message that is not yet covered by a result that this reduction has
        returned.
        """
        self._starts: dict[int, _Range] = {}
        """The ranges of finished messages, by the sequence number of their first message. Adjacent ranges are merged if
        they contribute to the same result.
        """
        self._stops: dict[int, _Range] = {}
        """The ranges of finished messages, keyed by the sequence number just past their end."""
        self._changed: dict[_Range, None] = {}
        """The ranges of finished messages that have changed recently, and so must be checked again for partial results
        that can be merged.
        """

    def fits(self, span: Span) -> bool:
        """Whether all messages in `span` belong to the same group of `every` messages, and so contribute to the same
        result.

        A partial result can fail this check if it came from a server instance that is configured with a different group
        size (`every`).
        """
        return not self.every or span // self.every == span.sequences[-1] // self.every

    def absorb(self, span: Span, table: bytes) -> None:
        """Store the partial result `table`, which covers the consecutive messages in `span`."""
        self.partial_count += 1
        self._add(_Range(int(span), span.sequences.stop, span.count, [Partial([table])]))

    def record_gap(self, sequence: int) -> None:
        """Record that a message ended without contributing to the reduction, so that the partial results before and
        after it can be merged.
        """
        self._add(_Range(sequence, sequence + 1, 0, []))

    def on_source_ended(self, sent: int) -> None:
        self.message_count = sent
        self._changed.update(dict.fromkeys(self._starts.values()))

    @property
    def is_finished(self) -> bool:
        """Whether the reduction has returned all of its results, which together cover every message of the job."""
        return self.message_count is not None and self._next >= self.message_count

    # -- merges -------------------------------------------------------------------------------------------------------

    def start_rounds(self) -> list[Round]:
        """Return the merges of partial results that should start now. The caller must report the outcome of each merge
        by calling `on_merged` or `on_merge_failed`.
        """
        rounds: list[Round] = []
        is_crowded = self.partial_count > MAX_PARTIALS
        for covered in list(self._starts.values()) if is_crowded else list(self._changed):
            if self._merges_by_size and self._is_complete(covered) and any(item.is_busy for item in covered.partials):
                continue  # one last round is cheaper than one after each merge that is still running
            is_large = self._merges_by_size and _is_large(covered.partials)
            ignore_levels = is_crowded or is_large or self._is_complete(covered)
            for start, stop in reversed(_mergeable(covered.partials, ignore_levels)):
                rounds.append(self._start_round(covered, start, stop))
            if self.finishes and self._is_ready_to_finish(covered):
                rounds.append(self._start_round(covered, 0, 1))
                covered.partials[0].is_final = True
        self._changed.clear()
        return rounds

    def _is_ready_to_finish(self, covered: _Range) -> bool:
        if not self._is_complete(covered) or len(covered.partials) != 1:
            return False
        return covered.partials[0].table is not None and not covered.partials[0].is_final

    def _start_round(self, covered: _Range, start: int, stop: int) -> Round:
        merged = covered.partials[start:stop]
        partial = Partial(None, max(item.level for item in merged) + 1)
        covered.partials[start:stop] = [partial]
        self.partial_count -= len(merged) - 1
        tables = [chunk for item in merged for chunk in item.table or ()]
        max_whole_bytes = MAX_LAST_MERGE_BYTES if self._is_complete(covered) else MAX_MERGE_BYTES
        partial.is_large = self._merges_by_size and sum(map(len, tables)) > max_whole_bytes
        return Round(partial, tables)

    def on_merged(self, partial: Partial, table: list[bytes]) -> None:
        partial.table = table
        # There are few ranges and merges are rare, so it is cheaper to recheck all ranges than to track the right one.
        self._changed.update(dict.fromkeys(self._starts.values()))

    def on_merge_failed(self, partial: Partial, failure: MergeFailure) -> None:
        """Record that merging partial results failed. The failure applies to every message of the same reduction group,
        that is, every message that would have been reduced into the same final result.
        """
        partial.failure = failure

    # -- groups -------------------------------------------------------------------------------------------------------

    def pop_finished_groups(self) -> list[Group]:
        """Remove and return the groups of messages whose reduction is complete, in order. A group is not returned until
        all earlier groups are complete too.
        """
        groups: list[Group] = []
        while (covered := self._starts.get(self._next)) is not None and self._is_complete(covered):
            if any(partial.is_busy for partial in covered.partials):
                break
            failure = next((partial.failure for partial in covered.partials if partial.failure is not None), None)
            if failure is None and len(covered.partials) > 1:
                break
            table = covered.partials[0].table if covered.partials and failure is None else None
            groups.append(Group(covered.first, covered.stop, covered.absorbed, table, failure))
            self.partial_count -= len(covered.partials)
            self._remove(covered)
            self._next = covered.stop
        return groups

    def _is_complete(self, covered: _Range) -> bool:
        if self.every:
            if covered.first % self.every:
                return False
            return covered.stop == covered.first + self.every or covered.stop == self.message_count
        return covered.first == 0 and covered.stop == self.message_count

    # -- ranges -------------------------------------------------------------------------------------------------------

    def _add(self, covered: _Range) -> None:
        """Add a range of finished messages. Merge the new range with each adjacent range whose messages are reduced
        into the same result.
        """
        before, after = self._stops.get(covered.first), self._starts.get(covered.stop)
        if before is not None and not self._is_group_boundary(covered.first):
            covered = self._merge_ranges(before, covered)
        if after is not None and not self._is_group_boundary(covered.stop):
            covered = self._merge_ranges(covered, after)
        self._starts[covered.first] = self._stops[covered.stop] = covered
        self._changed[covered] = None

    def _merge_ranges(self, left: _Range, right: _Range) -> _Range:
        """Merge two adjacent ranges of finished messages. For speed, the shorter list of partial results is copied into
        the longer one.
        """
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


def _is_large(partials: list[Partial]) -> bool:
    sizes = [sum(map(len, partial.table or ())) for partial in partials]
    return sum(sizes) >= max(MIN_BYTES_TO_MERGE, SIZE_FAN_IN * max(sizes, default=0))


def _mergeable(partials: list[Partial], ignore_levels: bool) -> list[tuple[int, int]]:
    """Return the index ranges of adjacent partial results that should be merged, in order."""
    if len(partials) < (2 if ignore_levels else FAN_IN) or any(item.failure is not None for item in partials):
        return []
    levels = sorted({item.level for item in partials})
    for level in levels[-1:] if ignore_levels else levels:
        if ranges := _mergeable_at(partials, level, 0 if ignore_levels else FAN_IN):
            return ranges
    return []


def _mergeable_at(partials: list[Partial], level: int, min_count: int) -> list[tuple[int, int]]:
    """Return the ranges to merge within each run of idle partial results up to `level`, if at least `min_count` of the
    run have exactly that level.
    """
    ranges: list[tuple[int, int]] = []
    stop = 0
    for is_idle, run in groupby([not item.is_busy and item.level <= level for item in partials]):
        start, stop = stop, stop + len(list(run))
        if is_idle and [item.level for item in partials[start:stop]].count(level) >= min_count:
            ranges += _split(start, stop)
    return ranges


def _split(start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Split an index range of partial results into smaller ranges, each with at least 2 and at most
    `MAX_TABLES_PER_ROUND` items.
    """
    for first in range(start, stop - 1, MAX_TABLES_PER_ROUND):
        yield first, min(stop, first + MAX_TABLES_PER_ROUND)
