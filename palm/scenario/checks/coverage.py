"""Measures fault coverage across many random seeds, by recording each server event together with the faults that were
active when the event occurred.

A combination of an event and a fault is untested if the event never occurred during that fault. The number of untested
combinations is estimated from how many combinations occurred in only one or two runs. Ecologists use the same method to
estimate the number of unseen species (Chao 1987; Good 1953).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from math import inf
from operator import attrgetter, countOf
from typing import Iterable, Mapping

from palm.sim.history import History

Combination = tuple[str, str, str]
"""A combination of an event and a fault, as the tuple (server or job, kind of event, kind of fault). The kind of fault
is "-" if no fault was active during the event.
"""

NO_FAULT = "-"


def combinations_of(history: History, actions: Mapping[str, str]) -> frozenset[Combination]:
    """Return the (server or job, event, fault) combinations that occurred in one run of a scenario.

    The argument `actions` maps the id of each step in the scenario's script to its kind of fault.
    """
    changes = sorted(
        [(interval.start, 0, actions[step]) for step, spans in history.active.items() for interval in spans]
        + [(interval.end, 1, actions[step]) for step, spans in history.active.items() for interval in spans]
    )
    combinations: set[Combination] = set()
    active: Counter[str] = Counter()
    entries, start = history.entries, 0
    for time_ns, is_end, action in [*changes, (inf, 1, NO_FAULT)]:
        # A fault is still active at its end time.
        stop = (bisect_right if is_end else bisect_left)(entries, time_ns, start, key=attrgetter("at"))
        names = [name for name, count in active.items() if count > 0] or [NO_FAULT]
        for server, job, kind in set(map(attrgetter("server", "job", "kind"), entries[start:stop])):
            combinations.update((server or job, kind.value, name) for name in names)
        active[action] += -1 if is_end else 1
        start = stop
    return frozenset(combinations)


class Coverage:
    """Counts, for each scenario, the number of runs in which each combination of event and fault occurred."""

    def __init__(self) -> None:
        self._seen: dict[str, Counter[Combination]] = {}
        self._runs: Counter[str] = Counter()

    def add(self, scenario: str, combinations: Iterable[Combination]) -> None:
        self._runs[scenario] += 1
        self._seen.setdefault(scenario, Counter()).update(combinations)

    @property
    def seen(self) -> int:
        return sum(len(counts) for counts in self._seen.values())

    @property
    def unseen(self) -> float:
        """The estimated number of (event, fault) combinations that no run has produced yet, using Chao's lower-bound
        estimator.
        """
        return sum(_chao_estimate(counts, self._runs[name]) for name, counts in self._seen.items())

    @property
    def probability_of_new(self) -> float:
        """The probability that an (event, fault) combination that occurs in the next run will be one that no earlier
        run has produced. The probability is estimated with the Good-Turing estimator.
        """
        observations = sum(sum(counts.values()) for counts in self._seen.values())
        once = sum(countOf(counts.values(), 1) for counts in self._seen.values())
        return once / observations if observations else 1.0

    def __str__(self) -> str:
        if max(self._runs.values(), default=0) < 2:
            return (
                f"{self.seen} pairs (server, event, fault); run more seeds to estimate how many remain (--seeds 1..20)"
            )
        estimated_total = self.seen + self.unseen
        return (
            f"{self.seen} pairs (server, event, fault) of an estimated {estimated_total:.0f}; "
            f"{100 * self.probability_of_new:.1f} % of the next run's would be new"
        )


def _chao_estimate(counts: Counter[Combination], runs: int) -> float:
    once, twice = countOf(counts.values(), 1), countOf(counts.values(), 2)
    return (runs - 1) / runs * once * (once - 1) / (2 * (twice + 1))
