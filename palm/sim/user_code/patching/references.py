"""Finds a module's references to real clocks, locks and other objects that the sandbox must replace.

References to the real clock can come from `from time import time`, `clock = time.monotonic` in a class,
`timer=time.monotonic` as a default argument, `field(default_factory=datetime.now)`, or the timer inside a module-level
`TTLCache`.
"""

from __future__ import annotations

import gc
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from itertools import compress
from types import CellType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, NamedTuple

from palm.sim.user_code.user_files import has_users_class, is_palm_file, is_user_file, package_of

MAX_DEPTH = 4
"""How many levels of attributes to search for references to the real clock, starting from a user's module. Four levels
are enough to find the timer inside `cachetools.func.ttl_cache`.
"""

_CELL = vars(CellType)["cell_contents"]
"""The descriptor through which a closure's variable is read and written like a slot."""

Wanted = Callable[[object, bool], bool]
"""A predicate that selects the values to replace with simulated ones. The predicate takes a value and a flag. The flag
is true if the reference to the value is in the user's own code, and false if the reference is in a library object.
"""


class Reference(NamedTuple):
    get: Callable[[], Any]
    put: Callable[[Any], None]


def references_in(holder: ModuleType | type, wanted: Wanted, *, in_objects: bool) -> list[Reference]:
    """Search a module or class for values that satisfy the predicate `wanted`. The search includes the classes and
    functions that are defined in that module or class.

    If `in_objects` is true, the search also descends into the attributes of objects that the module or class refers to.
    """
    module = holder.__name__ if isinstance(holder, ModuleType) else holder.__module__
    found: list[Reference] = []
    seen = {id(holder)}
    pending: list[tuple[object, int]] = [(holder, 0)]
    for owner, depth in pending:
        for value, get, put, key in attributes_of(owner):
            if wanted(value, depth == 0 or has_users_class(owner)):
                found.append(Reference(partial(get, key), partial(put, key)))
            elif id(value) not in seen:
                kind = type(value)  # not `isinstance`, which would make lazy proxies load their targets
                if kind is FunctionType or issubclass(kind, type):
                    is_own = value.__module__ == module
                    follows = is_own or (in_objects and kind is FunctionType and hasattr(value, "__wrapped__"))
                else:
                    is_own = kind in (staticmethod, classmethod)
                    follows = is_own or (in_objects and _is_plain_object(kind))
                if is_own or (follows and depth < MAX_DEPTH):
                    seen.add(id(value))
                    pending.append((value, depth + (not is_own)))
    return found


_unfreeze_once = cache(gc.unfreeze)  # `gc.freeze` hides objects from a search of the heap


_listed_heaps: list[dict[type, list[Any]]] = []


def instances_of(*bases: type) -> list[Any]:
    """Search the whole heap for the instances of some classes, which takes some tens of milliseconds."""
    kinds = list(bases)
    for base in kinds:
        kinds += type.__subclasses__(base)
    if _listed_heaps:
        return [value for kind in dict.fromkeys(kinds) for value in _listed_heaps[-1].get(kind, ())]
    _unfreeze_once()
    objects = gc.get_objects()
    return list(compress(objects, map(set(kinds).__contains__, map(type, objects))))


@contextmanager
def heap_listed_once() -> Iterator[None]:
    """Make the block's calls of `instances_of` share one listing. They miss the objects that the block creates."""
    _unfreeze_once()
    _listed_heaps.append(by_class(gc.get_objects()))
    try:
        yield
    finally:
        _listed_heaps.pop()


def by_class(values: Iterable[Any]) -> dict[type, list[Any]]:
    groups = defaultdict(list)
    for value in values:
        groups[type(value)].append(value)
    return groups


def _is_plain_object(kind: type) -> bool:
    package = package_of(kind)
    return package not in ("palm", "_pytest") and package not in sys.stdlib_module_names


