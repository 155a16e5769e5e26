"""Patches the modules that were imported before the sandbox was installed, so that they too use simulated clocks,
random numbers and locks.

Patching the `time` module is not enough, because a module that has already run `from time import monotonic` keeps a
reference to the real clock. Each module is searched for references to real functions only once, and later simulations
reuse the results of that search.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from datetime import date, datetime
from functools import partial
from types import BuiltinMethodType, ModuleType
from weakref import WeakKeyDictionary

from palm.sim.user_code.concurrency.locks import SIMULATED
from palm.sim.user_code.concurrency.thread_locals import separate_thread_locals
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.patching.pydantic_defaults import VALIDATOR, simulated_validators
from palm.sim.user_code.patching.references import ModuleScan, Reference, references_in
from palm.sim.user_code.system import clocks
from palm.sim.user_code.unsupported.real_io import watch_open_sqlite
from palm.sim.user_code.user_files import TOOLS, is_library, source_matches

_LIBRARY_NAMES = frozenset({"time", "random", "uuid", "posix", "_queue", "_thread", "threading", "_sqlite3", None})
"""The standard library modules that have simulated functions. If a third-party library has imported such a function
with `from module import name`, the library's reference is replaced too. The simulated `datetime` and `date` classes are
only given to libraries that read the current date. Other libraries keep the real classes, because a check such as
`type(x) is datetime` would fail with the simulated class.
"""
_HARMLESS = TOOLS | {"palm", "encodings"}
"""The packages whose modules create nothing that makes a search of the heap necessary."""


class Adoption:
    """Finds references to real clocks, random functions and locks in imported modules, and replaces them with simulated
    ones.
    """

    def __init__(self, patches: Patches) -> None:
        self._patches = patches
        self._found: WeakKeyDictionary[ModuleType | type, tuple[int, list[Reference]]] = WeakKeyDictionary()
        """A cache of the references to real clocks, random functions and locks that were found in each module or class.
        Each entry also records how many attributes the module or class had when it was searched.
        """
        self._validators: WeakKeyDictionary[ModuleType | type, dict[type, object]] = WeakKeyDictionary()
        self._scan = ModuleScan()
        self._imported_inside: set[str] = set()
        """The modules that were imported in the sandbox, which has seen their thread-locals and SQLite connections."""
        self._in_libraries: list[Reference] = []

    def adopt(self, holder: ModuleType | type, *, is_user_code: bool = True) -> None:
        """Replace a module's or class's references to real functions (`from time import sleep`) with simulated ones.

        If `is_user_code` is true, the locks of the module or class are replaced as well.
        """
        size, references = self._found.get(holder, (0, []))
        if size != len(vars(holder)):
            wanted = self._is_stateful_or_replaced if is_user_code else self._is_replaced
            references = [*references, *references_in(holder, wanted, in_objects=is_user_code)]
            self._found[holder] = len(vars(holder)), references
            self._validators.setdefault(holder, {}).update(simulated_validators(holder, self._replacement))
        self._replace(references)
        for kind, validator in self._validators.get(holder, {}).items():
            self._patches.set(kind, VALIDATOR, validator)

    def adopt_libraries(self) -> None:
        """Replace the clocks, random functions and thread primitives that third-party packages have imported with `from
        module import name`.
        """
        names = self._scan.new_names()
        self._patches.undo.append(lambda: self._imported_inside.update(self._scan.new_names()))
        if any(name.partition(".")[0] not in _HARMLESS for name in names - self._imported_inside):
            separate_thread_locals()
            watch_open_sqlite()
        for name in names:
            self._scan.known.add(name)
            module, package = sys.modules.get(name), name.partition(".")[0]
            if type(module) is ModuleType and package not in TOOLS and is_library(vars(module).get("__file__") or ""):
                self._in_libraries += references_in(module, self._is_for_libraries, in_objects=False)
                if _reads_current_date(module):
                    self._in_libraries += references_in(module, self._is_date, in_objects=False)
        self._replace(self._in_libraries)

    def adopt_dates(self, names: Iterable[str]) -> None:
        """Give the simulated date classes to those of these libraries' modules that read the current date."""
        for name in sorted(names):
            module = sys.modules.get(name)
            file = (vars(module).get("__file__") or "") if type(module) is ModuleType else ""
            if module is not None and file.endswith(".py") and is_library(file) and _reads_current_date(module):
                self._replace(references_in(module, self._is_date, in_objects=False))

    def _replace(self, references: Iterable[Reference]) -> None:
        for reference in references:
            value = reference.get()
            if type(value) in SIMULATED and id(value) not in self._patches.replaced:
                self._patches.replaced[id(value)] = value, SIMULATED[type(value)]()
            replacement = self._replacement(value)
            if replacement is not None:
                reference.put(replacement)
                self._patches.undo.append(partial(reference.put, value))

    def _replacement(self, value: object) -> object:
        original, replacement = self._patches.replaced.get(id(value), (None, None))
        if original is value and value is not None:
            return replacement
        if type(value) is BuiltinMethodType and value.__name__ in ("now", "today", "utcnow"):
            for real, simulated in ((datetime, clocks.Datetime), (date, clocks.Date)):
                if value.__self__ is real:
                    return getattr(simulated, value.__name__)
        return None

    def _is_replaced(self, value: object, is_own: bool) -> bool:
        return type(value) not in SIMULATED and self._replacement(value) is not None

    def _is_stateful_or_replaced(self, value: object, is_own: bool) -> bool:
        return (is_own and type(value) in SIMULATED) or self._is_replaced(value, is_own)

    def _is_for_libraries(self, value: object, is_own: bool) -> bool:
        if id(value) not in self._patches.replaced or type(value) in SIMULATED:
            return False
        return getattr(value, "__module__", None) in _LIBRARY_NAMES

    def _is_date(self, value: object, is_own: bool) -> bool:
        return value is datetime or value is date


def _reads_current_date(module: ModuleType) -> bool:
    """Whether a module asks `datetime` or `date` for the current time, under any name that it has for the class."""
    names = [str(name) for name, value in vars(module).items() if value is datetime or value is date]
    if not names:
        return False
    classes = "|".join(map(re.escape, sorted({*names, "date", "datetime"})))
    return source_matches(module.__file__ or "", re.compile(rf"\b(?:{classes})\.(?:now|utcnow|today)\b".encode()))
