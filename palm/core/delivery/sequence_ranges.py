"""Stores consecutive messages that are in the same state as a single range of sequence numbers.

A range is split only when one of its messages has to be handled separately. If every message had its own table entry, a
fast server would spend half of its CPU time updating tables.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Generic, Iterator, Sequence, TypeVar

MIN_RANGE_LENGTH = 16
"""The minimum number of consecutive sequence numbers that are worth storing as a `range` instead of a list."""

Location = TypeVar("Location")


def as_range(items: Sequence[int]) -> Sequence[int]:
    """Return the ids as a range if they are a long series of consecutive sequence numbers, and unchanged otherwise."""
    if isinstance(items, range) or len(items) < MIN_RANGE_LENGTH or type(items[0]) is not int:
        return items
    expected = range(items[0], items[0] + len(items))
    return expected if items[-1] == expected[-1] and items == list(expected) else items


def bounds_of(sequences: Sequence[int]) -> tuple[int, int]:
    """Return the lowest and the highest of some sequence numbers."""
    return (sequences[0], sequences[-1]) if isinstance(sequences, range) else (min(sequences), max(sequences))


class SequenceRange(Generic[Location]):
    """A range of consecutive messages that share one value of `location`, such as the instance that they were sent to.

    `payloads` is either empty or has one item per message. Unlike a `Batch`, a range has no header and is never sent
    over the network. A range is an entry of a sorted index (`SequenceRanges`), and splitting a range modifies it in
    place.
    """

    __slots__ = ("start", "stop", "payloads", "location")

    def __init__(self, sequences: range, payloads: list[bytes], location: Location) -> None:
        self.start = sequences.start
        self.stop = sequences.stop
        self.payloads = payloads
        self.location = location

    def __len__(self) -> int:
        return self.stop - self.start

    @property
    def sequences(self) -> range:
        return range(self.start, self.stop)

    def split_at(self, sequence: int) -> SequenceRange[Location]:
        """Truncate this range before `sequence`, and return the remainder."""
        rest = SequenceRange(range(sequence, self.stop), self.payloads[sequence - self.start :], self.location)
        del self.payloads[sequence - self.start :]
        self.stop = sequence
        return rest


_start = attrgetter("start")


class SequenceRanges(Generic[Location]):
    """A sorted set of ranges that do not overlap."""

    def __init__(self) -> None:
        self.ranges: list[SequenceRange[Location]] = []
        """The ranges, sorted by their first sequence number. Every range contains at least one message."""

    def __len__(self) -> int:
        return len(self.ranges)

    def __iter__(self) -> Iterator[SequenceRange[Location]]:
        return iter(self.ranges)

    def add(self, span: SequenceRange[Location]) -> bool:
        """Add the range `span`. Returns False, and adds nothing, if `span` overlaps a range that is already stored."""
        index = bisect_right(self.ranges, span.start, key=_start)
        if index and self.ranges[index - 1].stop > span.start:
            return False
        if index < len(self.ranges) and self.ranges[index].start < span.stop:
            return False
        self.ranges.insert(index, span)
        return True

    def containing(self, sequence: int) -> SequenceRange[Location] | None:
        """Return the range that contains the message, or None."""
        index = bisect_right(self.ranges, sequence, key=_start)
        return self.ranges[index - 1] if index and self.ranges[index - 1].stop > sequence else None

    def find(self, sequences: Sequence[int]) -> list[SequenceRange[Location]]:
        """Return the ranges that together cover exactly the messages in `sequences`, or [] if any of the messages is
        missing. A range that extends beyond `sequences` is split first.
        """
        if not isinstance(sequences, range) or not sequences or not self.ranges:
            return []
        index = bisect_left(self.ranges, sequences.start, key=_start)
        if index < len(self.ranges) and self.ranges[index].sequences == sequences:  # the common case
            return [self.ranges[index]]
        spans = self.ranges[self._split_index(sequences.start) : self._split_index(sequences.stop)]
        return spans if sum(map(len, spans)) == len(sequences) else []

    def drop(self, sequences: range) -> None:
        """Remove these messages."""
        del self.ranges[self._split_index(sequences.start) : self._split_index(sequences.stop)]

    def pop_overlapping(self, sequences: Sequence[int] | None = None) -> list[SequenceRange[Location]]:
        """Remove and return the ranges that overlap the interval from the lowest to the highest number in `sequences`.
        If `sequences` is None, remove and return all ranges.
        """
        if sequences is None:
            first, end = 0, len(self.ranges)
        else:
            low, high = bounds_of(sequences)
            first = bisect_right(self.ranges, low, key=_start)
            first -= first > 0 and self.ranges[first - 1].stop > low
            end = bisect_right(self.ranges, high, key=_start)
        spans = self.ranges[first:end]
        del self.ranges[first:end]
        return spans

    def _split_index(self, sequence: int) -> int:
        """Return the index of the first range that starts at or after `sequence`. If `sequence` is in the middle of a
        range, that range is split first.
        """
        index = bisect_left(self.ranges, sequence, key=_start)
        if index and self.ranges[index - 1].stop > sequence:
            self.ranges.insert(index, self.ranges[index - 1].split_at(sequence))
        return index