def attributes_of(owner: Any) -> Iterator[tuple[Any, Callable[..., Any], Callable[..., None], Any]]:
    """Yield a (value, getter, setter, key) tuple for each attribute of `owner`. The getter and the setter use the key
    to read and replace that attribute.
    """
    kind = type(owner)
    if kind in (staticmethod, classmethod):
        if type(owner.__func__) is FunctionType:
            yield from attributes_of(owner.__func__)
        return
    if kind is FunctionType:
        if is_palm_file(owner.__code__.co_filename) and not hasattr(owner, "__wrapped__"):
            return  # a replacement must keep its reference to the original
        for cell in owner.__closure__ or ():
            yield _slot(cell, _CELL), partial(_slot, cell), partial(_put_slot, cell), _CELL
        for index, value in enumerate(owner.__defaults__ or ()):
            yield value, partial(_default, owner), partial(_put_default, owner), index
        for name, value in (owner.__kwdefaults__ or {}).items():
            yield value, owner.__kwdefaults__.get, owner.__kwdefaults__.__setitem__, name
    is_class = issubclass(kind, type)
    try:
        names = vars(owner) if is_class else object.__getattribute__(owner, "__dict__")
    except AttributeError:
        names = {}
    get, put = names.get, partial(setattr, owner) if is_class else names.__setitem__
    for name, value in list(names.items()):
        yield value, get, put, name
    for base in kind.__mro__ if hasattr(kind, "__slots__") and not is_class else ():
        for slot in vars(base).values():
            if type(slot) is MemberDescriptorType:
                yield _slot(owner, slot), partial(_slot, owner), partial(_put_slot, owner), slot


def _slot(owner: object, slot: MemberDescriptorType) -> Any:
    try:
        return slot.__get__(owner)
    except (AttributeError, ValueError):  # it is empty
        return None


def _put_slot(owner: object, slot: MemberDescriptorType, value: Any) -> None:
    slot.__set__(owner, value)


def _default(function: FunctionType, index: int) -> Any:
    return (function.__defaults__ or ())[index]


def _put_default(function: FunctionType, index: int, value: Any) -> None:
    defaults = list(function.__defaults__ or ())
    defaults[index] = value
    function.__defaults__ = tuple(defaults)


class ModuleScan:
    """Finds the modules that have been imported since the last scan. Looking only at new modules saves each simulation
    from examining thousands of modules again.
    """

    def __init__(self) -> None:
        self.known: set[str] = set()
        """The names of the modules that have already been examined, which the `new_names` method leaves out of its
        result.
        """
        self._names: set[str] = set()
        self._fingerprint: tuple[int, object] = (0, None)
        """Two values from the last scan: the number of loaded modules, and the most recently loaded module. The next
        scan compares these values to detect whether anything has been imported in between. Every import changes at
        least one of these two values.
        """

    def new_names(self) -> set[str]:
        """Return the names of the loaded modules that are not in `known`."""
        fingerprint = len(sys.modules), next(reversed(sys.modules.items()))
        if fingerprint != self._fingerprint:
            self._fingerprint, self._names = fingerprint, set(sys.modules)
        self._names = self._names - self.known
        return set(self._names)


_scan = ModuleScan()
_user_modules: set[str] = set()
"""The names of the modules that the user wrote. Each module is classified once, because there may be thousands."""


def related_modules(modules: Iterable[ModuleType]) -> list[ModuleType]:
    """Return the given modules, the other loaded modules of their packages, and all loaded modules that the user
    wrote. PALM's own modules are left out, because the sandbox needs its references to the real functions.
    """
    for name in _scan.new_names():
        _scan.known.add(name)
        module = sys.modules.get(name)
        if isinstance(module, ModuleType) and is_user_file(getattr(module, "__file__", None) or "<none>"):
            _user_modules.add(name)
    names = set(_user_modules)
    if packages := {module.__name__.partition(".")[0] for module in modules if module.__name__ not in names} - {"palm"}:
        names.update(name for name in list(sys.modules) if name.partition(".")[0] in packages)
    return [module for name in sorted(names) if isinstance(module := sys.modules.get(name), ModuleType)]
