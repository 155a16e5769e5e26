"""Observes the imports between the user's modules, including those that Python answers from `sys.modules`."""

from __future__ import annotations

import builtins
import importlib
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib.util import resolve_name
from itertools import accumulate
from types import ModuleType
from typing import Any, NamedTuple

from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.shared_modules import file_of
from palm.sim.user_code.user_files import is_user_file


class Import(NamedTuple):
    """A finished import. `is_call` means a function such as `import_module`, and not an `import` statement."""

    importer_file: str
    modules: list[ModuleType]
    is_call: bool


class ImportLog:
    """Records each import by the user's code, until it is closed.

    Attributes:
        before_import: Receives the importer's file before each import.
        listeners: Receive each finished import of the user's modules.
    """

    def __init__(self) -> None:
        self.before_import: Callable[[str], None] = lambda importer_file: None
        self.listeners: list[Callable[[Import], None]] = []
        self._imported: dict[int, tuple[dict[str, Any], dict[ModuleType, None]]] = {}
        """The variables of each importer and the modules that it has imported, by the `id` of those variables."""
        self._patches = Patches()
        real_import, real_import_module = builtins.__import__, importlib.import_module

        def import_statement(
            name: str, globals: Any = None, locals: Any = None, fromlist: Sequence[str] | None = (), level: int = 0
        ) -> ModuleType:
            importer = self._begin()
            module = real_import(name, globals, locals, fromlist or (), level)
            if importer:
                absolute = resolve_name("." * level + name, globals.get("__package__")) if level else name
                self._record(importer, absolute, fromlist or (), is_call=globals is None)
            return module

        def import_module(name: str, package: str | None = None) -> ModuleType:
            importer = self._begin()
            module = real_import_module(name, package)
            if importer:
                self._record(importer, resolve_name(name, package), (), is_call=True)
            return module

        self._patches.set(builtins, "__import__", import_statement)
        self._patches.set(importlib, "import_module", import_module)

    def with_imports(self, modules: Iterable[ModuleType]) -> list[ModuleType]:
        """Return the modules, and those that they have imported so far, directly or not."""
        found = list(dict.fromkeys(modules))
        for module in found:
            _, imported = self._imported.get(id(vars(module)), ({}, {}))
            found += [other for other in list(imported) if other not in found]
        return found

    def close(self) -> None:
        self._patches.restore()
        self._imported.clear()
        self.listeners.clear()

    def _begin(self) -> dict[str, Any] | None:
        """Return the globals of the code that is importing, if it is the user's."""
        if not self._patches.undo:  # a library that was imported during the run may have kept the function
            return None
        caller = sys._getframe(1).f_back
        if caller is None or not is_user_file(file := caller.f_globals.get("__file__") or "<none>"):
            return None
        self.before_import(file)
        return caller.f_globals

    def _record(self, importer: dict[str, Any], name: str, fromlist: Sequence[str], *, is_call: bool) -> None:
        if modules := users_modules(name, fromlist):
            self._imported.setdefault(id(importer), (importer, {}))[1].update(dict.fromkeys(modules))
            for listener in self.listeners:
                listener(Import(importer["__file__"], modules, is_call))


def users_modules(name: str, fromlist: Sequence[str] = ()) -> list[ModuleType]:
    """Return the user's modules that an import has needed: the packages, the module, and those in `fromlist`."""
    names = [*accumulate(name.split("."), "{}.{}".format), *(f"{name}.{member}" for member in fromlist)]
    return [sys.modules[name] for name in names if is_user_file(file_of(sys.modules.get(name)) or "<none>")]
