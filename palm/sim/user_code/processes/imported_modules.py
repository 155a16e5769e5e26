"""Finds the user's modules that a process would have imported, by following the values of their variables."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from types import BuiltinFunctionType, FunctionType, ModuleType, NoneType
from typing import Any

from palm.sim.user_code.shared_modules import file_of
from palm.sim.user_code.user_files import is_user_file, package_of

_NOT_CONSTANTS = (type, ModuleType, FunctionType, BuiltinFunctionType, NoneType, bool)
"""Values of these classes either name their module, or are the same in many unrelated modules."""


def imported_modules(entry_points: Iterable[object], copies: Mapping[str, ModuleType]) -> dict[str, ModuleType]:
    """Return the user's modules, by name, that a process imports in order to run these classes or functions.

    `copies` are the modules that were executed for the process alone, if any. They are all included, and take the
    place of those in `sys.modules`. Without them, a module is included if the process may have imported it.
    """
    loaded = {name: module for name, module in list(sys.modules.items()) if is_users_module(module)}
    candidates = {} if copies else dict(loaded)
    owners = _owners_of_constants(candidates)
    loaded |= copies
    pending = [*copies, *(name for value in entry_points for name in _origins_of(value))]
    found: dict[str, ModuleType] = {}
    while pending:
        name = pending.pop()
        if name in found or name not in loaded:
            continue
        found[name] = loaded[name]
        pending.append(name.rpartition(".")[0])
        for variable, value in list(vars(loaded[name]).items()):
            if type(value) is ModuleType and value.__name__ == f"{name}.{variable}":
                continue  # a package gets an attribute for each of its modules, whoever has imported it
            pending += _origins_of(value)
            if owner := owners.get((variable, id(value))):
                pending.append(owner)
            if type(value) is ModuleType:  # `import shop.errors` leaves only the variable `shop`
                pending += [other for other in candidates if other.startswith(f"{value.__name__}.")]
    return found


def is_users_module(module: object) -> bool:
    return is_user_file(file_of(module) or "<none>")


def _origins_of(value: Any) -> Iterator[str]:
    """Yield the names of the modules that must have run for a value to exist. A lazy object is not evaluated."""
    if type(value) is ModuleType:
        yield value.__name__
    elif type(value) is FunctionType:
        yield str(value.__module__)
    else:
        kind = value if issubclass(type(value), type) else type(value)
        yield from (str(base.__module__) for base in kind.__mro__)


def _owners_of_constants(modules: Mapping[str, ModuleType]) -> dict[tuple[str, int], str]:
    """Return the first module that had each constant, by the constant's name and id.

    `sys.modules` is in the order in which imports have finished, so any later module may have imported it from there.
    """
    owners: dict[tuple[str, int], str] = {}
    for name, module in modules.items():
        for variable, value in list(vars(module).items()):
            if not variable.startswith("__") and _is_constant(value):
                owners.setdefault((variable, id(value)), name)
    return owners


def _is_constant(value: object) -> bool:
    return not issubclass(type(value), _NOT_CONSTANTS) and package_of(type(value)) not in ("typing", "__future__")
