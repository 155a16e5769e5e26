"""Maps the indexes that messages have in an in-memory job to their sequence numbers in the named job."""

from __future__ import annotations

from bisect import bisect_right
from typing import Sequence


class UnfinishedMessages:
    """The messages from the oldest unfinished one to the newest. They get the indexes 0, 1, 2 and so on.

    Messages usually finish in runs, and slicing a list is several times as fast as removing them from a dict.
    """

    def __init__(self) -> None:
        self._first_index = 0
        self._sequences: list[int] = []
        self._is_unfinished = bytearray()

    @property
    def next_index(self) -> int:
        return self._first_index + self.span

    @property
    def span(self) -> int:
        """The number of messages from the oldest unfinished one to the newest, inclusive."""
        return len(self._sequences)

    def add(self, sequences: Sequence[int]) -> None:
        self._sequences += sequences
        self._is_unfinished += b"\1" * len(sequences)

    def finish(self, indexes: Sequence[int]) -> list[int]:
        """Return the sequence numbers of messages that have now finished."""
        if isinstance(indexes, range):
            part = slice(indexes.start - self._first_index, indexes.stop - self._first_index)
            sequences, self._is_unfinished[part] = self._sequences[part], bytes(len(indexes))
        else:
            sequences = [self._sequences[index - self._first_index] for index in indexes]
            for index in indexes:
                self._is_unfinished[index - self._first_index] = 0
        oldest = self._is_unfinished.find(1) if 1 in self._is_unfinished else self.span
        del self._sequences[:oldest], self._is_unfinished[:oldest]
        self._first_index += oldest
        return sequences


class ReducedMessages:
    """Like `UnfinishedMessages`, for a reduction. Only its failed messages finish early, so it stores ranges."""

    def __init__(self) -> None:
        self.next_index = self.span = 0
        self._first_indexes: list[int] = []
        self._offsets: list[int] = []
        """For each range of consecutive messages, the difference between their sequence numbers and their indexes."""

    def add(self, sequences: Sequence[int]) -> None:
        for index, sequence in enumerate(sequences[:1] if isinstance(sequences, range) else sequences, self.next_index):
            if not self._offsets or self._offsets[-1] != sequence - index:
                self._first_indexes.append(index)
                self._offsets.append(sequence - index)
        self.next_index = self.span = self.next_index + len(sequences)

    def finish(self, indexes: Sequence[int]) -> list[int]:
        return [index + self._offsets[bisect_right(self._first_indexes, index) - 1] for index in indexes]
