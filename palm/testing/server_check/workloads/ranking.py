"""Turns the cases of a catalog into workloads, and ranks them by how likely they are to show a bug."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from palm.sim.timeline.targets import targets_of
from palm.testing.server_check import arguments
from palm.testing.server_check.calls import Call, Workload
from palm.testing.server_check.evidence import is_about_data
from palm.testing.server_check.workloads.case import Case
from palm.testing.server_check.workloads.catalog import Catalog

# These are added to a workload's rank.
_EACH_EARLIER_CASE = 0.25
_OTHER_FUNCTION = 0.25
_OTHER_ARGUMENTS = 0.5
_ONE_INSTANCE = 0.5
_NO_CHANGE = 1
_FAULT_IN_RACE_WITH_ITSELF = 3
_FAULT_IN_RACE = 4
_THREE_CALLS = 5


class Ranked(NamedTuple):
    """A workload, and whether to inject faults or only change the timing. Lower ranks are explored first."""

    rank: float
    workload: Workload
    has_faults: bool = False
    is_optional: bool = False
    """Whether its functions count as checked without it."""


def ranked_workloads(catalog: Catalog) -> Iterator[Ranked]:
    """Yield the workloads of all cases so far. Some may occur more than once."""
    cases_seen = Counter[tuple[str, bool]]()
    checked = catalog.selected_with_callers()
    for case in sorted(catalog.cases, key=lambda case: not case.changes_state):
        was_rejected_at_once = case.trial.answers[0].error and not case.trial.effects
        if was_rejected_at_once or case.function in catalog.callers:
            continue
        group = case.function, case.is_saved
        for item in _workloads_of(catalog, case, earlier_cases=cases_seen[group]):
            if _concerns(item, checked):
                yield item
        cases_seen[group] += 1


def _concerns(item: Ranked, checked: set[str]) -> bool:
    """Whether every error in a workload would involve a checked function.

    Another function may take part in a race, but a fault or a second call of it would reveal its own bugs.
    """
    others = [call for call in item.workload.calls if call.function not in checked]
    return not others or (len(others) == 1 and len(item.workload.calls) > 1 and not item.has_faults)


def _workloads_of(catalog: Catalog, case: Case, earlier_cases: int) -> Iterator[Ranked]:
    rank = earlier_cases * _EACH_EARLIER_CASE + (0 if case.changes_state else _NO_CHANGE)
    if catalog.subject.overlaps_calls(case.function):
        yield from _races_on_one_instance(catalog, case, rank, is_optional=earlier_cases > 0 and case.rival is None)
    if case.rival is not None:
        yield Ranked(0, case.workload_with(case.rival))
        return

    # A call that only reads gives the same result however it overlaps with an equal one.
    writes = case.changes_state or any(step.writes and is_about_data(step) for step in case.trial.effects)
    is_optional = earlier_cases > 0 and not writes
    yield Ranked(rank, case.workload_with(case.call), is_optional=is_optional)
    if case.trial.effects:
        yield Ranked(rank, case.workload_with(), has_faults=True, is_optional=is_optional)

    if case.call in catalog.examples:
        for rival in catalog.reversed_rivals(case):
            yield Ranked(rank + _OTHER_ARGUMENTS, case.workload_with(rival))

    if case.changes_state:
        yield from _races_of_change(catalog, case, rank)
    elif writes:
        # The call writes what is there already, but another function may see it half done.
        for partner in _partners(catalog, case):
            if partner.function != case.function:
                yield Ranked(rank + _OTHER_FUNCTION, case.workload_with(partner))


def _races_of_change(catalog: Catalog, case: Case, rank: float) -> Iterator[Ranked]:
    call = case.call
    yield Ranked(rank + _FAULT_IN_RACE_WITH_ITSELF, case.workload_with(call), has_faults=True, is_optional=True)
    yield Ranked(rank + _THREE_CALLS, case.workload_with(call, call), is_optional=True)
    for partner in _partners(catalog, case):
        race = case.workload_with(partner)
        is_other_function = partner.function != case.function
        yield Ranked(rank + (_OTHER_FUNCTION if is_other_function else _OTHER_ARGUMENTS), race)
        yield Ranked(rank + _FAULT_IN_RACE, race, has_faults=True, is_optional=True)
        if is_other_function:
            yield Ranked(rank + _THREE_CALLS, case.workload_with(call, partner), is_optional=True)


def _races_on_one_instance(catalog: Catalog, case: Case, rank: float, *, is_optional: bool) -> Iterator[Ranked]:
    """Yield the races in an instance's memory. No step shows what it holds, so any two functions may share it."""
    # The last variant differs in all arguments, so it shows any value that one call takes from the other.
    variants = arguments.rivals(case.call, case.known, catalog.is_valid)
    required = [case.rival or case.call, *variants[-1:], *catalog.key_rivals(case)]
    if case.call in catalog.examples:
        required += catalog.reversed_rivals(case)
    others = _other_calls(catalog, case, set(catalog.subject.signatures))
    for rival in dict.fromkeys([*required, *others]):
        workload = case.workload_with(rival)._replace(shares_instance=True)
        yield Ranked(rank + _ONE_INSTANCE, workload, is_optional=is_optional or rival not in required)


def _partners(catalog: Catalog, case: Case) -> Iterator[Call]:
    """Yield the other calls that may conflict with a case's call."""
    yield from arguments.rivals(case.call, case.known, catalog.is_valid)
    yield from catalog.key_rivals(case)
    if case.is_steered:
        yield from catalog.previous_writes(case)
    data = _data_of(case)
    sharing_functions = {other.function for other in catalog.cases if data & _data_of(other)}
    yield from _other_calls(catalog, case, sharing_functions)


def _other_calls(catalog: Catalog, case: Case, functions: set[str]) -> Iterator[Call]:
    """Yield the examples of the `functions`, and generated calls of those that are not the case's own."""
    functions = functions - catalog.callers.keys()
    for example in catalog.examples:
        if example.function in functions and example != case.call:
            yield example
    known = [*arguments.known_in(case.call.payload), *case.known]
    for function in sorted(functions):
        if function == case.function or function not in catalog.generated:
            continue
        generated = catalog.generated[function]._replace(headers=case.call.headers)  # or the server may refuse it
        yield arguments.bound(generated, known, catalog.is_valid)
        in_same_state = [other for other in catalog.cases_of(function) if other.before == case.before]
        probed = [other for other in in_same_state if other.rival is None]
        unsteered = [other.call for other in probed if not other.is_steered and not other.is_saved]
        yield from unsteered[-1:]
        yield from (other.call for other in probed if (other.is_steered or other.is_saved) and other.changes_state)


def _data_of(case: Case) -> set[str]:
    """Return the tables that a call has used, and the kinds of its other steps, such as `redis`."""
    data: set[str] = set()
    for step in case.trial.effects:
        if step.statements:
            data.update(target.name for target in targets_of(step))
        else:
            data.add(step.kind)
    return data
