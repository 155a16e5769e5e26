"""The faults that have two names: one in `faults=` and in a machine's calls, and another as a scenario's action.

Both places accept either name, and translate to their own on input. Methods such as `sim.crash` have only one.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from palm.scenario.parsers import Parser, one_of

_ACTION_OF_FAULT = {"kill": "crash", "pause": "freeze", "client.kill": "client.crash", "client.pause": "client.freeze"}
_FAULT_OF_ACTION = {action: fault for fault, action in _ACTION_OF_FAULT.items()}


def as_action(name: str) -> str:
    """Return a scenario's name for a fault, such as `crash` for `kill`. Any other name is unchanged."""
    return _ACTION_OF_FAULT.get(name, name)


def as_fault(name: str) -> str:
    """Return the name that `faults=` has for an action, such as `kill` for `crash`. Any other name is unchanged."""
    return _FAULT_OF_ACTION.get(name, name)


def with_synonyms(actions: Collection[str]) -> list[str]:
    return [*actions, *(fault for fault, action in _ACTION_OF_FAULT.items() if action in actions)]


def one_of_actions(description: str, actions: Collection[str]) -> Parser[str]:
    """Return a parser that accepts either name of these actions, and gives the scenario's."""
    parser = one_of(description, with_synonyms(actions))
    return replace(parser, read=lambda node: as_action(parser.read(node)))
