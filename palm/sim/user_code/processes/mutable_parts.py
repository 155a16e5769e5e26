"""Finds the mutable parts of an object graph, and reads and overwrites their contents in place.

Simulated processes share one interpreter, but each needs its own state of the user's modules. A copy of an object would
not reach the code that already refers to it, so `process_globals` swaps the object's contents instead.
"""

from __future__ import annotations

import _thread
import gc
import sys
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import chain
from operator import is_
from types import BuiltinFunctionType, CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

from palm.sim.libraries.orm_models import belongs_to_orm
from palm.sim.libraries.sqlalchemy.orm import is_mapped, mapping_attributes
from palm.sim.user_code.patching.references import ModuleScan
from palm.sim.user_code.user_files import TOOLS, is_user_file, package_of

Contents = tuple[Any, ...]

_OPAQUE_PACKAGES = TOOLS | {"palm", "unittest", "logging", "concurrent", "enum", "pathlib", "re", "io", "_io"}
"""The packages whose objects are immutable, belong to the test, or stand for something outside the process."""
_OPAQUE_CLASSES = (type, ModuleType, threading.Thread, _thread._local)
ATOMS = frozenset({str, bytes, int, float, bool, type(None)})
_HEAP_TYPE = 1 << 9  # Py_TPFLAGS_HEAPTYPE
_WITHOUT_ATTRIBUTES = frozenset({dict, list, set, tuple, frozenset, CellType})
"""The most common objects, for which a search should not raise and catch an AttributeError."""


@dataclass(eq=False, slots=True)  # a frozen one takes four times as long to create
class Part:
    """A container, variable or namespace whose contents can be read as a flat tuple and written back.

    Attributes:
        owner: The object that has the part.
        views: Collections that always show the present contents. Without any, the garbage collector must see them.
    """

    read: Callable[[], Contents]
    write: Callable[[Contents], None]
    owner: object = None
    views: tuple[Collection[Any], ...] = ()

    @property
    def is_mapping(self) -> bool:
        return len(self.views) == 2  # its keys and its values


class Snapshot:
    """The contents of many parts. Comparing them all at once is several times as fast as reading each."""

    def __init__(self, parts: list[Part]) -> None:
        self._views = [view for part in parts for view in part.views]
        self._owners = list({id(part.owner): part.owner for part in parts if not part.views}.values())
        self._sizes, self._items = list(map(len, self._views)), list(chain(*self._views))
        self._referents = tuple(gc.get_referents(*self._owners))

    def is_current(self) -> bool:
        return (
            list(map(len, self._views)) == self._sizes
            and all(map(is_, chain.from_iterable(self._views), self._items))
            and is_same(tuple(gc.get_referents(*self._owners)), self._referents)
        )


def namespace(holder: ModuleType | type, skipped: Container[str], *, is_model: bool = False) -> Part:
    """Return the variables of a module or class, except for the names in `skipped` and imported modules.

    If SQLAlchemy maps the class later, the attributes that it sets are included, whatever their names. If it
    already `is_model` of an ORM, the ORM's attributes never are. An attribute that is the user's now stays so, whatever
    is stored in it later.
    """
    included: dict[str, Any] = {}

    def variables() -> dict[str, Any]:
        own = {
            name: value
            for name, value in vars(holder).items()
            if name not in skipped and name[-2:] != "__" and type(value) is not ModuleType
        }
        if is_model:
            return {name: value for name, value in own.items() if name in included or not belongs_to_orm(value)}
        return mapping_attributes(holder) | own

    included = variables()
    excluded = {name: value for name, value in vars(holder).items() if name not in included}
    keys: Contents = ()
    values: Contents = ()
    filtered: Contents = ()

    def read() -> Contents:
        nonlocal keys, values, filtered
        # This runs at every switch between processes, and comparing is several times as fast as filtering.
        names = vars(holder)
        if (*names,) != keys or not all(map(is_, names.values(), values)):
            keys, values, filtered = (*names,), (*names.values(),), _read_dict(dict, variables())
        return filtered

    def write(contents: Contents) -> None:
        before, after = variables(), dict(_pairs(contents))
        is_orm_class = is_model or is_mapped(holder)
        for name in before.keys() - after.keys():
            if name in excluded and is_orm_class:  # such as the class's own `__init__`
                setattr(holder, name, excluded[name])
            else:
                delattr(holder, name)
        for name, value in after.items():
            if name not in before or before[name] is not value:
                setattr(holder, name, value)

    return Part(read, write, holder, (vars(holder).keys(), vars(holder).values()))


def is_same(contents: Contents, other: Contents) -> bool:
    return contents is other or (len(contents) == len(other) and all(map(is_, contents, other)))


def merged(part: Part, own: Contents, before: Contents, after: Contents) -> Contents:
    """Return `own` with the change from `before` to `after`. Mappings change key by key, and other parts whole."""
    if not part.is_mapping:
        return after
    result, old, new = (dict(_pairs(contents)) for contents in (own, before, after))
    for key in old.keys() - new.keys():
        result.pop(key, None)
    result.update({key: value for key, value in new.items() if key not in old or old[key] is not value})
    return (*result.keys(), *result.values())


def is_opaque(value: object) -> bool:
    """Return whether a search must not look inside a value."""
    kind: type = type(value)
    return is_opaque_class(kind)


