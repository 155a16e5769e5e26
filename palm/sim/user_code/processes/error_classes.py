"""Gives a simulated caller the class of an application error that it would get in its own process.

A real process chooses among the classes that it has defined. The simulator's one interpreter also has the classes of
all other processes, and a copy of a scenario's file for each server and program that names it.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from types import ModuleType

from palm.core import application_errors
from palm.core.application_errors import defined_classes, known_classes, new_instance, path_of, subclasses_of
from palm.errors import ApplicationError, HandlerFailed
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.processes.imported_modules import imported_modules, is_users_module
from palm.sim.user_code.processes.process_state import ProcessState

SCRIPT_PREFIX = "palm_scenario_"
"""Begins the module name of a file that a scenario names, which is `__main__` in a real process."""

_SCRIPT = re.compile(rf"^[\w.]*\b{SCRIPT_PREFIX}\w+(?=:)")
_loads: list[tuple[object, Mapping[str, ModuleType]]] = []
"""Each class or function that has been loaded from a scenario's file, with its own copies of the modules."""
_defined_by: dict[ModuleType, list[type]] = {}
"""The error classes that were defined while each copy of a scenario's file was executed, including its imports."""
_receivers: list[ProcessState] = []


def install(patches: Patches) -> None:
    patches.wrap(application_errors, "new_error", _for_the_caller)
    patches.undo += [_loads.clear, _defined_by.clear]


@contextmanager
def recording_definitions(module: ModuleType) -> Iterator[None]:
    """Record the error classes that the `with` block defines for a file, even if no variable names them."""
    before = {id(kind): kind for kind in subclasses_of(ApplicationError)}
    yield
    if defined := [kind for kind in subclasses_of(ApplicationError) if id(kind) not in before]:
        _defined_by[module] = defined


def record_load(entry_point: object, modules: Iterable[ModuleType]) -> None:
    """Record the copies of the modules that were executed for a class or function, until the sandbox is uninstalled."""
    _loads.append((entry_point, {module.__name__: module for module in modules}))


@contextmanager
def receiving_for(process: ProcessState) -> Iterator[None]:
    """Create the errors of the `with` block for a process, although none of its user code is running."""
    _receivers.append(process)
    try:
        yield
    finally:
        _receivers.pop()


def _for_the_caller(real: Callable[[list[str]], HandlerFailed]) -> Callable[[list[str]], HandlerFailed]:
    def new_error(paths: list[str]) -> HandlerFailed:
        caller = _caller()
        if caller is None or not caller.entry_points:  # the test itself
            return real(paths)
        if not _loads and not _has_namesakes(paths):
            return real(paths)
        if caller.error_classes is None:
            caller.error_classes = _classes_at_start(caller.entry_points)
        return _new_error(paths, caller.error_classes)

    return new_error


def _caller() -> ProcessState | None:
    if (process := current_process()) is not None:
        return process.state
    return _receivers[-1] if _receivers else None


def _new_error(sent_paths: list[str], own_classes: dict[str, type]) -> HandlerFailed:
    """Return an instance of the caller's class for the nearest of the paths.

    A function may also create a class while it runs, or import one, and then gets the copy in `sys.modules`. Nothing
    records which process has done so, so the error is an instance of that class too.
    """
    paths = list(map(_as_in_real_process, sent_paths))
    own = list(known_classes(paths, own_classes))
    while len(own) > 1 and "<locals>" in own[0].__qualname__ and not issubclass(own[0], own[1]):
        del own[0]  # its base is not the caller's, so another copy of the file has created it
    late = next(known_classes(paths, own_classes | _late_classes(sent_paths)), None)
    if late is None or (own and issubclass(own[0], late)):
        return new_instance(own)
    if not own or issubclass(late, own[0]):
        return new_instance([late, *own])
    error = new_instance(own)
    bases: tuple[type, ...] = (type(error), late)
    with suppress(Exception):  # a metaclass or a built-in base may refuse
        error.__class__ = _subclass_of(bases)
    return error


def _classes_at_start(entry_points: tuple[object, ...]) -> dict[str, type]:
    """Return the classes, by path, that a real process has once it has imported its entry points."""
    copies = next((modules for loaded, modules in _loads if loaded is entry_points[0]), {})
    classes = list(subclasses_of(ApplicationError))
    modules = imported_modules(entry_points, copies)
    found = [kind for kind in classes if _is_in_library(kind)]
    found += [kind for kind in classes if "<locals>" in kind.__qualname__ and kind.__module__ in modules]
    found += _error_classes_in(modules.values(), classes)
    # These win, because a name in `sys.modules` may lead to another process's copy of the module.
    found += [kind for module in modules.values() for kind in _defined_by.get(module, ())]
    return {_as_in_real_process(path_of(kind)): kind for kind in found}


def _has_namesakes(paths: list[str]) -> bool:
    counts = Counter(kind.__name__ for kind in subclasses_of(ApplicationError))
    return any(counts[re.split("[:.]", path)[-1]] > 1 for path in paths)


def _as_in_real_process(path: str) -> str:
    return _SCRIPT.sub("__main__", path)


def _late_classes(sent_paths: list[str]) -> dict[str, type]:
    """Return the classes, by path, that any process may have imported or created since its start."""
    defined = defined_classes()
    if not _loads:
        return defined
    late = {path: kind for path, kind in defined.items() if kind.__module__ in sys.modules and not _SCRIPT.match(path)}
    from_loads = {id(kind) for kinds in _defined_by.values() for kind in kinds}
    for path in sent_paths:
        if path in defined and id(defined[path]) not in from_loads:
            late[_as_in_real_process(path)] = defined[path]
    return late


def _is_in_library(kind: type) -> bool:
    return kind.__module__ in sys.modules and not is_users_module(sys.modules[kind.__module__])


def _error_classes_in(modules: Iterable[ModuleType], error_classes: list[type]) -> list[type]:
    """Return the error classes that the modules or their classes hold in variables."""
    holders: list[ModuleType | type] = list(modules)
    names = {module.__name__ for module in holders}
    found: dict[int, type] = {}
    for holder in holders:
        for value in list(vars(holder).values()):
            if issubclass(type(value), type) and id(value) not in found:
                found[id(value)] = value
                if value.__module__ in names:
                    holders.append(value)
    wanted = set(map(id, error_classes))
    return [kind for key, kind in found.items() if key in wanted]


@lru_cache(maxsize=256)
def _subclass_of(bases: tuple[type, ...]) -> type:
    return type(HandlerFailed.__name__, bases, {"__module__": HandlerFailed.__module__})
