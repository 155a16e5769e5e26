"""Adds up the counters of processes that come and go, into totals that never decrease and count nothing twice."""

from __future__ import annotations

from itertools import zip_longest
from typing import Generic, Hashable, Iterable, Mapping, NamedTuple, Sequence, TypeVar

Key = TypeVar("Key", bound=Hashable)

MAX_ABSENT_SOURCES = 5_000
"""How many processes are remembered while they are absent. A process that was frozen or disconnected may come back."""

STARTUP_SLACK_S = 2.0
"""A process may take this long to become visible, so it can be missing from the first poll even though it had already
started.
"""


class Reading(NamedTuple, Generic[Key]):
    """The counters of one process, which has been counting for `age_s`. `counters` is None if it did not answer."""

    source: str
    age_s: float
    counters: Mapping[Key, Sequence[int]] | None


class CounterMerger(Generic[Key]):
    """Sums the counters of many processes, starting from when they were first polled.

    Counts from before the first poll are left out. Otherwise a new gateway would report weeks of work as a spike.
    """

    def __init__(self) -> None:
        self.totals: dict[Key, tuple[int, ...]] = {}
        self._highest: dict[str, tuple[float, dict[Key, tuple[int, ...]] | None]] = {}
        """When each process was last seen, and the highest value of each of its counters, least recently seen first.

        The counters are None for a process that was found in the first poll and has not answered yet.
        """
        self._complete_since_s: float | None = None
        """The time since which the history is complete: a process that started later and is not in `_highest` has never
        been counted.
        """

    def add(self, readings: Iterable[Reading[Key]], now_s: float) -> None:
        present = 0
        for present, reading in enumerate(readings, 1):  # noqa: B007 - the count is used below
            self._add_reading(reading, now_s)
        if self._complete_since_s is None:
            self._complete_since_s = now_s - STARTUP_SLACK_S
        while len(self._highest) > present + MAX_ABSENT_SOURCES:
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
