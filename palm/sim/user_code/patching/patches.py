"""Replaces attributes of modules and classes, and remembers how to restore them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from palm.sim.user_code.environment import thread


class Patches:
    """A set of monkey patches that are undone together, in reverse order."""

    def __init__(self) -> None:
        self.undo: list[Callable[[], object]] = []
        self.replaced: dict[int, tuple[object, object]] = {}
        """The original value and the replacement of each patched module attribute, keyed by the `id` of the
        original.
        """

    def replace(self, holder: Any, name: str, replacement: object) -> None:
        """Patch an attribute of `holder`.

        If `holder` is a module, the original value is remembered, so that copies made by `from module import name` can
        be found and patched later.
        """
        original = getattr(holder, name)
        if isinstance(holder, ModuleType):
            if isinstance(replacement, FunctionType) and not isinstance(original, (FunctionType, type)):
                replacement = staticmethod(replacement)  # like a builtin, it must not become a method in a class
            self.replaced[id(original)] = (original, replacement)
        self.set(holder, name, replacement)

    def wrap(self, holder: Any, name: str, wrapper: Callable[[Any], object]) -> None:
        """Replace an attribute with `wrapper(original)`, unless the attribute does not exist on this platform."""
        if hasattr(holder, name):
            self.replace(holder, name, wrapper(getattr(holder, name)))

    def simulate(self, holder: Any, name: str, simulated: Callable[..., Any]) -> None:
        """Make user code call `simulated(environment, ...)` instead of a function, if this platform has it."""
        self.wrap(holder, name, partial(in_user_code, simulated))

    def set(self, holder: Any, name: str, replacement: object) -> None:
        """Replace an attribute of the given object only. References that other modules obtained with `from module
        import name` keep the old value.
        """
        if name in vars(holder):
            self.undo.append(partial(setattr, holder, name, vars(holder)[name]))
        else:
            self.undo.append(partial(delattr, holder, name))
        setattr(holder, name, replacement)

    def restore(self) -> None:
        while self.undo:
            self.undo.pop()()
        self.replaced.clear()


@contextmanager
def patched(holder: Any, name: str, replacement: object) -> Iterator[None]:
    """Replace one attribute for the duration of a `with` block."""
    patches = Patches()
    patches.set(holder, name, replacement)
    try:
        yield
    finally:
        patches.restore()


def set_environment_variables(values: Mapping[str, str | None]) -> None:
    """Set environment variables, and remove those whose value is None."""
    for name, value in values.items():
        os.environ.pop(name, None)
        if value is not None:
            os.environ[name] = value


def in_user_code(simulated: Callable[..., Any], real: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `simulated` in user code, with the `Environment` first, and `real` elsewhere."""

    def call(*args: Any, **named: Any) -> Any:
        environment = thread.current
        return real(*args, **named) if environment is None else simulated(environment, *args, **named)

    return call
