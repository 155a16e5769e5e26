"""Gives each simulated process its own copy of module and class variables. As in production, a process loses the values
of those variables when it crashes.

All simulated processes run in one interpreter, and would otherwise share the variables of the user's modules. Whenever
the simulator switches to another process's user code, it first sets each mutable variable to that process's own value.
Mutable default arguments of functions remain shared between simulated processes.
"""

from __future__ import annotations

import ast
import copy
from collections.abc import Container, Iterator, Mapping, MutableMapping, MutableSequence, MutableSet
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any

from palm.sim.user_code.locks import Lock, RLock

_CAN_CHANGE = (MutableMapping, MutableSequence, MutableSet, Lock, RLock)
Names = dict[str, Any]  # variables by name
_UNSET = object()


class ProcessGlobals:
    """The per-process copies of module and class variables in one simulation."""

    def __init__(self) -> None:
        self.variables: list[tuple[ModuleType | type, Mapping[str, Any], str]] = []
        """The mutable variables that are copied for each simulated process. Each entry is a tuple of the module or
        class that defines the variable, the namespace that holds it, and its name. In most simulations, the user's
        modules have no mutable variables and the list is empty.
        """
        self._initial: list[Any] = []
        """The value that each variable had just after its module was imported."""
        self._saved: dict[object, list[Any]] = {}
        """The saved variable values of each simulated process, in the same order as `variables`."""
        self._watched: set[tuple[ModuleType | type, str]] = set()
        self._current: object = None

    def watch(self, module: ModuleType, only: Container[str] | None = None) -> None:
        """Give each process its own copy of the module's variables, or of those named in `only`."""
        for holder, mutable in _mutable_variables(module):
            names = {name: value for name, value in mutable.items() if only is None or name in only}
            if all((holder, name) in self._watched for name in names):
                continue
            try:
                initial = copy.deepcopy(names)
            except Exception:  # values that cannot be copied stay shared
                continue
            self.variables += [(holder, vars(holder), name) for name in initial]
            self._initial += initial.values()
            self._watched.update((holder, name) for name in initial)

    def switch_to(self, process: object) -> None:
        """Save the module and class variables of the process that ran last, and restore those of `process`."""
        if process is self._current:
            return
        if self._current is not None:
            self._saved[self._current] = [namespace.get(name, _UNSET) for _, namespace, name in self.variables]
        values = self._saved.get(process, [])
        if len(values) < len(self._initial):
            values = values + copy.deepcopy(self._initial[len(values) :])
        for (holder, _, name), value in zip(self.variables, values, strict=True):
            if value is not _UNSET:
                setattr(holder, name, value)
        self._current = process


@lru_cache(maxsize=64)
def _rebound_names(source: bytes) -> frozenset[str]:
    nodes = ast.walk(ast.parse(source))
    return frozenset(name for node in nodes if isinstance(node, ast.Global) for name in node.names)


def _mutable_variables(module: ModuleType) -> Iterator[tuple[ModuleType | type, Names]]:
    """Yield a pair for the module and for each of its classes, skipping those without changeable variables. The first
    item of a pair is the module or class, and the second holds its changeable variables by name. A variable is
    changeable if its value is mutable, or if it is a module variable that a function assigns to.
    """
    try:
        rebound = _rebound_names(Path(module.__file__ or "").read_bytes())
    except (OSError, SyntaxError, ValueError):
        return
    classes = [cls for cls in vars(module).values() if isinstance(cls, type) and cls.__module__ == module.__name__]
    holders: list[ModuleType | type] = [module, *classes]
    for holder in holders:
        names = {
            name: value
            for name, value in vars(holder).items()
            if (isinstance(value, _CAN_CHANGE) and value is not vars(module)) or (holder is module and name in rebound)
            if not (name.startswith("_") and name.endswith("_"))
        }
        if names:
            yield holder, names
