"""Collects the parts of a job's split messages in the client."""

from __future__ import annotations

from typing import Sequence

from palm.core.delivery.parts import Gathering, Part
from palm.core.message import Payload, Status

PartEnd = tuple[Payload, int]
"""The payload and status of one finished part of a split message."""


class PartBuffer:
    """Holds the finished parts of each split message until the message ends."""

    def __init__(self) -> None:
        self.by_message: dict[int, Gathering[PartEnd]] = {}
        self._bytes: dict[int, int] = {}

    def add(self, part: Part, end: PartEnd) -> bool:
        """Store the outcome of one part of a split message. Returns False if the part is a duplicate."""
        sequence = int(part)
        gathering = self.by_message.get(sequence)
        if gathering is None:
            gathering = self.by_message[sequence] = Gathering()
            self._bytes[sequence] = 0
        if not gathering.add(part.path, end):
            return False
        self._bytes[sequence] += len(end[0])
        return True

    def outcome(self, sequence: int) -> PartEnd | None:
        """Return the outcome of a split message, or None if some of its parts are still missing. The outcome is that of
        the first part that failed or expired, or else a tuple of all results in order.
        """
        gathering = self.by_message[sequence]
        if not gathering.is_complete:
            return None
        ends = list(gathering.values())
        for payload, status in ends:
            if status not in (Status.OK, Status.EMPTY):
                return payload, status
        results = [payload for payload, status in ends if status == Status.OK and isinstance(payload, bytes)]
        return tuple(results), Status.MANY

    def forget(self, sequences: Sequence[int]) -> int:
        """Discard the buffered parts of messages that have ended, and return the total size of those parts in bytes."""
        return sum(self._bytes.pop(one) for one in sequences if self.by_message.pop(one, None) is not None)
