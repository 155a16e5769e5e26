"""Patches libraries once the project imports them. Importing them ourselves could change what the tests do."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from palm.sim.user_code.patching.imports import spec_after

Hook = Callable[[Any], None]
"""A function that patches the module that it receives."""


class Hooks(MetaPathFinder):
    """Calls each hook with its module, at once if that is loaded, and otherwise right after its import."""

    def __init__(self, hooks: Mapping[str, Hook]) -> None:
        self._hooks = hooks
        self._patched: set[ModuleType] = set()
        sys.meta_path.insert(0, self)
        for name in hooks:
            self._patch(name)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = spec_after(self, fullname, path, target) if fullname in self._hooks else None
        if spec is not None and spec.loader is not None:
            spec.loader = _PatchingLoader(spec.loader, self._patch)
        return spec

    def _patch(self, name: str) -> None:
        module = sys.modules.get(name)
        if module is None or module in self._patched:
            return
        self._patched.add(module)
        # If this version lacks a function, the summary shows that no requests or no writes were seen.
        with suppress(AttributeError):
            self._hooks[name](module)


class _PatchingLoader(Loader):
    def __init__(self, loader: Loader, patch: Callable[[str], None]) -> None:
        self._loader, self._patch = loader, patch

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "it is being loaded from one"
        module.__spec__.loader = module.__loader__ = self._loader  # packages load their data files through it
        self._loader.exec_module(module)
        self._patch(module.__spec__.name)

    # A module's warning belongs to its importer, which the tests' filters may name. `warnings` looks for that importer
    # behind the frames whose file names contain "importlib" and "_bootstrap".
    exec_module.__code__ = exec_module.__code__.replace(co_filename="<palm importlib._bootstrap>")
