"""Generates the calls of one step of a `ModelMachine`. Each call has its own fault, so that they shrink together."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from hypothesis import strategies as st

from palm.testing.machine.step_faults import StepFault, step_faults

PlannedCall = tuple[int, str, Any, StepFault | None]
"""A client's number, a function's name, the payload, and the fault to inject into the function."""

CLIENTS = 3
MAX_CALLS_PER_CLIENT = 4
CALLS_PER_FAULT = 3


def planned_calls(
    payloads: Mapping[str, st.SearchStrategy[Any]], fault_kinds: Collection[str]
) -> st.SearchStrategy[list[PlannedCall]]:
    some_fault, no_fault = step_faults(fault_kinds), st.none()
    faults = st.integers(1, CALLS_PER_FAULT).flatmap(lambda die: some_fault if die == CALLS_PER_FAULT else no_fault)
    call = st.one_of([st.tuples(st.just(name), payload, faults) for name, payload in payloads.items()])
    first_client = st.lists(call, min_size=1, max_size=MAX_CALLS_PER_CLIENT)
    other_clients = [st.lists(call, max_size=MAX_CALLS_PER_CLIENT)] * (CLIENTS - 1)
    return st.tuples(first_client, *other_clients).map(_with_client_numbers)


def _with_client_numbers(by_client: Sequence[list[tuple[str, Any, StepFault | None]]]) -> list[PlannedCall]:
    return [(client, *call) for client, calls in enumerate(by_client) for call in calls]
