"""Gives the simulated clock to pydantic fields such as `Field(default_factory=datetime.now)`.

A model's compiled validator holds the factory where Python cannot replace it, so the model needs another validator.
"""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from palm.sim.user_code.patching.patches import patched

VALIDATOR = "__pydantic_validator__"
_unaffected: WeakKeyDictionary[type, int] = WeakKeyDictionary()
"""The id of each validator that needs no replacement. Many modules import the same class, and its schema is large."""


def simulated_validators(holder: ModuleType | type, replacement_of: Callable[[object], object]) -> dict[type, object]:
    """Return new validators for the pydantic classes in `holder` whose default factories have a replacement."""
    validators = {}
    for kind in list(vars(holder).values()):
        real: Any = vars(kind).get(VALIDATOR) if issubclass(type(kind), type) else None
        if type(real).__name__ != "SchemaValidator" or _unaffected.get(kind) == id(real):
            continue
        build, (schema, *options) = real.__reduce__()
        if (simulated := _with_replacements(schema, replacement_of)) != schema:
            with patched(kind, VALIDATOR, None):  # or older versions of pydantic would reuse it
                validators[kind] = build(simulated, *options)
        else:
            _unaffected[kind] = id(real)
    return validators


def _with_replacements(part: Any, replacement_of: Callable[[object], object]) -> Any:
    """Return a copy of a part of a core schema, with its default factories replaced."""
    if type(part) in (list, tuple):
        return type(part)(_with_replacements(item, replacement_of) for item in part)
    if type(part) is not dict:
        return part
    copy = {key: _with_replacements(value, replacement_of) for key, value in part.items()}
    if (factory := replacement_of(part.get("default_factory"))) is not None:
        copy["default_factory"] = factory
    return copy
