"""Keeps a job's payloads so that `outcomes()` can return each one with its results.

If the caller iterates over the plain results instead of calling `outcomes()`, the payloads are discarded at once.
"""

from __future__ import annotations

from typing import Any, Iterable, Sequence


class RetainedPayloads:
    """The payloads of a job's messages, by sequence number.

    If the source is a list, tuple or range, payloads are looked up in it by index and nothing is stored. For any other
    iterable, the thread that reads the payloads stores them in `by_sequence`.
    """

    def __init__(self, source: Any) -> None:
        self._source: Sequence[Any] | None = source if type(source) in (list, tuple, range) else None
        self.by_sequence: dict[int, Any] | None = {} if self._source is None else None
        self._failed: dict[int, Any] = {}
        self._discarded_below = 0

    def pop(self, sequence: int) -> Any:
        if self._source is not None:
            return self._source[sequence]
        return self._failed.pop(sequence) if sequence in self._failed else (self.by_sequence or {}).pop(sequence, None)

    def discard_all(self) -> None:
        payloads, self.by_sequence = self.by_sequence, None
        if payloads is not None:
            payloads.clear()

    def set_aside(self, failed: Iterable[int]) -> None:
        """Keep the payloads of messages that failed in a reduction, so that `discard_below` does not remove them."""
        payloads = self.by_sequence
        if payloads is not None:
            self._failed.update((sequence, payloads.pop(sequence, None)) for sequence in failed)

    def discard_below(self, limit: int) -> None:
        """Discard the payloads with sequence numbers below `limit`. A payload is normally released when its message's
        outcome is read. Messages that were merged into a reduction have no outcome of their own, so this method
        releases their payloads.
        """
        payloads = self.by_sequence
        if payloads is not None:
            for sequence in range(self._discarded_below, limit):
                payloads.pop(sequence, None)
            self._discarded_below = limit
