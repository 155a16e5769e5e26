"""Fits the rules and invariants of the user's own into the plain steps of the sweep.

An example need not use any of the user's rules, so the sweep leaves them out. But Hypothesis always runs the
`@initialize` rules first, and the invariants after each step, and so must the sweep.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from hypothesis import assume
from hypothesis import strategies as st

from palm.testing.machine.hypothesis_internals import initial_arguments, is_invariant, is_rule_or_invariant, may_run
from palm.testing.machine.palm_machine import is_built_in
from palm.testing.machine.search.samples import Samples, sample

Machine = Any
"""A `ModelMachine` or its class. That module imports this package, so this one cannot name the type."""
Step = tuple[str, dict[str, Any]]
"""The name of a rule, and its arguments. The first step is `begin`."""

_SWEPT_ARGUMENTS = {"make_calls": ("calls",), "palm_wait": ("seconds", "delayed_writes")}


def rules_of(machine: Machine) -> dict[str, Any]:
    """Return a machine's rules and invariants."""
    methods = inspect.getmembers(machine, inspect.isfunction)
    return {name: method for name, method in methods if is_rule_or_invariant(method)}


@lru_cache(maxsize=16)
def own_steps(machine: Machine) -> list[str]:
    """Return the user's methods that run between the rules. Plain steps cannot stand for an example that has any."""
    names = dict.fromkeys([*rules_of(machine), "begin", "teardown"])
    return [name for name in names if not is_built_in(getattr(machine, name))]


def obstacle_to_replay(machine: Machine, samples: Mapping[str, Samples]) -> str:
    """Return why the steps of one instance of this machine might not be a valid example for another, or ""."""
    if not all(one.payloads for one in samples.values()):
        return "a strategy in `calls` needs the machine, as st.runner does, or is too large to sample"
    if "begin" in own_steps(machine) and not all(one.can_mix for one in samples.values()):
        return "the machine has its own begin, and payloads that cannot be mixed between examples"
    for name in own_steps(machine):
        try:
            inspect.signature(getattr(machine, name)).bind_partial(**dict.fromkeys(_SWEPT_ARGUMENTS.get(name, ())))
        except TypeError:
            return f"the machine's own {name} does not take {' and '.join(_SWEPT_ARGUMENTS[name])}"
    varying = (name for name, arguments in _initial_steps(machine).items() if arguments is None)
    return next((f"the arguments of the machine's own {name} depend on the example" for name in varying), "")


def with_own_steps(state: Machine, steps: Sequence[Step]) -> Iterator[Step]:
    """Yield the steps as Hypothesis would run them. Run each before taking the next, which may have a precondition."""
    machine: Machine = type(state)
    own = own_steps(machine)
    invariants = [name for name in own if is_invariant(getattr(state, name))]
    yield from ((name, arguments or {}) for name, arguments in _initial_steps(machine).items())
    if "begin" in own:
        (_, first), *later = steps
        steps = [("palm_end_with", {"closing": first["closing"]}), ("make_calls", {"calls": first["calls"]}), *later]
    for name, arguments in steps:
        if name in own:
            assume(may_run(state, name))
        yield name, arguments
        yield from ((invariant, {}) for invariant in invariants if may_run(state, invariant))


@lru_cache(maxsize=16)
def _initial_steps(machine: Machine) -> dict[str, dict[str, Any] | None]:
    """Return the simplest arguments of each own `@initialize` rule, or None if they would not fit every example."""
    steps: dict[str, dict[str, Any] | None] = {}
    for name in own_steps(machine):
        if (strategies := initial_arguments(getattr(machine, name))) is not None:
            samples = sample(st.fixed_dictionaries(strategies))
            simplest: dict[str, Any] = next(iter(samples.payloads.values()), {})
            is_plain = samples.can_mix and not any(isinstance(value, st.DataObject) for value in simplest.values())
            steps[name] = simplest if is_plain else None
    return steps
