"""Gives a scenario's checks and programs the modules that serve its fake services, so that they see what was recorded.

Modules are identified by their files, because one file can be named as `fakes/bank.py`, and imported as `bank` or as
`fakes.bank`. This module does not know which world the scenario runs in.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from palm.sim.user_code.patching.imports import spec_after
from palm.sim.user_code.user_files import is_user_file


class SharedModules(MetaPathFinder):
    """An import hook that answers any import of an added module's file with that module, until it is closed.

    While `wants_own_copy()` is true, an import executes the file again.
    """

    def __init__(self, wants_own_copy: Callable[[], bool] = lambda: False) -> None:
        self._wants_own_copy = wants_own_copy
        self.modules: dict[Path, ModuleType] = {}
        self._replaced: list[tuple[dict[str, Any], str, ModuleType, ModuleType]] = []
        self._aliases: dict[str, ModuleType] = {}
        sys.meta_path.insert(0, self)

    def add(self, module: ModuleType) -> None:
        """Share a module, unless another copy of its file is already shared."""
        if file := file_of(module):
            self.modules.setdefault(Path(file).resolve(), module)

    def find(self, file: Path | str) -> ModuleType | None:
        return self.modules.get(Path(file).resolve())

    def replace_copies(self, files: Collection[Path]) -> None:
        """Replace the other copies that Python has cached, since an import would get them without asking this hook."""
        for cache, name, copy in self._cached_modules(files):
            shared = self.find(file_of(copy))
            if shared is not None and shared is not copy:
                self._replaced.append((cache, name, copy, shared))
                cache[name] = shared

    def switch_copies(self, *, wants_own: bool) -> None:
        """Put back the copies that have been replaced, or replace them again."""
        for cache, name, copy, shared in reversed(self._replaced):
            if cache.get(name) in (copy, shared):
                cache[name] = copy if wants_own else shared

    def close(self) -> None:
        """Stop sharing, so that no later import gets the state of this run."""
        sys.meta_path.remove(self)
        for cache, name, copy, _ in reversed(self._replaced):
            if name in cache:
                cache[name] = copy
        for name, module in self._aliases.items():
            if sys.modules.get(name) is module:
                del sys.modules[name]

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = spec_after(self, fullname, path, target)
        if spec is None or not spec.has_location or self._wants_own_copy():
            return spec
        if (shared := self.find(spec.origin or "")) is not None:
            self._aliases[fullname] = shared
            spec.loader = _Alias(shared)
        return spec

    def _cached_modules(self, files: Collection[Path]) -> Iterator[tuple[dict[str, Any], str, ModuleType]]:
        """Yield the places that may hold a copy: `sys.modules`, and the package for `from fakes import bank`."""
        if not files:
            return
        stems = {file.parent.name if file.stem == "__init__" else file.stem for file in files}

        def is_copy(module: object) -> bool:
            file = file_of(module)
            return bool(file) and is_user_file(file) and Path(file).resolve() in files

        for name, module in list(sys.modules.items()):
            if name.rpartition(".")[2] in stems and is_copy(module):
                yield sys.modules, name, module
            if type(module) is ModuleType and "__path__" in vars(module):
                for stem in vars(module).keys() & stems:
                    if is_copy(vars(module)[stem]):
                        yield vars(module), stem, vars(module)[stem]


def file_of(module: object) -> str:
    """Return the file of an ordinary module, or "". A lazy module is skipped, because asking would load it."""
    return (vars(module).get("__file__") or "") if type(module) is ModuleType else ""


class _Alias(Loader):
    def __init__(self, shared: ModuleType) -> None:
        self._shared = shared

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = self._shared  # an import returns whatever it finds there afterwards
