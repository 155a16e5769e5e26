"""`RateUse`, which tells whether a worker's tasks are limited by their `rate`, or by something else such as its slots.

A wait for the rate proves nothing, because slow tasks that end together also wait for it briefly.
"""

from __future__ import annotations

from typing import NamedTuple

HALF_LIFE_S = 5.0

MAX_AHEAD_S = 1.0
"""How far ahead earlier starts can pay. Claims that were undone would otherwise add up without end."""

MAX_UNUSED_SHARE = 0.15
"""A rate counts as exhausted if less than this is left. Some is always lost to the time that a claim takes."""


class _Use(NamedTuple):
    """Each start pays for one interval of its rate. `paid` is the moving share of the time that was paid for, as of
    `paid_until`.
    """

    first_at: float
    paid_until: float
    paid: float

    def paid_at(self, now: float) -> float:
        return self.paid * _decay(max(0.0, now - self.paid_until))


class RateUse:
    """The recent use of each function's rate on one worker. Times are in seconds."""

    def __init__(self) -> None:
        self._uses: dict[str, _Use] = {}

    def add(self, function: str, intervals_s: float, now: float) -> None:
        """Record starts whose intervals add up to `intervals_s`."""
        use = self._uses.get(function) or _Use(now, now, 0.0)
        unpaid = (1 - use.paid_at(now)) * _decay(intervals_s)
        paid_from = min(max(use.paid_until, now), now + MAX_AHEAD_S)
        self._uses[function] = _Use(use.first_at, paid_from + intervals_s, 1 - unpaid)

    def exhausted(self, now: float) -> list[str]:
        """List the functions that start about as often as their rates allow. Thread-safe."""
        functions = []
        for function, use in self._uses.copy().items():
            possible = 1 - _decay(max(use.paid_until, now) - use.first_at)
            if use.paid_at(now) > (1 - MAX_UNUSED_SHARE) * possible:
                functions.append(function)
        return functions


def _decay(elapsed_s: float) -> float:
    return float(0.5 ** (elapsed_s / HALF_LIFE_S))
