"""Measures fault coverage across many random seeds, by recording which server events occurred while which faults were
active.

A combination of an event and a fault is untested if the event never occurred during that fault. The number of untested
combinations is estimated from how many combinations occurred in only one or two runs, the way ecologists estimate the
number of unseen species (Chao 1987; Good 1953).
"""

from __future__ import annotations

from collections import Counter
from typing import Iterable, Mapping

from palm.sim.history import History

Pair = tuple[str, str, str]
"""A combination of an event and a fault, as the tuple (server or job, kind of event, kind of fault). The kind of fault
is "-" if no fault was active during the event.
"""

CALM = "-"


def pairs_of(history: History, actions: Mapping[str, str]) -> frozenset[Pair]:
    """Return the (server or job, event, fault) combinations that occurred in one run of a scenario.

    The argument `actions` maps the id of each step in the scenario's script to its kind of fault.
    """
    changes = sorted(
        [(interval.start, 0, actions[step]) for step, spans in history.active.items() for interval in spans]
        + [(interval.end, 1, actions[step]) for step, spans in history.active.items() for interval in spans]
    )
    found: set[Pair] = set()
    active: Counter[str] = Counter()
    upcoming = 0
    for entry in history.entries:
        while upcoming < len(changes) and _is_past(changes[upcoming], entry.at):
            _, ends, action = changes[upcoming]
            active[action] += -1 if ends else 1
            upcoming += 1
        place = entry.server or entry.job
        names = [action for action, count in active.items() if count > 0] or [CALM]
        found.update((place, entry.kind.value, name) for name in names)
    return frozenset(found)


def _is_past(change: tuple[int, int, str], at: int) -> bool:
    """Return whether a fault's start or end has taken effect at time `at`. A fault is still active at its end time."""
    moment, ends, _ = change
    return moment < at if ends else moment <= at


class Coverage:
    """Counts, for each scenario, the number of runs in which each combination of event and fault occurred."""

    def __init__(self) -> None:
        self._seen: dict[str, Counter[Pair]] = {}
        self._runs: Counter[str] = Counter()

    def add(self, scenario: str, pairs: Iterable[Pair]) -> None:
        self._runs[scenario] += 1
        self._seen.setdefault(scenario, Counter()).update(pairs)

    @property
    def seen(self) -> int:
        return sum(len(counts) for counts in self._seen.values())

    @property
    def unseen(self) -> float:
        """Chao's lower-bound estimate of the number of event and fault combinations not yet seen."""
        return sum(_chao(counts, self._runs[name]) for name, counts in self._seen.items())

    @property
    def chance_of_new(self) -> float:
        """The Good-Turing estimate of the probability that an event and fault combination in the next run is new."""
        sightings = sum(sum(counts.values()) for counts in self._seen.values())
        once = sum(_shown_by(counts, 1) for counts in self._seen.values())
        return once / sightings if sightings else 1.0

    def __str__(self) -> str:
        if max(self._runs.values(), default=0) < 2:
            return (
                f"{self.seen} pairs (server, event, fault); run more seeds to estimate how many remain (--seeds 1..20)"
            )
        whole = self.seen + self.unseen
        return (
            f"{self.seen} pairs (server, event, fault) of about {whole:.0f}; "
            f"{100 * self.chance_of_new:.1f} % of the next run's would be new"
        )


def _chao(counts: Counter[Pair], runs: int) -> float:
    once, twice = _shown_by(counts, 1), _shown_by(counts, 2)
    return (runs - 1) / runs * once * (once - 1) / (2 * (twice + 1))


def _shown_by(counts: Counter[Pair], runs: int) -> int:
    return sum(1 for times in counts.values() if times == runs)
