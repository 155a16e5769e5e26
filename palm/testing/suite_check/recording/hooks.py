"""Patches libraries once the project imports them. Importing them ourselves could change what the tests do."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from palm.sim.user_code.patching.imports import Imports

Hook = Callable[[Any], None]
"""A function that patches the module that it receives."""


class Hooks(Imports):
    """Calls each hook with its module, at once if that is loaded, and otherwise right after its import."""

    def __init__(self, hooks: Mapping[str, Hook]) -> None:
        super().__init__(hooks, self._load_and_patch, lambda load: load(), lambda name, load: load())
        self._hooks = hooks
        self._patched: set[ModuleType] = set()
        sys.meta_path.insert(0, self)
        for name in hooks:
            self._patch(name)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return super().find_spec(fullname, path, target) if fullname in self._hooks else None

    def _load_and_patch(self, name: str, load: Callable[[], None]) -> None:
        load()
        self._patch(name)

    def _patch(self, name: str) -> None:
        module = sys.modules.get(name)  # the loader also calls this before the module exists
        if module is None or module in self._patched:
            return
        self._patched.add(module)
        # If this version lacks a function, the summary shows that no requests or no writes were seen.
        with suppress(AttributeError):
            self._hooks[name](module)
