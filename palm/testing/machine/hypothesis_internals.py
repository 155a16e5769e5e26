"""Everything that the machines need from Hypothesis beyond its documented interface."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from hypothesis import core
from hypothesis import strategies as st
from hypothesis.control import current_build_context
from hypothesis.reporting import with_reporter as with_reporter
from hypothesis.stateful import initialize, precondition, rule
from hypothesis.strategies._internal.lazy import unwrap_strategies
from hypothesis.vendor.pretty import pretty as pretty

UUIDS_KEY = "hypothesis.strategies.uuids.generator"
"""The key of the shared generator by which `st.uuids` avoids duplicates."""
_REGEX_KEY = "hypothesis.regex.group_cache"  # it is emptied for each string
_INITIALIZE, _INVARIANT = "hypothesis_stateful_initialize_rule", "hypothesis_stateful_invariant"
_RULE_MARKERS: dict[str, Any] = {"hypothesis_stateful_rule": rule, _INITIALIZE: initialize}
_SEED, _BLOB = "_hypothesis_internal_use_seed", "_hypothesis_internal_use_reproduce_failure"


def is_abandoned() -> bool:
    """Whether Hypothesis is ending the example with an exception of its own, and will ignore its outcome."""
    return type(sys.exception()).__name__ in ("StopTest", "UnsatisfiedAssumption")


def is_rule_or_invariant(method: object) -> bool:
    return any(name.startswith("hypothesis_stateful") for name in vars(method))


def is_invariant(method: object) -> bool:
    return hasattr(method, _INVARIANT)


def initial_arguments(method: object) -> dict[str, st.SearchStrategy[Any]] | None:
    """Return the strategies of an `@initialize` rule, or None for any other method."""
    return dict(getattr(method, _INITIALIZE).arguments) if hasattr(method, _INITIALIZE) else None


def may_run(state: object, name: str) -> bool:
    """Whether the preconditions of a machine's rule or invariant hold."""
    method = getattr(state, name)
    marked = (getattr(method, marker) for marker in (*_RULE_MARKERS, _INVARIANT) if hasattr(method, marker))
    return all(condition(state) for one in marked for condition in one.preconditions)


def with_rule_of(method: object, function: Callable[..., None]) -> Callable[..., None]:
    """Make a function a rule that has the strategies and preconditions of the rule `method`."""
    marker = next(name for name in _RULE_MARKERS if hasattr(method, name))
    original = getattr(method, marker)
    decorator: Callable[..., Callable[..., Callable[..., None]]] = _RULE_MARKERS[marker]
    function = decorator(**original.arguments)(function)
    for condition in original.preconditions:
        function = precondition(condition)(function)
    return function


def shared_keys() -> set[object]:
    """Return the keys of the `shared` strategies that the running example has used."""
    data = current_build_context().data
    old_draws = getattr(data, "_hypothesis_shared_strategies", ())
    return set(getattr(data, "_shared_strategy_draws", old_draws)) - {_REGEX_KEY}


def is_fixed_dictionary(strategy: st.SearchStrategy[Any]) -> bool:
    """Whether the strategy comes straight from `st.fixed_dictionaries`, without a `map` or a `filter`."""
    plain = st.fixed_dictionaries({"key": st.integers()})
    unwrap: Callable[[object], object] = unwrap_strategies
    return type(unwrap(strategy)) is type(unwrap(plain))


def copy_seed(machine: type, factory: object) -> None:
    """Apply a machine's `@seed` and `@reproduce_failure` to a factory of machines."""
    for name in (_SEED, _BLOB):
        setattr(factory, name, getattr(machine, name, None))


def ignores_database(machine: type) -> bool:
    """Whether `--hypothesis-seed` or `@reproduce_failure` has chosen the examples."""
    return core.global_force_seed is not None or getattr(machine, _BLOB, None) is not None
