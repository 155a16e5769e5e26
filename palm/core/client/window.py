"""A job's window: the limit on its messages and bytes in flight."""

from __future__ import annotations


class Unset(int):
    """An `int` subclass that marks the default window size, to distinguish it from a size that the caller passed."""


WINDOW = Unset(1024)
"""The initial size of the default window, and its size while messages are slow."""

MIN_WINDOW = 16

MAX_WINDOW = 8_192
"""The largest size of the default window. It is half of an instance's limit on messages, so that two jobs fit."""

SLOW_START_INTERVAL_NS = 50_000_000

FAST_WINDOW_NS = 25_000_000
"""The window doubles if a full window finishes within this time, and resets if that takes four times as long."""


class Window:
    """A job's limit on messages and bytes in flight, which bounds its memory by applying backpressure to its input.

    A message counts from the time its payload is requested until the caller consumes its result. The default window
    adapts to the job. It doubles while full windows finish quickly, so that fast messages share frames and wake-ups,
    and returns to its initial size when they slow down.
    """

    __slots__ = (
        "limit",
        "limit_bytes",
        "size",
        "_most",
        "_typical_bytes",
        "_through",
        "_since",
        "_begun_at",
        "result_bytes",
    )

    def __init__(self, limit: int, limit_bytes: int) -> None:
        self.limit = int(limit)
        self.limit_bytes = limit_bytes
        self.size = self.limit
        """The current limit on messages."""
        self._most = max(limit, MAX_WINDOW) if isinstance(limit, Unset) else limit
        """The upper bound for `size`. It equals `limit` if the caller chose the limit."""
        self._typical_bytes: int | None = None
        """The recent mean size of payloads; None before the first."""
        self.result_bytes: int | None = None
        """The recent mean size of results; None before the first."""
        self._begun_at: int | None = None
        """The time at which the job's first payloads arrived."""
        self._through = 0
        """The number of messages that had finished when `size` was last reviewed."""
        self._since = 0
        """When `size` was last reviewed."""

    def room(self, messages: int, used_bytes: int, demanded: int = 0) -> int:
        """Return how many more messages fit, given `messages` in flight that use `used_bytes`.

        `demanded` of those messages have been requested from the source and have not arrived. The byte limit is soft,
        because it relies on recent payload and result sizes. An empty window always has room for one message, so that a
        payload larger than the window can pass. Until the first payload arrives, the limit is `MIN_WINDOW`.
        """
        room = self.size - messages
        if self._typical_bytes is None:
            room = min(room, MIN_WINDOW - messages)
        else:
            typical = self._typical_bytes + (self.result_bytes or 0)
            room = min(room, (self.limit_bytes - used_bytes) // typical - demanded)
        return max(room, 1 if messages == 0 else 0)

    def slow_start_limit(self, now: int) -> int:
        """Return the limit on messages in flight while the size of results is still unknown.

        It starts at `MIN_WINDOW` and doubles every `SLOW_START_INTERVAL_NS`, so that slow functions get enough work.
        """
        if self.result_bytes is not None or self._begun_at is None:
            return self.size
        return min(self.size, MIN_WINDOW << min(32, (now - self._begun_at) // SLOW_START_INTERVAL_NS))

    def grows_at(self, now: int) -> int | None:
        """Return when `slow_start_limit` next grows, or None if it no longer limits the window."""
        if self._begun_at is None or self.slow_start_limit(now) >= self.size:
            return None
        return now + SLOW_START_INTERVAL_NS - (now - self._begun_at) % SLOW_START_INTERVAL_NS

    def record_payloads(self, count: int, payload_bytes: int, now: int = 0) -> None:
        """Update the mean payload size. It rises quickly and falls slowly."""
        self._typical_bytes = _followed(self._typical_bytes, count, payload_bytes)
        if self._begun_at is None:
            self._begun_at = now

    def record_results(self, count: int, total_bytes: int) -> None:
        self.result_bytes = _followed(self.result_bytes, count, total_bytes)

    def passed(self, through: int, now: int) -> None:
        """Resize the window, given that the caller has consumed the results of `through` messages in total."""
        took = now - self._since
        if took >= 4 * FAST_WINDOW_NS:
            self.size = min(self.size, self.limit)
        elif through - self._through < self.size:
            return
        elif took < FAST_WINDOW_NS:
            self.size = min(self._most, 2 * self.size)
        self._through, self._since = through, now


def _followed(typical: int | None, count: int, total_bytes: int) -> int:
    mean = max(1, total_bytes // count) if count else 1
    return max(mean, (3 * (typical or 0) + mean) // 4)
