"""An import hook that patches certain packages when they are imported. The hook is needed because user code may import
those packages after the sandbox has been installed.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Container, Sequence
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from types import ModuleType

from palm.sim.user_code.user_files import is_library, is_user_file, source_matches

Load = Callable[[Callable[[], None]], None]
LoadNamed = Callable[[str, Callable[[], None]], None]
_DATE_SUBCLASS = re.compile(rb"^\s*class \w+\((?=[^)]*,)[^)]*\bdate(?:time)?\b", re.MULTILINE)


class Imports(MetaPathFinder):
    """An import hook that lets the sandbox wrap the loading of certain modules.

    The modules in `names` are loaded through the `load` callback, C extensions through `load_in_c`, and the user's
    modules through `load_users`. Each callback receives a function that performs the actual import. This finder asks
    the finders that follow it in `sys.meta_path`.
    """

    def __init__(self, names: Container[str], load: LoadNamed, load_in_c: Load, load_users: LoadNamed) -> None:
        self._load_users = load_users
        self._names = names
        self._load = load
        self._load_in_c = load_in_c

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = spec_after(self, fullname, path, target)
        if spec is not None and spec.loader is not None:
            if fullname in self._names:
                spec.loader = _Within(spec.loader, partial(self._load, fullname))
            elif _is_extension(spec) or _needs_real_dates(spec):
                spec.loader = _Within(spec.loader, self._load_in_c)
            elif spec.has_location and is_user_file(spec.origin or "<none>"):
                spec.loader = _Within(spec.loader, partial(self._load_users, fullname))
        return spec


def spec_after(
    hook: MetaPathFinder, fullname: str, path: Sequence[str] | None, target: ModuleType | None
) -> ModuleSpec | None:
    """Ask the finders that follow `hook` in `sys.meta_path`."""
    following = sys.meta_path[sys.meta_path.index(hook) + 1 :]
    # Old copies of six add a finder that has only `find_module`. Python asks it if the hook returns None.
    others = [finder for finder in following if hasattr(finder, "find_spec")]
    return next(filter(None, (finder.find_spec(fullname, path, target) for finder in others)), None)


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
