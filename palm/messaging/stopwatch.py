"""Measures how long a caller has waited, leaving out the time for which its process was paused."""

from __future__ import annotations

from typing import Callable

POLL_INTERVAL_S = 1.0
"""How often a waiting caller wakes up to check whether the job has stalled or the client was closed."""

MAX_STEP_S = 5 * POLL_INTERVAL_S
"""If two readings of the clock are further apart than this, the process is assumed to have been suspended."""


class Stopwatch:
    """Counts the seconds since `started_ns`, or by default since the stopwatch was created. Time during which the
    process was suspended is not counted. The stopwatch must be read at least every `POLL_INTERVAL_S`.

    A client cannot receive an answer while its process is suspended, so that time must not count towards the client's
    timeout.
    """

    __slots__ = ("_now", "_read_at_ns", "_elapsed_ns")

    def __init__(self, now: Callable[[], int], started_ns: int | None = None) -> None:
        self._now = now
        self._read_at_ns = now() if started_ns is None else started_ns
        self._elapsed_ns = 0

    def seconds(self) -> float:
        now = self._now()
        step, self._read_at_ns = now - self._read_at_ns, now
        if step <= MAX_STEP_S * 1e9:
            self._elapsed_ns += step
        return self._elapsed_ns / 1e9
