"""Inspects the objects of a running function without running any of their code.

A property, a lazy proxy or a queryset would do I/O when it is read, and so change the run that is being traced. This
module therefore avoids `getattr` and `isinstance` on those objects, and the methods that a container's subclass has.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from functools import partial
from inspect import getattr_static
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from palm.testing.server_check.frameworks import is_traced

MISSING = object()
"""The value of a name that cannot be looked up, such as a variable of a branch that has not run."""

MAX_ITEMS = 500
"""How many items of one container are read. A table of handlers is smaller, and a large cache would be slow."""

_CONTAINERS: tuple[Any, ...] = (dict, list, tuple, set, frozenset, sqlite3.Row)

Variables = Mapping[str, Any]
"""The names that a function can see, and their values."""


def look_up(dotted_name: str, variables: Variables) -> Any:
    """Return the value of a name such as `self.db.execute`, or MISSING. A property is returned, and not called."""
    variable, *attributes = dotted_name.split(".")
    value = variables.get(variable, MISSING)
    for attribute in attributes:
        try:
            # The object's own dict comes first, because an ORM's descriptor would hide the value that it has loaded.
            value = object.__getattribute__(value, "__dict__")[attribute]
        except (AttributeError, KeyError, TypeError):
            value = getattr_static(value, attribute, MISSING)
    return value


def is_container(value: Any) -> bool:
    return issubclass(type(value), _CONTAINERS)


def items_in(value: Any, depth: int) -> list[Any]:
    """Return the contents of a container, `depth` levels down, or else the value itself. A dict has keys and values."""
    if depth == 0 or not is_container(value):
        return [value]
    base = next(container for container in _CONTAINERS if issubclass(type(value), container))
    children = list(islice(base.__iter__(value), MAX_ITEMS))
    if base is dict:
        children += islice(dict.values(value), MAX_ITEMS)
    items = []
    for child in children:
        items += items_in(child, depth - 1)
    return items


def functions_of(value: Any) -> list[CodeType]:
    """Return the traced code of a function or method, and of those that it wraps. Other values have none."""
    if type(value) is partial:
        return functions_of(value.func)
    if type(value) in (MethodType, staticmethod, classmethod):
        return functions_of(value.__func__)
    if type(value) is not FunctionType:
        return []
    wrapped = functions_of(vars(value).get("__wrapped__"))
    if is_traced(value.__code__.co_filename):
        return [value.__code__, *wrapped]
    return wrapped


def methods_of(holder: Any) -> list[CodeType]:
    """Return the traced functions of a module, or the traced methods of a class or object."""
    namespaces = [holder] if type(holder) is ModuleType else class_of(holder).__mro__
    members: dict[str, Any] = {}
    for namespace in reversed(namespaces):  # so that a subclass overrides its bases
        if getattr(namespace, "__module__", "") != "builtins":
            members.update(vars(namespace))
    methods = []
    for member in members.values():
        methods += functions_of(member)
    return methods


def class_of(value: Any) -> Any:
    """Return the class of an object, or the value itself if it is a class."""
    return value if is_class(value) else type(value)


def is_class(value: Any) -> bool:
    return issubclass(type(value), type)
