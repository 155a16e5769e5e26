"""Stores consecutive messages that are in the same state as a single range of sequence numbers.

A range is split only when one of its messages has to be handled separately. If every message had its own table entry, a
fast server would spend half of its CPU time updating tables.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Generic, Iterable, Iterator, Sequence, TypeVar

Where = TypeVar("Where")


class SequenceRange(Generic[Where]):
    """A range of consecutive messages that share one value of `where`, such as the instance that they were sent to.
    `payloads` is either empty or has one item per message.
    """

    __slots__ = ("start", "stop", "payloads", "where")

    def __init__(self, sequences: range, payloads: list[bytes], where: Where) -> None:
        self.start = sequences.start
        self.stop = sequences.stop
        self.payloads = payloads
        self.where = where

    def __len__(self) -> int:
        return self.stop - self.start

    @property
    def sequences(self) -> range:
        return range(self.start, self.stop)

    def cut(self, sequence: int) -> SequenceRange[Where]:
        """Truncate this range before `sequence`, and return the remainder."""
        rest = SequenceRange(range(sequence, self.stop), self.payloads[sequence - self.start :], self.where)
        del self.payloads[sequence - self.start :]
        self.stop = sequence
        return rest


_start = attrgetter("start")


class SequenceRanges(Generic[Where]):
    """A sorted set of ranges that do not overlap."""

    def __init__(self) -> None:
        self.ranges: list[SequenceRange[Where]] = []
        """Sorted by start. No range is empty."""

    def __len__(self) -> int:
        return len(self.ranges)

    def __iter__(self) -> Iterator[SequenceRange[Where]]:
        return iter(self.ranges)

    def add(self, run: SequenceRange[Where]) -> bool:
        """Add the range. Returns False, and adds nothing, if it overlaps another one."""
        at = bisect_right(self.ranges, run.start, key=_start)
        if at and self.ranges[at - 1].stop > run.start:
            return False
        if at < len(self.ranges) and self.ranges[at].start < run.stop:
            return False
        self.ranges.insert(at, run)
        return True

    def of(self, sequence: int) -> SequenceRange[Where] | None:
        """Return the range that contains the message, or None."""
        at = bisect_right(self.ranges, sequence, key=_start)
        return self.ranges[at - 1] if at and self.ranges[at - 1].stop > sequence else None

    def find(self, sequences: Sequence[int]) -> list[SequenceRange[Where]]:
        """Return the ranges that together cover exactly the messages in `sequences`, or [] if any of the messages is
        missing. A range that extends beyond `sequences` is split first.
        """
        if not isinstance(sequences, range) or not sequences or not self.ranges:
            return []
        at = bisect_left(self.ranges, sequences.start, key=_start)
        if at < len(self.ranges) and self.ranges[at].sequences == sequences:  # the common case
            return [self.ranges[at]]
        runs = self.ranges[self._edge(sequences.start) : self._edge(sequences.stop)]
        return runs if sum(map(len, runs)) == len(sequences) else []

    def drop(self, sequences: range) -> None:
        """Remove these messages."""
        del self.ranges[self._edge(sequences.start) : self._edge(sequences.stop)]

    def take_out(self, sequences: Iterable[int] | None = None) -> list[SequenceRange[Where]]:
        """Remove and return the ranges that overlap the interval from the lowest to the highest number in `sequences`.
        If `sequences` is None, remove and return all ranges.
        """
        if sequences is None:
            first, end = 0, len(self.ranges)
        else:
            ints = list(map(int, sequences))
            low, high = min(ints), max(ints)
            first = bisect_right(self.ranges, low, key=_start)
            first -= first > 0 and self.ranges[first - 1].stop > low
            end = bisect_right(self.ranges, high, key=_start)
        runs = self.ranges[first:end]
        del self.ranges[first:end]
        return runs

    def _edge(self, sequence: int) -> int:
        """Return the index of the first range that starts at or after `sequence`. If `sequence` is in the middle of a
        range, that range is split first.
        """
        at = bisect_left(self.ranges, sequence, key=_start)
        if at and self.ranges[at - 1].stop > sequence:
            self.ranges.insert(at, self.ranges[at - 1].cut(sequence))
        return at
