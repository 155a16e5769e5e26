"""Generates the calls of one step of a `ModelMachine`. Each call has its own fault, so that they shrink together."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cache, lru_cache
from typing import Any

from hypothesis import strategies as st

from palm.testing.machine.step_faults import StepFault, step_faults

PlannedCall = tuple[int, str, Any, StepFault | None]
"""A client's number, a function's name, the payload, and the fault to inject into the function."""

CLIENTS = 3
MAX_CALLS_WITH_FAULTS, MAX_CALLS_WITHOUT_FAULTS = 4, 10
"""The limits for one client in one step. Calls without faults are cheap, and a race needs many pairs of them."""
MAX_TIMED_CALLS_WITH_FAULTS, MAX_TIMED_CALLS_WITHOUT_FAULTS = 3, 6
"""The limits for a model with a clock. Each time that it stores triples the cost of refuting a history."""

_HAS_FAULTS = st.sampled_from([False, True, True])
"""Whether a step's calls get their faults. An exception of a function fails an example only before its first fault."""


def planned_calls(
    payloads: Mapping[str, st.SearchStrategy[Any]], fault_kinds: Collection[str], *, is_timed: bool = False
) -> st.SearchStrategy[list[PlannedCall]]:
    return _strategy(tuple(payloads.items()), frozenset(fault_kinds), is_timed)


@lru_cache(maxsize=1)  # Hypothesis analyzes each new strategy, which costs more than generating the calls
def _strategy(
    payloads: Sequence[tuple[str, st.SearchStrategy[Any]]], fault_kinds: Collection[str], is_timed: bool
) -> st.SearchStrategy[list[PlannedCall]]:
    faults = st.none() | step_faults(fault_kinds)
    call = st.one_of([st.tuples(st.just(name), payload, faults) for name, payload in payloads])

    # Both kinds of step generate faults, so that shrinking can turn one into the other and keep its calls.
    @cache
    def step(has_faults: bool) -> st.SearchStrategy[list[PlannedCall]]:
        if has_faults and fault_kinds:
            max_size = MAX_TIMED_CALLS_WITH_FAULTS if is_timed else MAX_CALLS_WITH_FAULTS
        else:
            max_size = MAX_TIMED_CALLS_WITHOUT_FAULTS if is_timed else MAX_CALLS_WITHOUT_FAULTS
        first_client = st.lists(call, min_size=1, max_size=max_size)
        other_clients = [st.lists(call, max_size=max_size)] * (CLIENTS - 1)
        return st.builds(_plan, st.tuples(first_client, *other_clients), st.just(has_faults))

    return _HAS_FAULTS.flatmap(step)


def _plan(by_client: Sequence[list[tuple[str, Any, StepFault | None]]], has_faults: bool) -> list[PlannedCall]:
    return [
        (client, name, payload, fault if has_faults else None)
        for client, calls in enumerate(by_client)
        for name, payload, fault in calls
    ]
