"""Limits the bytes of a shipped job that are in transit, because calls and heartbeats queue behind them."""

from __future__ import annotations

from math import inf

from palm.wire.shipping import MAX_PIECE_BYTES

PIECES = 4
"""How many calls share a window, so that the link stays busy while one of them is being answered."""

MIN_BYTES = 16 << 10
FIRST_BYTES = 64 << 10
MAX_BYTES = PIECES * MAX_PIECE_BYTES

SHORT_QUEUE_NS = 50_000_000
LONG_QUEUE_NS = 100_000_000


class TransferWindow:
    """The limit for one direction between a worker and a client.

    As in TCP Vegas, any time beyond the shortest round trip counts as spent in a queue. The window doubles in each
    round trip while that time is short, and halves while it is long.
    """

    def __init__(self) -> None:
        self.size_bytes = FIRST_BYTES
        self._max_bytes = MAX_BYTES
        self._shortest_ns = inf

    @property
    def piece_bytes(self) -> int:
        return self.size_bytes // PIECES

    def limit_to(self, max_bytes: int) -> None:
        self._max_bytes = min(max_bytes, MAX_BYTES)
        self._resize(self.size_bytes)

    def record(self, size_bytes: int, round_trip_ns: int, in_transit_bytes: int) -> None:
        """Adapt to the reply for `size_bytes`. `in_transit_bytes` is the total from when that call was sent."""
        self._shortest_ns = min(self._shortest_ns, round_trip_ns)
        queued_ns = round_trip_ns - self._shortest_ns
        was_tested = PIECES * in_transit_bytes >= self.size_bytes
        if queued_ns > LONG_QUEUE_NS:
            self._resize(self.size_bytes - size_bytes // 2)
        elif queued_ns < SHORT_QUEUE_NS and was_tested:
            self._resize(self.size_bytes + size_bytes)

    def _resize(self, size_bytes: int) -> None:
        self.size_bytes = max(MIN_BYTES, min(size_bytes, self._max_bytes))
