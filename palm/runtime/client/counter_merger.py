"""Adds up the counters of processes that come and go, into totals that never decrease and count nothing twice."""

from __future__ import annotations

from itertools import zip_longest
from typing import Generic, Hashable, Mapping, NamedTuple, Sequence, TypeVar

Key = TypeVar("Key", bound=Hashable)

MAX_ABSENT_SOURCES = 5_000
"""The maximum number of vanished processes whose counters are remembered. A frozen or disconnected process may come
back, and without the remembered counters its messages would be counted twice.
"""

STARTUP_SLACK_S = 2.0
"""How long a new process may take to appear in the registry. A process that started less than this long before the
first poll may be missing from that poll.
"""


class Reading(NamedTuple, Generic[Key]):
    """The counters that were read from one process.

    `age_s` is the number of seconds for which the process has been counting. `counters` is None if the process did not
    answer.
    """

    source: str
    age_s: float
    counters: Mapping[Key, Sequence[int]] | None


class CounterMerger(Generic[Key]):
    """Sums the counters of many processes, starting from when they were first polled.

    Counts from before the first poll are left out. If earlier counts were included, a newly started HTTP gateway would
    export weeks of past work as one spike in its metrics.
    """

    def __init__(self) -> None:
        self.totals: dict[Key, tuple[int, ...]] = {}
        self._highest: dict[str, tuple[float, dict[Key, tuple[int, ...]] | None]] = {}
        """For each process, the time at which it was last seen and the highest value of each of its counters. The least
        recently seen process comes first. The counters are None for a process that was found in the first poll and has
        not answered yet.
        """
        self._complete_since_s: float | None = None
        """The start of the period for which `_highest` is complete: every process that was polled after this time is in
        `_highest`. If a process started after this time and is not in `_highest`, none of its counts have been added to
        the totals yet.
        """

    def add(self, readings: Sequence[Reading[Key]], now_s: float) -> None:
        for reading in readings:
            self._add_reading(reading, now_s)
        if self._complete_since_s is None:
            self._complete_since_s = now_s - STARTUP_SLACK_S
        while len(self._highest) > len(readings) + MAX_ABSENT_SOURCES:
            seen_s, _ = self._highest.pop(next(iter(self._highest)))
            self._complete_since_s = max(self._complete_since_s, seen_s)

    def _add_reading(self, reading: Reading[Key], now_s: float) -> None:
        is_new = self._complete_since_s is not None and now_s - reading.age_s >= self._complete_since_s
        _, highest = self._highest.pop(reading.source, (now_s, {} if is_new else None))
        if reading.counters is not None:
            if highest is None:
                highest = {key: tuple(values) for key, values in reading.counters.items()}
            for key, values in reading.counters.items():
                before = highest.get(key, ())
                highest[key] = after = tuple(map(max, zip_longest(before, values, fillvalue=0)))
                columns = zip_longest(self.totals.get(key, ()), after, before, fillvalue=0)
                self.totals[key] = tuple(total + new - old for total, new, old in columns)
        self._highest[reading.source] = now_s, highest
