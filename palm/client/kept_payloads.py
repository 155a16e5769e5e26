"""Keeps a job's payloads for `outcomes()`, until it is clear whether the caller wants outcomes or only results."""

from __future__ import annotations

from typing import Any, Iterable, Sequence


class KeptPayloads:
    """The payloads of a job's messages, by sequence number.

    A list, tuple or range is looked up, and costs nothing. Payloads of other iterables are stored in `by_sequence` by
    the thread that reads them.
    """

    def __init__(self, source: Any) -> None:
        self._source: Sequence[Any] | None = source if type(source) in (list, tuple, range) else None
        self.by_sequence: dict[int, Any] | None = {} if self._source is None else None
        self._failed: dict[int, Any] = {}
        self._floor = 0

    def pop(self, sequence: int) -> Any:
        if self._source is not None:
            return self._source[sequence]
        return self._failed.pop(sequence) if sequence in self._failed else (self.by_sequence or {}).pop(sequence, None)

    def discard_all(self) -> None:
        kept, self.by_sequence = self.by_sequence, None
        if kept is not None:
            kept.clear()

    def set_aside(self, failed: Iterable[int]) -> None:
        """Protect the payloads of a reduction's failed messages from `discard_below`."""
        kept = self.by_sequence
        if kept is not None:
            self._failed.update((sequence, kept.pop(sequence, None)) for sequence in failed)

    def discard_below(self, floor: int) -> None:
        """Discard the payloads of messages that a reduction has absorbed, which get no outcome."""
        kept = self.by_sequence
        if kept is not None:
            for sequence in range(self._floor, floor):
                kept.pop(sequence, None)
            self._floor = floor
