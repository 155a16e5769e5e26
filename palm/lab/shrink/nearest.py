"""Finds the passing run that is most similar to a failing one, and the first event at which they differ.

Two runs with the same seed are identical until a difference between their scenarios has an effect. The first event at
which the passing and failing runs differ is therefore a good place to start debugging.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Iterable, Sequence

from palm.errors import ScenarioError
from palm.lab.shrink.candidates import Target, targets
from palm.scenario.run.simulation import Result, RunFailed, attempt
from palm.scenario.scenario import parse
from palm.scenario.units import moment
from palm.sim.history import Entry


@dataclass(frozen=True, slots=True, kw_only=True)
class Nearest:
    """A passing run that closely resembles a failing run. The first `same` events of the two runs are identical, and
    `failing` and `passing` describe the next event in each run.
    """

    what: str
    """A description of how the passing scenario differs from the failing one."""
    same: int
    failing: str
    passing: str


def nearest(text: str, neighbours: Iterable[tuple[str, str]], file: str, seed: int, target: Target) -> Nearest | None:
    """Run the similar scenarios in `neighbours`, and return the passing run that shares the most initial events with
    the failing run. Return None if all of them fail the check `target`.
    """
    failing = _run(text, file, seed)
    found: list[Nearest] = []
    for what, neighbour in neighbours:
        passing = _run(neighbour, file, seed)
        if failing is not None and isinstance(passing, Result) and target not in targets(passing):
            found.append(_compare(what, failing.history.entries, passing.history.entries))
    return max(found, key=lambda one: one.same, default=None)


def _run(text: str, file: str, seed: int) -> Result | RunFailed | None:
    try:
        return attempt(parse(text, file), seed)
    except ScenarioError:
        return None


def _compare(what: str, failing: Sequence[Entry], passing: Sequence[Entry]) -> Nearest:
    ends = min(len(failing), len(passing))
    same = next((number for number in range(ends) if failing[number] != passing[number]), ends)
    return Nearest(what=what, same=same, failing=_next(failing, same), passing=_next(passing, same))


def _next(entries: Sequence[Entry], number: int) -> str:
    return in_words(entries[number]) if number < len(entries) else "nothing more"


def in_words(entry: Entry) -> str:
    """Describe an event from a run's history, as in `at 1.204 s: message 17 of main is handling at count[1], attempt
    2`.
    """
    of = f" of {entry.job}" if entry.job else ""  # a server's own calls belong to no job
    subject = f"message {entry.sequence}{of} " if entry.sequence >= 0 else f"{entry.job} " if entry.job else ""
    place = entry.instance or entry.server
    where = f" at {place}" if place and subject else f" {place}" if place else ""
    again = f", attempt {entry.attempt}" if entry.attempt > 1 else ""
    detail = f" ({entry.detail})" if entry.detail else ""
    return f"at {moment(entry.at)}: {subject}{entry.kind.value}{where}{again}{detail}"
