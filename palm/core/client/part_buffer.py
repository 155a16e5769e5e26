"""Collects the parts of a job's split messages in the client."""

from __future__ import annotations

from typing import Sequence

from palm.core.delivery.parts import Gathering, Part
from palm.core.message import Payload, Status

PartEnd = tuple[Payload, int]
"""The payload and status of a finished part."""


class PartBuffer:
    """Holds the finished parts of each split message until the message ends."""

    def __init__(self) -> None:
        self.by_message: dict[int, Gathering[PartEnd]] = {}
        self._bytes: dict[int, int] = {}

    def add(self, part: Part, end: PartEnd) -> bool:
        """Store a part. Returns False for a duplicate."""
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
        """Return all results in path order, or the first part that failed or expired, or None if parts are missing."""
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
        """Drop the parts of messages that have ended, and return their total size."""
        return sum(self._bytes.pop(one) for one in sequences if self.by_message.pop(one, None) is not None)
