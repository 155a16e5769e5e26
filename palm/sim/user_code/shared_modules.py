"""Gives a scenario's checks and programs the modules that serve its fake services, so that they see what was recorded.

Modules are identified by their files, because one file can be named as `fakes/bank.py`, and imported as `bank` or as
`fakes.bank`. This module does not know which world the scenario runs in.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from palm.sim.user_code.patching.imports import spec_after
from palm.sim.user_code.processes.mutable_parts import ATOMS
from palm.sim.user_code.user_files import is_user_file


class SharedModules(MetaPathFinder):
    """An import hook that answers any import of an added module's file with that module, until it is closed.

    While `wants_own_copy()` is true, an import executes the file again.
    """

    def __init__(self, wants_own_copy: Callable[[], bool] = lambda: False) -> None:
        self._wants_own_copy = wants_own_copy
        self._suspended: Collection[Path] = ()
        self._on_copy: Callable[[Path, ModuleType], None] = lambda file, copy: None
        self._links: list[_Link] = []
        self.modules: dict[Path, ModuleType] = {}
        self._replaced: list[tuple[dict[str, Any], str, ModuleType, ModuleType]] = []
        self._aliases: dict[str, ModuleType] = {}
        sys.meta_path.insert(0, self)

    def add(self, module: ModuleType) -> None:
        """Share a module, unless another copy of its file is already shared."""
        if file := file_of(module):
            self.modules.setdefault(Path(file).resolve(), module)

    def find(self, file: Path | str) -> ModuleType | None:
        path = Path(file).resolve()
        return None if path in self._suspended else self.modules.get(path)

    def add_loaded(self, files: Collection[Path]) -> None:
        """Share the modules of these files that Python has cached, whoever imported them."""
        for _, _, module in self._cached_modules(files):
            self.add(module)

    def suspend(self, files: Collection[Path], on_copy: Callable[[Path, ModuleType], None]) -> None:
        """Make imports execute these shared files again, and pass each new copy to `on_copy`, until `resume`."""
        self._suspended, self._on_copy = files, on_copy
        self.forget_suspended()

    def resume(self) -> None:
        self._suspended = ()

    def forget_suspended(self) -> None:
        """Remove the suspended files from Python's caches, so that the next import executes them."""
        for cache, name, _ in list(self._cached_modules(self._suspended)):
            if cache is sys.modules or Path(cache.get("__file__") or "").resolve() not in self._suspended:
                cache.pop(name, None)

    def on_executed(self, module: ModuleType) -> None:
        if (file := Path(file_of(module)).resolve()) in self._suspended and not self._wants_own_copy():
            self.update_links()
            self._on_copy(file, module)

    def link(self, source: object, target: object, name: str) -> None:
        """Give a variable of `target` the value that it has in `source`. Both are modules, objects or dicts."""
        if name in variables_of(source):
            value = variables_of(source)[name]
            _store(target, name, value)
            self._links.append(_Link(source, target, name, value))

    def export(self, file: Path, copy: ModuleType, name: str) -> None:
        """Link a copy's variable into the shared module, and into those that have imported the variable from it."""
        replaced = vars(self.modules[file]).get(name)
        if type(replaced) not in ATOMS:
            for variables in map(vars, self.modules.values()):
                variables.update({alias: vars(copy)[name] for alias, value in variables.items() if value is replaced})
        self.link(copy, self.modules[file], name)

    def update_links(self) -> None:
        """Pass on each assignment to a linked variable."""
        for link in (*self._links, *self._links):  # twice, to get from one copy through the shared module to another
            link.update()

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
        elif spec.loader is not None and Path(spec.origin or "").resolve() in self._suspended:
            spec.loader = _Copier(spec.loader, self.on_executed)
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


def variables_of(holder: object) -> Mapping[Any, Any]:
    """Return a dict's entries, or the attributes of a module, class or object."""
    if type(holder) is dict:
        return holder
    slots = [name for name in getattr(type(holder), "__slots__", ()) if hasattr(holder, name)]
    attributes: Mapping[Any, Any] = getattr(holder, "__dict__", {})
    return {**attributes, **{name: getattr(holder, name) for name in slots}} if slots else attributes


def _store(holder: object, name: str, value: object) -> None:
    if type(holder) is dict:
        holder[name] = value
    elif isinstance(holder, type):
        type.__setattr__(holder, name, value)
    else:
        object.__setattr__(holder, name, value)  # a frozen dataclass refuses `setattr`


@dataclass(eq=False, slots=True)
class _Link:
    source: object
    target: object
    name: str
    value: object

    def update(self) -> None:
        """Copy a new value from either side to the other."""
        for changed, other in ((self.source, self.target), (self.target, self.source)):
            if (value := variables_of(changed).get(self.name, self.value)) is not self.value:
                self.value = value
                _store(other, self.name, value)


@dataclass
class _Copier(Loader):
    original: Loader
    on_executed: Callable[[ModuleType], None]

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "the import system has created the module"
        module.__loader__ = module.__spec__.loader = self.original  # frameworks ask it for the module's file
        self.original.exec_module(module)
        self.on_executed(module)


class _Alias(Loader):
    def __init__(self, shared: ModuleType) -> None:
        self._shared = shared

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = self._shared  # an import returns whatever it finds there afterwards
