"""Replaces attributes of modules and classes, and remembers how to restore them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import FunctionType, ModuleType
from typing import Any


class Patches:
    """A set of replacements that are undone together, in reverse order."""

    def __init__(self) -> None:
        self.undo: list[Callable[[], object]] = []
        self.replaced: dict[int, tuple[object, object]] = {}
        """The original and its replacement, by the original's `id`, for module attributes."""

    def replace(self, holder: Any, name: str, replacement: object) -> None:
        """Set an attribute. If `holder` is a module, copies made by `from module import name` can be replaced too."""
        original = getattr(holder, name)
        if isinstance(holder, ModuleType):
            if isinstance(replacement, FunctionType) and not isinstance(original, FunctionType | type):
                replacement = staticmethod(replacement)  # like a builtin, it must not become a method in a class
            self.replaced[id(original)] = (original, replacement)
        self.set(holder, name, replacement)

    def wrap(self, holder: Any, name: str, wrapper: Callable[[Any], object]) -> None:
        """Replace an attribute with `wrapper(original)`. Does nothing if this platform lacks the attribute."""
        if hasattr(holder, name):
            self.replace(holder, name, wrapper(getattr(holder, name)))

    def set(self, holder: Any, name: str, replacement: object) -> None:
        """Set an attribute on this object only, leaving copies made by `from module import name` unchanged."""
        if name in vars(holder):
            self.undo.append(partial(setattr, holder, name, vars(holder)[name]))
        else:
            self.undo.append(partial(delattr, holder, name))
        setattr(holder, name, replacement)

    def restore(self) -> None:
        while self.undo:
            self.undo.pop()()
        self.replaced.clear()
