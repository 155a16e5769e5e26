"""Finds the passing run that is most similar to a failing one, and the first event at which the two runs differ.

Two runs with the same seed are identical until a difference between their scenarios has an effect. The first event at
which the passing and failing runs differ is therefore a good place to start debugging.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Iterable, Sequence

from palm.errors import ScenarioError
from palm.lab.shrink.candidates import Target, failed_targets
from palm.scenario.run.simulation import Result, RunFailed, try_run
from palm.scenario.scenario import parse
from palm.scenario.units import format_seconds
from palm.sim.history import Entry


@dataclass(frozen=True, slots=True, kw_only=True)
class Nearest:
    """A passing run that closely resembles a failing run. The first `common_events` events of the two runs are
    identical, and `failing` and `passing` describe the next event in each run.
    """

    change: str
    """A description of how the passing scenario differs from the failing one."""
    common_events: int
    failing: str
    passing: str


def nearest(text: str, neighbours: Iterable[tuple[str, str]], file: str, seed: int, target: Target) -> Nearest | None:
    """Run the scenarios in `neighbours`, which are similar to the failing scenario. Among the runs that pass, return
    the run whose event sequence has the longest common prefix with that of the failing run. Return None if all of those
    scenarios fail the check `target`.
    """
    failing = _run(text, file, seed)
    candidates: list[Nearest] = []
    for change, neighbour in neighbours:
        passing = _run(neighbour, file, seed)
        if failing is not None and isinstance(passing, Result) and target not in failed_targets(passing):
            candidates.append(_compare(change, failing.history.entries, passing.history.entries))
    return max(candidates, key=lambda candidate: candidate.common_events, default=None)


def _run(text: str, file: str, seed: int) -> Result | RunFailed | None:
    try:
        return try_run(parse(text, file), seed)
    except ScenarioError:
        return None


def _compare(change: str, failing: Sequence[Entry], passing: Sequence[Entry]) -> Nearest:
    length = min(len(failing), len(passing))
    common_events = next((number for number in range(length) if failing[number] != passing[number]), length)
    return Nearest(
        change=change,
        common_events=common_events,
        failing=_describe_at(failing, common_events),
        passing=_describe_at(passing, common_events),
    )


def _describe_at(entries: Sequence[Entry], number: int) -> str:
    return describe_entry(entries[number]) if number < len(entries) else "no further events"


def describe_entry(entry: Entry) -> str:
    """Describe an event from a run's history, as in `at 1.204 s: message 17 of main is handling at count[1], attempt
    2`.
    """
    job = f" of {entry.job}" if entry.job else ""  # a server's own calls belong to no job
    subject = f"message {entry.sequence}{job} " if entry.sequence >= 0 else f"{entry.job} " if entry.job else ""
    location = entry.instance or entry.server
    suffix = f" at {location}" if location and subject else f" {location}" if location else ""
    attempt = f", attempt {entry.attempt}" if entry.attempt > 1 else ""
    detail = f" ({entry.detail})" if entry.detail else ""
    return f"at {format_seconds(entry.at)}: {subject}{entry.kind.value}{suffix}{attempt}{detail}"
