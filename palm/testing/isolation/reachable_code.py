"""Finds the user's functions that a test can reach, by following the names in its code without running it."""

from __future__ import annotations

import dis
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from palm.sim.user_code.user_files import has_users_class, is_user_file, is_users_class


class Names(NamedTuple):
    """The global variables that a function reads, and all names that it uses, which include attributes."""

    variables: set[str]
    used: set[str]


_names: WeakKeyDictionary[CodeType, Names] = WeakKeyDictionary()


def names_in(code: CodeType) -> Names:
    """Return the names in a function, including those in its nested functions."""
    if (names := _names.get(code)) is None:
        variables = {step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL"}
        names = Names(variables, set(code.co_names))
        for nested in code.co_consts:
            if isinstance(nested, CodeType):
                names.variables.update(names_in(nested).variables)
                names.used.update(names_in(nested).used)
        _names[code] = names
    return names


def reachable_code(roots: Iterable[object], skipped: Iterable[object] = ()) -> Iterator[CodeType]:
    """Yield the code of the user's functions that the roots lead to, without passing through a `skipped` object."""
    pending: list[Any] = list(roots)
    seen = set(map(id, skipped))
    for value in pending:
        if id(value) not in seen:
            seen.add(id(value))
            pending += _referents_of(value)
            if _is_users_function(value):
                yield value.__code__


class MentionIndex:
    """Tells whether code leads to a function that uses a name, and searches each function and class only once.

    Most tests of a large project lead to most of its code, so a new search for each test would take longer than the
    test. The index does not notice if a global variable changes after its function was searched.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._searched: dict[int, object] = {}
        """The objects by their ids, which stay unique while the objects are kept here."""
        self._leading: set[int] = set()
        """The ids of the searched objects that lead to the name."""

    def is_reachable_from(self, roots: Iterable[object]) -> bool:
        definitions = list(_definitions_of(roots))
        self._search(list(definitions))
        return not self._leading.isdisjoint(map(id, definitions))

    def _search(self, pending: list[Any]) -> None:
        referrers: defaultdict[int, list[int]] = defaultdict(list)
        leading = []
        for value in pending:
            key = id(value)
            if key in self._leading:
                leading.append(key)
            if key in self._searched:
                continue
            self._searched[key] = value
            if _is_users_function(value) and self._name in names_in(value.__code__).used:
                leading.append(key)
            for referent in _definitions_of(_referents_of(value)):
                referrers[id(referent)].append(key)
                pending.append(referent)
        for key in leading:
            leading += referrers.pop(key, ())
        self._leading.update(leading)


def _definitions_of(values: Iterable[object]) -> Iterator[object]:
    """Replace methods and instances with their functions and classes, so that the index keeps no data alive."""
    for value in values:
        if issubclass(type(value), FunctionType | type):
            yield value
        else:
            yield from _definitions_of(_referents_of(value))


def _is_users_function(value: object) -> bool:
    return type(value) is FunctionType and is_user_file(value.__code__.co_filename)


def _referents_of(value: Any) -> list[object]:
    kind = type(value)  # not `isinstance`, which would make lazy proxies load their targets
    if kind is FunctionType:
        named = _named_by(value) if _is_users_function(value) else ()
        return [*_closure_of(value), *named]
    if kind in (MethodType, staticmethod, classmethod):
        return [value.__func__]
    if issubclass(kind, type):
        return [*vars(value).values(), *value.__bases__] if is_users_class(value) else []
    return [kind] if has_users_class(value) else []


def _closure_of(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it is empty
            yield cell.cell_contents


def _named_by(function: FunctionType) -> Iterator[object]:
    names = names_in(function.__code__)
    for name in names.variables:
        yield (value := function.__globals__.get(name))
        if type(value) is ModuleType:
            yield from map(vars(value).get, names.used)
