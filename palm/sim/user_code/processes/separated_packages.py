"""The installed packages of which each simulated process gets its own globals, as it does of the user's modules."""

from __future__ import annotations

import sys
from collections.abc import Collection
from importlib import import_module
from types import ModuleType

from palm.errors import BadRequest
from palm.sim.user_code.processes.mutable_parts import library_globals
from palm.sim.user_code.user_files import TOOLS

_ALWAYS_SHARED = frozenset({"palm", "pytest", *TOOLS, *sys.stdlib_module_names})
"""The packages on which the simulator itself runs."""


class SeparatedPackages:
    """Imports the packages, and contains the names of their modules. Raises `BadRequest` for a wrong name."""

    def __init__(self, names: Collection[str]) -> None:
        if isinstance(names, str):
            raise BadRequest(f"palm_packages must be a set of names, as in {{{names!r}}}")
        for name in sorted(names, key=str):
            if not isinstance(name, str):
                raise BadRequest(f"palm_packages has {name!r}, but needs the package's name as a string")
            if name.partition(".")[0] in _ALWAYS_SHARED:
                raise BadRequest(f"palm_packages has {name!r}, whose globals the simulator itself needs")
            try:
                import_module(name)
            except ImportError as error:
                raise BadRequest(f"palm_packages has {name!r}, which cannot be imported: {error}") from error
        self._prefixes = tuple(f"{name}." for name in names)
        self._shared = set[int]()
        self._known_globals = 0

    def __contains__(self, module: object) -> bool:
        return f"{module}.".startswith(self._prefixes)

    def modules(self) -> list[ModuleType]:
        return [module for name, module in sorted(_loaded().items()) if name in self]

    def shared_globals(self) -> set[int]:
        """Return `library_globals` without those of the packages. An imported `os.environ`, for example, remains."""
        known = library_globals()
        if len(known) != self._known_globals:
            self._known_globals = len(known)
            basic = [module for name, module in _loaded().items() if name.partition(".")[0] in _ALWAYS_SHARED]
            self._shared = set(known) - (_ids_in(self.modules()) - _ids_in(basic))
        return self._shared


def _loaded() -> dict[str, ModuleType]:
    return {name: module for name, module in list(sys.modules.items()) if type(module) is ModuleType}


def _ids_in(modules: list[ModuleType]) -> set[int]:
    return {id(value) for module in modules for value in list(vars(module).values())}