@lru_cache(maxsize=4096)
def is_opaque_class(kind: type) -> bool:
    return (
        kind in ATOMS
        or issubclass(kind, _OPAQUE_CLASSES)
        or package_of(kind) == "typing"
        or any(package_of(base) in _OPAQUE_PACKAGES for base in kind.__mro__)
    )


def parts_of(value: Any) -> tuple[list[Part], list[Any]]:
    """Return the mutable parts of one object, and the objects that it refers to, except for numbers and strings."""
    kind = type(value)  # not `isinstance`, which would make lazy proxies load their targets
    parts = [] if kind is FunctionType else list(_own_parts(value))
    referents = [item for part in parts for item in part.read()]
    if issubclass(kind, tuple | frozenset):
        referents += value
    elif kind is FunctionType:
        referents += [value.__closure__, value.__defaults__, value.__kwdefaults__]
    elif kind is MethodType:
        referents += [value.__self__, value.__func__]
    elif kind in (staticmethod, classmethod):
        referents.append(value.__func__)
    elif kind is property:
        referents.append(value.fget)
    elif kind is ContextVar:
        referents += gc.get_referents(value)  # its default
    elif kind is partial:
        referents += [value.func, value.args, value.keywords]
    if kind not in _WITHOUT_ATTRIBUTES:
        with suppress(AttributeError):
            attributes = object.__getattribute__(value, "__dict__")
            if attributes or kind is not FunctionType:
                referents.append(attributes)
    return parts, [referent for referent in referents if type(referent) not in ATOMS]


def referents_of(kind: type, values: list[Any]) -> list[Any]:
    """Return what `parts_of` leads to from many objects of one class, several times as fast."""
    if _is_transparent(kind):
        return gc.get_referents(*values)
    return [referent for value in values for referent in parts_of(value)[1]]


@lru_cache(maxsize=4096)
def _is_transparent(kind: type) -> bool:
    """Whether the garbage collector sees only an object's class, attributes and items, and no state of C code."""
    others = set(kind.__mro__) - _WITHOUT_ATTRIBUTES - {object, MethodType}
    return all(
        base.__flags__ & _HEAP_TYPE and type(vars(base).get("__new__")) is not BuiltinFunctionType for base in others
    )


def _own_parts(value: Any) -> Iterator[Part]:
    kind: Any = type(value)
    if issubclass(kind, dict):
        mapping = OrderedDict if issubclass(kind, OrderedDict) else dict
        views = mapping.keys(value), mapping.values(value)
        yield Part(partial(_read_dict, mapping, value), partial(_write_dict, mapping, value), value, views)
    for base, add in ((list, list.extend), (set, set.update), (deque, deque.extend), (bytearray, bytearray.extend)):
        if issubclass(kind, base):
            # A subclass may have its own `__iter__`, but the garbage collector cannot see bytes.
            own = (value,) if kind is base or base is bytearray else ()
            yield Part(partial(_read_items, base, value), partial(_write_items, base, add, value), value, own)
    for slot in _slots_of(kind):
        yield Part(partial(_read_slot, value, slot), partial(_write_slot, value, slot), value)


@lru_cache(maxsize=4096)
def _slots_of(kind: type) -> list[Any]:
    slots = [vars(CellType)["cell_contents"]] if kind is CellType else []
    for names in map(vars, kind.__mro__):
        if "__slots__" in names:
            slots += [slot for slot in names.values() if type(slot) is MemberDescriptorType]
    return slots


# The methods of the base class are called, because a subclass such as a cache may do more than store items.


def _pairs(contents: Contents) -> Iterable[tuple[Any, Any]]:
    return zip(contents, contents[len(contents) // 2 :], strict=False)


def _read_dict(base: Any, value: Any) -> Contents:
    return (*base.keys(value), *base.values(value))


def _write_dict(base: Any, value: Any, contents: Contents) -> None:
    base.clear(value)
    for key, item in _pairs(contents):
        base.__setitem__(value, key, item)


def _read_items(base: Any, value: Any) -> Contents:
    return tuple(base.__iter__(value))


def _write_items(base: Any, add: Callable[[Any, Any], None], value: Any, contents: Contents) -> None:
    base.clear(value)
    add(value, contents)


def _read_slot(owner: object, slot: Any) -> Contents:
    try:
        return (slot.__get__(owner),)
    except (AttributeError, ValueError):  # it is empty
        return ()


def _write_slot(owner: object, slot: Any, contents: Contents) -> None:
    if contents:
        slot.__set__(owner, contents[0])
    else:
        slot.__delete__(owner)


is_separated: Callable[[str], bool] = lambda file: False  # noqa: E731  # `palm check` replaces it
"""Whether each process can have its own state of the library module in a file."""

_scan = ModuleScan()
_library_globals: dict[int, object] = {}


def library_globals() -> Collection[int]:
    """Return the ids of the objects that are shared global variables of libraries, such as `django.conf.settings`."""
    for name in _scan.new_names():
        _scan.known.add(name)
        module = sys.modules.get(name)
        names = vars(module) if issubclass(type(module), ModuleType) else {}
        file = names.get("__file__") or "<none>"
        if not is_user_file(file) and not is_separated(file):
            _library_globals.update((id(value), value) for value in list(names.values()) if type(value) not in ATOMS)
    return _library_globals
