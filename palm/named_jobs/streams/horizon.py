"""Decides which event times are so far in the future that they would make all the other events of a stream late."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_low
from typing import NamedTuple

from palm.core.windows import US_PER_S, YEAR_S
from palm.named_jobs.streams.watermarks import NO_WATERMARK

MAX_FACTOR = 10
"""How far an event may be ahead in a stream that does not follow the clock. A wrong unit gives a factor of 1,000."""


class FutureLimit(NamedTuple):
    """How far in the future the events of one batch may be."""

    latest_us: float
    """An event with a later time is rejected, unless it is within `ahead` of the watermark."""
    may_advance_watermark: bool
    """False if the stream's first event comes alone and is far ahead of the clock. One event does not show whether its
    time is wrong or usual for this stream, so it is accepted, but must not make other events late.
    """


class Horizon:
    """The latest time that a windowed or timed stage accepts, whatever its watermark. `ahead_us` is its `ahead`.

    The limit normally follows the clock. With the default `ahead`, a stream may instead be beyond it as a whole, for
    example because it counts milliseconds. Its events are then compared with each other.
    """

    def __init__(self, ahead_us: float) -> None:
        self._ahead_us = ahead_us
        self._first_times_us: list[int] = []
        """The time of the stream's first event, if it came alone and was beyond the clock's limit."""

    def future_limit(self, times_us: Iterable[int], watermark_us: int, clock_s: float) -> FutureLimit:
        """Return the limit for the next batch, whose events have the times `times_us`. Call it once for each batch."""
        by_clock = FutureLimit(clock_s * US_PER_S + self._ahead_us, may_advance_watermark=True)
        if self._ahead_us != YEAR_S * US_PER_S:  # the user has chosen `ahead`
            return by_clock
        known_us = [watermark_us] if watermark_us != NO_WATERMARK else [*self._first_times_us, *times_us]
        if not known_us or (typical_us := median_low(known_us)) <= by_clock.latest_us:
            return by_clock
        is_alone = watermark_us == NO_WATERMARK and len(known_us) == 1
        self._first_times_us = known_us if is_alone else []
        return FutureLimit(MAX_FACTOR * typical_us, may_advance_watermark=not is_alone)
