"""Follows the references from a module's variables, and notices which of the objects change."""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache, partial
from inspect import isdatadescriptor, ismethoddescriptor
from itertools import islice
from types import (
    BuiltinFunctionType,
    CellType,
    FrameType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

from palm.scenario.sharing.uses import Variable, variables_of
from palm.sim.user_code.concurrency.threads import SimpleQueue
from palm.sim.user_code.processes.mutable_parts import (
    ATOMS,
    Contents,
    Part,
    Snapshot,
    is_opaque,
    is_same,
    library_globals,
    namespace,
    parts_of,
)
from palm.sim.user_code.shared_modules import file_of
from palm.sim.user_code.user_files import is_user_file, package_of

_CONTAINERS = (dict, list, set, frozenset, tuple, deque)
_TRANSPARENT = (
    *_CONTAINERS,
    *(bytearray, MappingProxyType, SimpleNamespace, CellType, object, type),
    *(FunctionType, BuiltinFunctionType, MethodType, partial, classmethod, staticmethod, property),
)
"""The classes whose objects have no state besides the references that this module follows."""
_NOT_STATE = (ModuleType, FrameType, Enum, logging.Logger, logging.LoggerAdapter, type(os.environ))
MAX_QUICK_ITEMS = 5_000
"""How many items of each variable are compared between any two requests. A large catalogue would make each one slow."""


def is_ignored(value: Any) -> bool:
    """Whether a value is a constant, or belongs to the interpreter or a library and not to one copy of a module."""
    kind: type = type(value)  # `isinstance` would evaluate a lazy object, such as Django's settings
    if kind in ATOMS or issubclass(kind, _NOT_STATE):
        return True
    return issubclass(kind, type) and (issubclass(value, Enum) or not is_users_class(value))


@lru_cache(maxsize=4096)
def is_users_class(kind: type) -> bool:
    """Whether the user has defined a class. Loading a scenario's file removes earlier ones from `sys.modules`."""
    module = sys.modules.get(kind.__module__)
    return "__module__" in vars(kind) if module is None else is_user_file(file_of(module) or "<none>")


@lru_cache(maxsize=4096)
def is_library_class(kind: type) -> bool:
    return package_of(kind) not in sys.stdlib_module_names and kind is not SimpleQueue and not is_users_class(kind)


def referents(value: Any, max_items: int | None = None) -> Iterable[Any]:
    """Return the objects that a value refers to. A function's globals are not among them."""
    kind: type = type(value)
    if kind is FunctionType:
        return [*(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__, vars(value)]
    if issubclass(kind, type):
        members = [item for name, item in vars(value).items() if name[-2:] != "__" or type(item) is FunctionType]
        return [*members, *value.__bases__]
    if kind in _CONTAINERS:
        return list(islice(value.values() if kind is dict else value, max_items))
    if is_opaque(value) and kind is not SimpleQueue:
        return ()
    return gc.get_referents(value)[:max_items]


@dataclass(eq=False)
class Node:
    """An object or a variable, which was found first through the variable `origin`.

    Attributes:
        has_hidden_state: Whether it could change unnoticed, as an iterator, a lock or a library's object can.
    """

    value: Any
    origin: Variable
    holders: list[Node] = field(default_factory=list)
    has_hidden_state: bool = False

    def with_holders(self) -> list[Node]:
        """Return this node, and all those that lead to it."""
        found = {self: None}
        pending = [self]
        for node in pending:
            pending += [holder for holder in node.holders if holder not in found]
            found.update(dict.fromkeys(node.holders))
        return list(found)


class _WatchedParts:
    """The mutable parts of some objects, each with its last known contents."""

    def __init__(self) -> None:
        self.size = 0
        self._parts: list[tuple[Node, Part, Contents]] = []
        self._snapshot: Snapshot | None = None

    def add(self, node: Node, part: Part, contents: Contents) -> None:
        self.size += len(contents)
        self._parts.append((node, part, contents))
        self._snapshot = None

    def take_changes(self, *, keeps_watching: bool) -> list[Node]:
        if self._snapshot is not None and self._snapshot.is_current():
            return []
        changed, watched = [], []
        for node, part, before in self._parts:
            if not (is_unchanged := is_same(now := part.read(), before)):
                changed.append(node)
            if is_unchanged or keeps_watching:
                watched.append((node, part, now))
        self._parts, self._snapshot = watched, Snapshot([part for _, part, _ in watched])
        return changed


class ObjectGraph:
    """The variables of some modules, and the objects that they led to when each module was added."""

    def __init__(self, *, enters_libraries: bool = True) -> None:
        self.variables: dict[Variable, Node] = {}
        self.objects: dict[int, Node] = {}
        self._enters_libraries = enters_libraries
        self._modules: dict[ModuleType, None] = {}
        self._sizes = Counter[Variable]()
        self._small, self._large = _WatchedParts(), _WatchedParts()
        self._quick_calls = 0

    def add(self, modules: Iterable[ModuleType]) -> None:
        new = {module: None for module in modules if module not in self._modules}
        self._modules |= new
        pending = deque((value, self._add_variable(variable, value), False) for variable, value in variables_of(new))
        in_libraries = library_globals() if pending else ()
        while pending:
            value, holder, is_in_library = pending.popleft()
            if is_ignored(value) or id(value) in in_libraries:
                continue
            if id(value) not in self.objects:
                node = self._add_object(value, holder.origin)
                kind: type = type(value)
                node.has_hidden_state = not is_in_library and _has_hidden_state(value)
                if not is_in_library and not is_library_class(kind):
                    # These go first, so that an object counts as a library's only if nothing else leads to it.
                    pending.extendleft((item, node, False) for item in referents(value))
                elif self._enters_libraries:
                    pending.extend((item, node, not _has_users_class(item)) for item in referents(value))
            self.objects[id(value)].holders.append(holder)

    def take_changes(self, *, keeps_watching: bool = False, is_quick: bool = False) -> list[Node]:
        """Return the objects that have changed and the variables that have been assigned since the last call.

        An object is reported only once, unless the graph `keeps_watching` it. If the call `is_quick`, a change beyond a
        variable's first `MAX_QUICK_ITEMS` may be left to a later call, which misses it if it has been undone by then.
        """
        changed = []
        for variable, value in variables_of(self._modules):
            if (node := self.variables.get(variable)) is None or node.value is not value:
                node = node or self._add_variable(variable, value)
                node.value = value
                changed.append(node)
        changed += self._small.take_changes(keeps_watching=keeps_watching)
        self._quick_calls += 1
        if not is_quick or self._quick_calls * MAX_QUICK_ITEMS >= self._large.size:
            self._quick_calls = 0
            changed += self._large.take_changes(keeps_watching=keeps_watching)
        return changed

    def _add_variable(self, variable: Variable, value: object) -> Node:
        node = self.variables[variable] = Node(value, variable)
        return node

    def _add_object(self, value: Any, origin: Variable) -> Node:
        node = self.objects[id(value)] = Node(value, origin)
        if issubclass(type(value), type):
            parts = [namespace(value, ())]
        else:  # this also creates the object's dict of attributes, which `referents` then finds
            parts = [] if is_opaque(value) else parts_of(value)[0]
        for part in parts:
            self._sizes[origin] += len(contents := part.read())
            (self._small if self._sizes[origin] <= MAX_QUICK_ITEMS else self._large).add(node, part, contents)
        return node


def has_hidden_state_in(value: object) -> bool:
    """Whether a value leads to anything but plain data and the user's own objects."""
    return any(map(_has_hidden_state, _reachable(value)))


def _has_users_class(value: object) -> bool:
    kind: type = type(value)
    return is_users_class(kind)


def _reachable(root: object) -> Iterator[object]:
    pending, seen = [root], set()
    for value in pending:
        if not is_ignored(value) and id(value) not in seen:
            seen.add(id(value))
            yield value
            pending += referents(value)


def _has_hidden_state(value: object) -> bool:
    kind: type = type(value)
    if issubclass(kind, type) or isdatadescriptor(value) or kind.__name__ == "_abc_data":
        return False
    if hasattr(kind, "cache_info"):
        return True
    if ismethoddescriptor(value) or issubclass(kind, _CONTAINERS):
        return False
    if kind.__hash__ not in (None, object.__hash__):  # a value such as a date, a path or a pattern
        return False
    # The base classes that the standard library writes in Python, such as `ABC`, keep their state in attributes.
    return any(
        base not in _TRANSPARENT and not is_users_class(base) and package_of(base) not in ("abc", "typing", "pydantic")
        for base in kind.__mro__
    )
