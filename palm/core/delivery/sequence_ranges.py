"""Messages with consecutive sequences that came together, and have gone the same way since.

A node remembers such a run as one thing, as long as nothing befalls a single message of it: with an entry for each
message, half of a quick server's processor time went into tables.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Generic, Iterable, Iterator, Sequence, TypeVar

Where = TypeVar("Where")


class SequenceRange(Generic[Where]):
    """`payloads` has one for each message, or none at all. `where` is where the messages are."""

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
        """End before `sequence`, and return the rest."""
        rest = SequenceRange(range(sequence, self.stop), self.payloads[sequence - self.start :], self.where)
        del self.payloads[sequence - self.start :]
        self.stop = sequence
        return rest


_start = attrgetter("start")


class SequenceRanges(Generic[Where]):
    def __init__(self) -> None:
        self._runs: list[SequenceRange[Where]] = []
        """In order, none empty, none with a message of another."""

    def __len__(self) -> int:
        return len(self._runs)

    def __iter__(self) -> Iterator[SequenceRange[Where]]:
        return iter(self._runs)

    def add(self, run: SequenceRange[Where]) -> bool:
        """False if one of its messages is in another run: then it is not added."""
        at = bisect_right(self._runs, run.start, key=_start)
        if at and self._runs[at - 1].stop > run.start:
            return False
        if at < len(self._runs) and self._runs[at].start < run.stop:
            return False
        self._runs.insert(at, run)
        return True

    def of(self, sequence: int) -> SequenceRange[Where] | None:
        """The run with this message."""
        at = bisect_right(self._runs, sequence, key=_start)
        return self._runs[at - 1] if at and self._runs[at - 1].stop > sequence else None

    def find(self, sequences: Sequence[int]) -> list[SequenceRange[Where]]:
        """The runs of just these messages, cut out of longer ones if need be. Empty if one of them is in no run."""
        if not isinstance(sequences, range) or not sequences or not self._runs:
            return []
        at = bisect_left(self._runs, sequences.start, key=_start)
        if at < len(self._runs) and self._runs[at].sequences == sequences:  # as mostly
            return [self._runs[at]]
        runs = self._runs[self._edge(sequences.start) : self._edge(sequences.stop)]
        return runs if sum(map(len, runs)) == len(sequences) else []

    def drop(self, sequences: range) -> None:
        """Forget these messages."""
        del self._runs[self._edge(sequences.start) : self._edge(sequences.stop)]

    def take_out(self, sequences: Iterable[int] | None = None) -> list[SequenceRange[Where]]:
        """Give up all runs; or those between the lowest and the highest of these messages, with both."""
        if sequences is None:
            first, end = 0, len(self._runs)
        else:
            ints = list(map(int, sequences))
            low, high = min(ints), max(ints)
            first = bisect_right(self._runs, low, key=_start)
            first -= first > 0 and self._runs[first - 1].stop > low
            end = bisect_right(self._runs, high, key=_start)
        runs = self._runs[first:end]
        del self._runs[first:end]
        return runs

    def _edge(self, sequence: int) -> int:
        """The place of the first run from `sequence` on. A run with messages on both sides is cut there."""
        at = bisect_left(self._runs, sequence, key=_start)
        if at and self._runs[at - 1].stop > sequence:
            self._runs.insert(at, self._runs[at - 1].cut(sequence))
        return at
