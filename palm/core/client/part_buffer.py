"""Collects the parts of a job's split messages in the client."""

from __future__ import annotations

from typing import Sequence

from palm.core.delivery.parts import Part, PartTree
from palm.core.message import Payload, Status

PartEnd = tuple[Payload, int]
"""The payload and status of one finished part of a split message."""


class PartBuffer:
    """Holds the finished parts of each split message until the message ends."""

    def __init__(self) -> None:
        self.by_message: dict[int, PartTree[PartEnd]] = {}
        self._bytes: dict[int, int] = {}

    def add(self, part: Part, outcome: PartEnd) -> bool:
        """Store the outcome of one part of a split message. Returns False if the part is a duplicate."""
        sequence = int(part)
        tree = self.by_message.get(sequence)
        if tree is None:
            tree = self.by_message[sequence] = PartTree()
            self._bytes[sequence] = 0
        if not tree.add(part.path, outcome):
            return False
        self._bytes[sequence] += len(outcome[0])
        return True

    def outcome(self, sequence: int) -> PartEnd | None:
        """Return the outcome of a split message, or None if some of its parts are still missing. If any part failed or
        expired, the message's outcome is the outcome of the first such part. Otherwise the outcome is a tuple of the
        results of all parts, in order.
        """
        tree = self.by_message[sequence]
        if not tree.is_complete:
            return None
        outcomes = list(tree.values())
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
