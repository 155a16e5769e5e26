"""The import hook of the sandbox and the checks. Importing a library just to patch it could change what tests do."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from types import ModuleType
from typing import Any

from palm.sim.user_code.user_files import is_library, is_user_file, source_matches

Load = Callable[[Callable[[], None]], None]
LoadNamed = Callable[[str, Callable[[], None]], None]
Hook = Callable[[Any], None]
"""A function that patches the module that it receives."""
_DATE_SUBCLASS = re.compile(rb"^\s*class \w+\((?=[^)]*,)[^)]*\bdate(?:time)?\b", re.MULTILINE)


def when_imported(hooks: Mapping[str, Hook], on_error: Callable[[str, Exception], None] | None = None) -> None:
    """Call each hook with its module, at once if that is loaded, and otherwise right after its import.

    `on_error` receives the module's name and the error of a hook that fails. Without it, the error is raised.
    """
    patched: dict[int, object] = {}  # by id, because a test's fake module, such as a `SimpleNamespace`, has no hash

    def patch(name: str, load: Callable[[], object]) -> None:
        load()
        if (module := sys.modules.get(name)) is not None and id(module) not in patched:
            patched[id(module)] = module
            try:
                hooks[name](module)
            except Exception as error:  # another version of the library may differ in any way
                if on_error is None:
                    raise
                on_error(name, error)

    # A module's warning belongs to its importer, which the tests' filters may name. `warnings` looks for that importer
    # behind the frames whose file names contain "importlib" and "_bootstrap".
    for function in (patch, _Within.exec_module):
        function.__code__ = function.__code__.replace(co_filename="<palm importlib._bootstrap>")
    sys.meta_path.insert(0, Imports(hooks, patch))
    for name in hooks:
        patch(name, lambda: None)


@dataclass(eq=False)
class Imports(MetaPathFinder):
    """An import hook that wraps the loading of certain modules.

    The modules in `names` are loaded through the `load` callback, C extensions through `load_in_c`, and the user's
    modules through `load_users`. Each callback receives a function that performs the actual import.
    """

    names: Container[str]
    load: LoadNamed
    load_in_c: Load | None = None
    load_users: LoadNamed | None = None

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.names and not (self.load_in_c or self.load_users):
            return None
        spec = spec_after(self, name, path, target)
        if spec is not None and spec.loader is not None:
            if name in self.names:
                spec.loader = _Within(spec.loader, partial(self.load, name))
            elif self.load_in_c and (_is_extension(spec) or _needs_real_dates(spec)):
                spec.loader = _Within(spec.loader, self.load_in_c)
            elif self.load_users and spec.has_location and is_user_file(spec.origin or "<none>"):
                spec.loader = _Within(spec.loader, partial(self.load_users, name))
        return spec


def spec_after(hook: Any, name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
    """Ask the finders that follow `hook` in `sys.meta_path`."""
    # Old copies of six add a finder that has only `find_module`. Python asks it if the hook returns None.
    others = [finder for finder in sys.meta_path[sys.meta_path.index(hook) + 1 :] if hasattr(finder, "find_spec")]
    return next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)


def _is_extension(spec: ModuleSpec) -> bool:
    """Check the file's name too, because another import hook may have wrapped the loader."""
    return isinstance(spec.loader, ExtensionFileLoader) or (spec.origin or "").endswith(tuple(EXTENSION_SUFFIXES))


def _needs_real_dates(spec: ModuleSpec) -> bool:
    """Return whether a module defines a subclass of `date` or `datetime` with a metaclass or a second base class.

    Such a subclass must inherit from the real date classes. Pydantic, for example, defines one. The simulated date
    classes have their own metaclass, so inheriting from them would cause a metaclass conflict.
    """
    return is_library(spec.origin or "") and source_matches(spec.origin or "", _DATE_SUBCLASS)


class _Within(Loader):
    def __init__(self, loader: Loader, load: Load) -> None:
        self._loader = loader
        self._load = load

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        made: list[ModuleType | None] = []
        self._load(lambda: made.append(self._loader.create_module(spec)))  # some C extensions do all their work here
        return made[0]

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "it is being loaded from one"
        module.__spec__.loader = module.__loader__ = self._loader  # packages load their data files through it
        self._load(partial(self._loader.exec_module, module))
