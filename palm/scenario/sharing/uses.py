"""Reports each use of a module's global variable, and describes who has used it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, ModuleType
from typing import Any, Literal, NamedTuple

from palm.sim.user_code.user_files import is_palm_file, short_name


class User(NamedTuple):
    """A simulated process or a check. `serial` tells apart the starts of a program, and checks with the same name."""

    kind: Literal["service", "program", "check"]
    name: str
    serial: int = 0

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" if self.name else "a fake"


class Variable(NamedTuple):
    module: ModuleType
    name: str

    @property
    def value(self) -> Any:
        return vars(self.module).get(self.name)

    def is_named_in(self, code: CodeType) -> bool:
        """Whether a function spells out the name, as an identifier or a string, instead of computing it."""
        return self.name in code.co_names or any(
            self.name in (constant if type(constant) is tuple else [constant]) for constant in code.co_consts
        )

    def __str__(self) -> str:
        return f"`{self.name}` of {short_name(vars(self.module)['__file__'])}"


def variables_of(modules: Iterable[ModuleType]) -> Iterator[tuple[Variable, Any]]:
    """Yield the modules' variables with their values, except for those such as `__name__`."""
    for module in modules:
        for name, value in vars(module).copy().items():
            if not name.endswith("__"):
                yield Variable(module, str(name)), value


class VariableWatch:
    """Calls a listener with a watched variable and the code that reads or assigns it, until it is closed."""

    def __init__(self) -> None:
        self._keys: dict[Variable, _Key] = {}

    def add(self, variable: Variable, listener: Callable[[Variable, CodeType], None]) -> None:
        if variable.name not in vars(variable.module):
            return
        if (key := self._keys.get(variable)) is None:
            key = self._keys[variable] = _Key(variable.name)
            key.variable, key.listeners = variable, []
        if listener not in key.listeners:
            key.listeners.append(listener)
            _replace_key(variable, key)

    def close(self) -> None:
        for variable, key in self._keys.items():
            key.listeners.clear()
            if variable.name in vars(variable.module):
                _replace_key(variable, variable.name)
        self._keys.clear()


class _Key(str):
    """A variable's name in its module's dict. Python has no hook for a global, but each lookup compares the key."""

    variable: Variable
    listeners: list[Callable[[Variable, CodeType], None]]

    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        code = sys._getframe(1).f_code
        # A module that imports a variable only gives it another name, and is watched itself.
        if code.co_name != "<module>" and not is_palm_file(code.co_filename):
            for listener in self.listeners:
                listener(self.variable, code)
        return str.__eq__(self, other)

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (str(self),)


def _replace_key(variable: Variable, key: str) -> None:
    variables = vars(variable.module)
    # This is one call of C code, so another real thread never finds the variable missing.
    variables.update(zip([key], map(variables.pop, [variable.name]), strict=False))
