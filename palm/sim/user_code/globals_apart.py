"""Gives each simulated process its own module and class variables, which are lost in a crash as in production.

All instances share one interpreter, and so the modules of their server files. The mutable variables are swapped before
user code of another process runs. Mutable default arguments are not swapped.
"""

from __future__ import annotations

import ast
import copy
from collections.abc import Container, Iterator, MutableMapping, MutableSequence, MutableSet
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any

from palm.sim.user_code.locks import Lock, RLock

_CAN_CHANGE = (MutableMapping, MutableSequence, MutableSet, Lock, RLock)
Names = dict[str, Any]  # variables by name


class Apart:
    """The per-process copies of module and class variables in one simulation."""

    def __init__(self) -> None:
        self.holders: list[ModuleType | type] = []
        """The modules and classes that have mutable variables. Usually there are none."""
        self._loaded: list[Names] = []
        """For each module or class, its mutable variables as they were after the import."""
        self._kept: dict[object, list[Names]] = {}
        """The variables of each process, in the order of `holders`."""
        self._present: object = None

    def watch(self, module: ModuleType, only: Container[str] | None = None) -> None:
        """Give each process its own copy of the module's variables, or of those named in `only`."""
        for holder, changing in _changing(module):
            names = {name: value for name, value in changing.items() if only is None or name in only}
            try:
                loaded = copy.deepcopy(names)
            except Exception:  # values that cannot be copied stay shared
                continue
            self.holders.append(holder)
            self._loaded.append(loaded)

    def bring(self, process: object) -> None:
        """Save the variables of the previous process, and restore those of this one."""
        if process is self._present:
            return
        if self._present is not None:
            self._kept[self._present] = [
                {name: vars(holder)[name] for name in names if name in vars(holder)}
                for holder, names in zip(self.holders, self._loaded, strict=True)
            ]
        kept = self._kept.get(process, [])
        kept = kept + copy.deepcopy(self._loaded[len(kept) :])
        for holder, names in zip(self.holders, kept, strict=True):
            for name, value in names.items():
                setattr(holder, name, value)
        self._present = process


@lru_cache(maxsize=64)
def _rebound_names(source: bytes) -> frozenset[str]:
    nodes = ast.walk(ast.parse(source))
    return frozenset(name for node in nodes if isinstance(node, ast.Global) for name in node.names)


def _changing(module: ModuleType) -> Iterator[tuple[ModuleType | type, Names]]:
    """Yield the module and its classes, each with the variables that are mutable or that a function rebinds."""
    try:
        rebound = _rebound_names(Path(module.__file__ or "").read_bytes())
    except (OSError, SyntaxError, ValueError):
        return
    classes = [one for one in vars(module).values() if isinstance(one, type) and one.__module__ == module.__name__]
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
