"""Collects the parts of a job's split messages in the client."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Any, Sequence

from palm.core.delivery.parts import PartRange, PartTree
from palm.core.message import Batch, Payload, Status


@dataclass(frozen=True, slots=True)
class NoResult:
    """The outcome of a part that failed, expired, was rejected or produced no result."""

    payload: Payload
    status: int

    def __len__(self) -> int:
        return len(self.payload)


PartEnd = Payload | NoResult
"""The outcome of one part of a split message. A result is stored as it is, which saves an object for each part."""


def part_ends(batch: Batch) -> Sequence[PartEnd]:
    """Return the outcome of each part in the batch."""
    if batch.statuses is None:
        return batch.payloads
    return [NoResult(payload, status) if status else payload for payload, status in batch.outcomes()]


class PartBuffer:
    """Holds the finished parts of each split message until the message ends."""

    def __init__(self) -> None:
        self.by_message: dict[int, PartTree[PartEnd]] = defaultdict(PartTree)
        self._bytes: dict[int, int] = defaultdict(int)

    def add(self, siblings: PartRange, outcomes: Sequence[PartEnd]) -> tuple[int, int]:
        """Store the outcomes of some parts of one split. Return the number of parts that are not duplicates, and their
        size in bytes.
        """
        added = self.by_message[siblings.sequence].add(siblings, outcomes)
        size = sum(map(len, added))
        self._bytes[siblings.sequence] += size
        return len(added), size

    def outcome(self, sequence: int) -> tuple[Payload, int] | None:
        """Return the outcome of a split message, or None if some of its parts are still missing. If any part failed or
        expired, the message's outcome is the outcome of the first such part. Otherwise the outcome is a tuple of the
        results of all parts, in order.
        """
        outcomes: list[Any] = self.by_message[sequence].values
        if not outcomes:
            return None
        if NoResult not in set(map(type, outcomes)):
            return tuple(outcomes), Status.MANY
        for outcome in outcomes:
            if type(outcome) is NoResult and outcome.status != Status.EMPTY:
                return outcome.payload, outcome.status
        return tuple(outcome for outcome in outcomes if type(outcome) is not NoResult), Status.MANY

    def results_before_error(self, sequence: int) -> tuple[bytes, ...]:
        """If all parts of a message have arrived, return the results before the first part that failed or expired."""
        results: list[Any] = []
        for outcome in self.by_message[sequence].values if sequence in self.by_message else ():
            if type(outcome) is not NoResult:
                results.append(outcome)
            elif outcome.status != Status.EMPTY:
                break
        return tuple(results)

    def forget(self, sequences: Sequence[int]) -> int:
        """Discard the buffered parts of messages that have ended, and return the total size of those parts in bytes."""
        return sum(
            self._bytes.pop(sequence) for sequence in sequences if self.by_message.pop(sequence, None) is not None
        )
