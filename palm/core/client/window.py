"""The window of a job: how many messages and bytes of it may be under way at one time.

A message counts from the moment its payload is asked of the source until the caller has taken its result.

The default window follows the pace of the job: it doubles while a whole window passes quickly, and returns to its first
size when that takes longer. So quick messages share frames and wake-ups, and slow ones do not queue up at an instance
where a new one cannot get them.
"""

from __future__ import annotations


class Unset(int):
    """A window that is the default, and was not chosen by the caller."""


WINDOW = Unset(1024)
"""The size of a window at first, and again when messages are slow."""

MIN_WINDOW = 16

MAX_WINDOW = 8_192
"""The default window grows up to this: half of what an instance takes at one time, so that two such jobs fit."""

SLOW_START_INTERVAL_NS = 50_000_000

FAST_WINDOW_NS = 25_000_000
"""A window that passes in less time (ns) doubles. One that takes four times as long returns to its first size."""


class Window:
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
        """0 < size <= _most: the present window."""
        self._most = max(limit, MAX_WINDOW) if isinstance(limit, Unset) else limit
        """Equal to `limit` where the caller chose that."""
        self._typical_bytes: int | None = None
        """The recent mean size of payloads; None before the first."""
        self.result_bytes: int | None = None
        """The recent mean size of results; None before the first."""
        self._begun_at: int | None = None
        """When the first payloads came."""
        self._through = 0
        """The messages that had passed when `size` was last judged."""
        self._since = 0
        """When `size` was last judged."""

    def room(self, messages: int, used_bytes: int, demanded: int = 0) -> int:
        """How many more messages fit beside `messages` that hold `used_bytes`; `demanded` of them have not come yet.

        The limit in bytes is soft: it is judged by the recent sizes of payloads and results, and an empty window always
        has room for one message, so that a payload larger than the window still passes. Before the first payload, there
        is room for few.
        """
        room = self.size - messages
        if self._typical_bytes is None:
            room = min(room, MIN_WINDOW - messages)
        else:
            typical = self._typical_bytes + (self.result_bytes or 0)
            room = min(room, (self.limit_bytes - used_bytes) // typical - demanded)
        return max(room, 1 if messages == 0 else 0)

    def slow_start_limit(self, now: int) -> int:
        """How many messages may be under way before the first result has shown how large results are: few, and twice as
        many after each `SLOW_START_INTERVAL_NS`, so that slow functions have work."""
        if self.result_bytes is not None or self._begun_at is None:
            return self.size
        return min(self.size, MIN_WINDOW << min(32, (now - self._begun_at) // SLOW_START_INTERVAL_NS))

    def grows_at(self, now: int) -> int | None:
        """When `slow_start_limit` is next larger; None where it does not limit the window."""
        if self._begun_at is None or self.slow_start_limit(now) >= self.size:
            return None
        return now + SLOW_START_INTERVAL_NS - (now - self._begun_at) % SLOW_START_INTERVAL_NS

    def record_payloads(self, count: int, payload_bytes: int, now: int = 0) -> None:
        """Payloads came from the source. Their mean size follows larger payloads quickly, and smaller ones slowly."""
        self._typical_bytes = _followed(self._typical_bytes, count, payload_bytes)
        if self._begun_at is None:
            self._begun_at = now

    def saw_results(self, count: int, total_bytes: int) -> None:
        self.result_bytes = _followed(self.result_bytes, count, total_bytes)

    def passed(self, through: int, now: int) -> None:
        """`through` messages of the job have passed so far: the caller has taken their results."""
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
