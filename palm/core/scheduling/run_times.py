"""Estimates how long a message will run, so that an overloaded instance need not start one that will finish late."""

from __future__ import annotations

from collections import deque
from statistics import median_low

MIN_SAMPLES = 3
MAX_MARGIN_NS = 50_000_000
"""The limit on the safety margin that is added to the usual run time. The margin is otherwise half that time."""

FORGET_AFTER_NS = 1_000_000_000
"""Run times are forgotten once no message has finished for this long, beyond the time for which the next one ran."""


class RunTimes:
    """The latest run times of one function, measured while other messages were waiting.

    Messages that ran concurrently count as one sample, because a single cause, such as loading a model, delays them
    all.
    """

    def __init__(self) -> None:
        self._samples: deque[int] = deque(maxlen=5)
        self._sampled_at = self._finished_at = self._latest_ns = 0

    def record(self, started_at: int, now: int) -> None:
        if started_at - self._finished_at > FORGET_AFTER_NS:
            self._samples.clear()
        self._finished_at, self._latest_ns = now, now - started_at
        if started_at >= self._sampled_at:
            self._sampled_at = now
            self._samples.append(self._latest_ns)

    def needed_ns(self, now: int) -> int:
        """Return the time that a message needs before its deadline, or 0 if there are too few recent samples."""
        if len(self._samples) < MIN_SAMPLES or now - self._finished_at > FORGET_AFTER_NS:
            return 0
        usual_ns = min(median_low(self._samples), self._latest_ns)
        return usual_ns + min(usual_ns // 2, MAX_MARGIN_NS)
