"""Collects the parts of a job's split messages in the client."""

from __future__ import annotations

from operator import itemgetter
from typing import Sequence

from palm.core.delivery.parts import PartTree
from palm.core.message import Payload, Status

PartEnd = tuple[Payload, int]
"""The payload and status of one finished part of a split message."""


class PartBuffer:
    """Holds the finished parts of each split message until the message ends."""

    def __init__(self) -> None:
        self.by_message: dict[int, PartTree[PartEnd]] = {}
        self._bytes: dict[int, int] = {}

    def add(self, sequence: int, siblings: Sequence[int], outcomes: Sequence[PartEnd]) -> tuple[int, int]:
        """Store the outcomes of some parts of one split. Return the number of parts that are not duplicates, and their
        size in bytes.
        """
        tree = self.by_message.get(sequence)
        if tree is None:
            tree = self.by_message[sequence] = PartTree()
            self._bytes[sequence] = 0
        added = tree.add(siblings, outcomes)
        size = sum(map(len, map(itemgetter(0), added)))
        self._bytes[sequence] += size
        return len(added), size

    def outcome(self, sequence: int) -> PartEnd | None:
        """Return the outcome of a split message, or None if some of its parts are still missing. If any part failed or
        expired, the message's outcome is the outcome of the first such part. Otherwise the outcome is a tuple of the
        results of all parts, in order.
        """
        outcomes = self.by_message[sequence].values
        if not outcomes:
            return None
        if not any(map(itemgetter(1), outcomes)):
            return tuple(map(itemgetter(0), outcomes)), Status.MANY
        for payload, status in outcomes:
            if status not in (Status.OK, Status.EMPTY):
                return payload, status
        results = [payload for payload, status in outcomes if status == Status.OK and isinstance(payload, bytes)]
        return tuple(results), Status.MANY

    def forget(self, sequences: Sequence[int]) -> int:
        """Discard the buffered parts of messages that have ended, and return the total size of those parts in bytes."""
        return sum(
            self._bytes.pop(sequence) for sequence in sequences if self.by_message.pop(sequence, None) is not None
        )
