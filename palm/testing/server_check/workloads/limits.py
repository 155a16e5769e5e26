"""Repeats a call in search of a limit, such as a quota, so that two calls can race for the last place in it."""

from __future__ import annotations

from collections.abc import Iterator

from palm.testing.server_check import arguments
from palm.testing.server_check.calls import Call
from palm.testing.server_check.frameworks import path_of
from palm.testing.server_check.trials import Trial, Trials
from palm.testing.server_check.workloads.case import Case, run_serially

MAX_REPEATS = 11
"""One more than the usual limit of ten."""


def find_race_for_limit(trials: Trials, case: Case, *, instances: int) -> Case | None:
    """Return the case in which one place is left, with its rival, or None if the call seems to have no limit."""
    route = f"{trials.subject.name}.{case.function}"
    for calls in _series_of(case.call):
        trial = run_serially(trials, case.before, calls, instances=instances)
        rejected = _first_rejected(trial, route, len(calls))
        if rejected is not None:
            *earlier, last_accepted = calls[:rejected]
            return case._replace(before=(*case.before, *earlier), call=last_accepted, rival=calls[rejected])
    return None


def _series_of(call: Call) -> Iterator[list[Call]]:
    """Yield a series of equal calls, and then a series for each argument, in which that argument counts up."""
    yield [call] * MAX_REPEATS
    for path, value in arguments.varied_leaves(call):
        varied = (call.replaced(path, arguments.nth_after(value, distance)) for distance in range(MAX_REPEATS))
        yield list(dict.fromkeys(varied))  # a digit wraps around, and a call that recurs would pass for a limit


def _first_rejected(trial: Trial, route: str, call_count: int) -> int | None:
    """Return the index of the first call that takes another path, or changes an answer that was constant."""
    paths = [(execution.outcome, path_of(execution)) for execution in trial.executions if execution.function == route]
    results = [answer.value for answer in trial.answers]
    if len(paths) != call_count or len(results) != call_count:
        return None
    for index in range(2, call_count):  # the second call often updates what the first has created
        if paths[index] != paths[index - 1]:
            return index
        was_constant = results[:index] == [results[0]] * index
        if was_constant and results[index] != results[0]:
            return index
    return None
