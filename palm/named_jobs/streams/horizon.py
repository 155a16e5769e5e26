"""Decides which event times are so far in the future that they would make all the other events of a stream late."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_low

from palm.core.windows import US_PER_S, YEAR_S
from palm.named_jobs.streams.watermarks import NO_WATERMARK

MAX_FACTOR = 10
"""How far an event may be ahead in a stream that does not follow the clock. A wrong unit gives a factor of 1,000."""


class Horizon:
    """The latest time that a windowed stage accepts, whatever its watermark. `ahead_us` is the window's `ahead`.

    The limit normally follows the clock. With the default `ahead`, a stream may instead be beyond it as a whole, for
    example because it counts milliseconds. Its events are then compared with each other.
    """

    def __init__(self, ahead_us: float) -> None:
        self._ahead_us = ahead_us
        self._first_times_us: list[int] = []
        """The time of the stream's first event, if it came alone and was beyond the clock's limit."""

    def judge(self, times_us: Iterable[int], watermark_us: int, clock_s: float) -> tuple[float, bool]:
        """Return the limit for a batch of events, and whether they may advance the watermark.

        One event does not show whether it or the clock is the exception, so it is accepted but makes no other late.
        """
        limit_us = clock_s * US_PER_S + self._ahead_us
        if self._ahead_us != YEAR_S * US_PER_S:
            return limit_us, True
        known_us = [watermark_us] if watermark_us != NO_WATERMARK else [*self._first_times_us, *times_us]
        if not known_us or (typical_us := median_low(known_us)) <= limit_us:
            return limit_us, True
        is_alone = watermark_us == NO_WATERMARK and len(known_us) == 1
        self._first_times_us = known_us if is_alone else []
        return MAX_FACTOR * typical_us, not is_alone
