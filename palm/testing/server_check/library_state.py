"""Gives each simulated process its own state of libraries, and resets that state between runs.

A library's registry, connection pool or lock is private to a process in production. Sharing a lock would hide races,
and a pool that survives a run breaks the next. Swapping all the state of large libraries at every switch between
processes would be too slow, so a module is separated only once it holds a lock, runs in a call, or changes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import CodeType, ModuleType

from palm.sim.user_code.patching.imports import Imports
from palm.sim.user_code.processes import mutable_parts
from palm.sim.user_code.processes.forking import is_copied
from palm.sim.user_code.processes.process_globals import ProcessGlobals
from palm.testing.server_check.frameworks import is_ordinary_library


class LibraryState:
    """Adds the modules of libraries to the state that `separate` keeps for each process."""

    def __init__(self, separate: ProcessGlobals) -> None:
        mutable_parts.is_separated = is_ordinary_library
        self._separate = separate
        self._watched = ProcessGlobals()
        """The state of all the modules, which is compared after a run, but never swapped."""
        self._owners: list[ModuleType] = []
        """The module of each of its parts."""
        self._modules: dict[str, ModuleType] = {}
        self._separated: set[ModuleType] = set()
        self._names: set[str] = set()
        self._is_importing = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Make the effects of the imports in the `with` block permanent, because a module is imported only once."""
        self._add_new_modules()
        finder = Imports(_OutsideStandardLibrary(), self._import)
        sys.meta_path.insert(0, finder)
        try:
            yield
        finally:
            sys.meta_path.remove(finder)

    def separate_used(self, functions: Iterable[CodeType]) -> bool:
        """After a run that has executed `functions`, separate the modules that it has used.

        Returns:
            Whether the run has changed shared state. That has been undone, and the run must be repeated.
        """
        changed = [self._owners[index] for index in self._watched.changed_parts()]
        if changed:
            self._watched.reset()
        files = sorted({code.co_filename for code in functions} & self._modules.keys())
        executed = [self._modules[file] for file in files]
        imported = [value for module in executed for value in vars(module).values() if _file_of(value) in self._modules]
        is_repeated = not self._separated.issuperset(changed)
        self._add([*changed, *executed, *imported])
        return is_repeated

    def _add(self, modules: list[ModuleType]) -> None:
        self._separate.watch(dict.fromkeys(modules))
        self._separated.update(modules)

    def _add_new_modules(self) -> None:
        names = sys.modules.keys() - self._names
        self._names |= names
        for name in sorted(names):
            module = sys.modules[name]
            if is_ordinary_library(file := _file_of(module)) and self._modules.setdefault(file, module) is module:
                self._watched.watch([module])
                parts = self._watched.parts[len(self._owners) :]
                self._owners += [module] * len(parts)
                if any(is_copied(value) for part in parts for value in part.read()):
                    self._add([module])

    def _import(self, name: str, load: Callable[[], None]) -> None:
        if self._is_importing or name not in sys.modules:
            return load()
        self._is_importing = True
        try:
            with self._separate.changing_all(), self._watched.changing_all():
                load()
            with self._separate.outside_processes():
                self._add_new_modules()
        finally:
            self._is_importing = False


class _OutsideStandardLibrary:
    def __contains__(self, name: object) -> bool:
        return str(name).partition(".")[0] not in sys.stdlib_module_names


def _file_of(value: object) -> str:
    return (vars(value).get("__file__") or "<none>") if issubclass(type(value), ModuleType) else "<none>"
