"""Looks up what the names in a running function refer to, without running any of its code.

A name says little: `ledger.update` may be a dict's method or a database write, and `HANDLERS` may hold functions that
no call has selected.
"""

from __future__ import annotations

import ast
import sqlite3
from collections.abc import Iterator, Mapping
from decimal import Decimal
from functools import partial
from inspect import getattr_static
from itertools import islice
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from palm.testing.checker.frameworks import is_traced
from palm.testing.checker.reach.source import callee_of, dotted_name, nodes_in

MAX_ITEMS = 500
_MISSING = object()
_TABLES = (dict, list, tuple, set, frozenset, sqlite3.Row)


class Referent(NamedTuple):
    """A traced function that a node calls or can select, or else the module of what it calls."""

    node: ast.expr
    target: CodeType | str
    is_method: bool = False
    """Whether the node selects only the function's class or object."""


def referents_in(code: CodeType, variables: Mapping[str, Any]) -> Iterator[Referent]:
    nodes = [node for node in nodes_in(code) if isinstance(node, ast.expr)]
    callees, owners = set(map(callee_of, nodes)), {node.value for node in nodes if isinstance(node, ast.Attribute)}
    for node in nodes:
        value = look_up(dotted_name(node), variables)
        if callee := callee_of(node):
            yield from (Referent(node, target) for target in _called_by(dotted_name(callee), variables))
        elif node not in callees and (node not in owners or issubclass(type(value), _TABLES)):
            for item in _items_in(value, depth=2):
                yield from (Referent(node, function) for function in _functions_of(item))
                yield from (Referent(node, method, is_method=True) for method in _methods_of(item))
        match node:
            case ast.Call(ast.Name("getattr"), [holder, name, *_]):
                # A name without a fixed part is mostly that of a field, unless it is called.
                parts = [str(one.value).strip("%s{}") for one in ast.walk(name) if isinstance(one, ast.Constant)]
                is_any = not parts and (node in callees or dotted_name(holder) == "self")
                methods = _methods_of(look_up(dotted_name(holder), variables))
                named = (one for one in methods if is_any or any(part in one.co_name for part in parts))
                yield from (Referent(name, one) for one in named if not one.co_name.startswith("__"))


def compared_at(code: CodeType, line: int, variables: Mapping[str, Any]) -> Iterator[list[object]]:
    """Yield the strings and numbers in each comparison of a line, including those in rows and other containers."""
    for node in nodes_in(code):
        if isinstance(node, ast.Compare | ast.Match) and node.lineno == line:
            roots = [node.subject, *(case.pattern for case in node.cases)] if isinstance(node, ast.Match) else [node]
            parts = (part for root in roots for part in ast.walk(root))
            values = (one.value if type(one) is ast.Constant else look_up(dotted_name(one), variables) for one in parts)
            items = (_as_number(item) for value in values for item in _items_in(value, depth=1))
            yield [item for item in items if type(item) in (str, int, float)]


def _as_number(value: Any) -> Any:
    """Convert a decimal, or the digits that Redis returns. Any other value stays as it is."""
    is_number = value.is_finite() if type(value) is Decimal else type(value) is bytes and value.isdigit()
    return float(value) if is_number else value


def look_up(name: str, variables: Mapping[str, Any]) -> Any:
    first, *attributes = name.split(".")
    value = variables.get(first, _MISSING)
    for attribute in attributes:
        try:  # an ORM's descriptor would hide the value that the object has loaded
            value = object.__getattribute__(value, "__dict__")[attribute]
        except (AttributeError, KeyError, TypeError):
            value = getattr_static(value, attribute, _MISSING)
    return value


def _called_by(name: str, variables: Mapping[str, Any]) -> list[CodeType] | list[str]:
    value, owner = look_up(name, variables), look_up(name.rpartition(".")[0], variables)
    methods = [one for one in _methods_of(value) if _is_class(value) or one.co_name == "__call__"]
    if (functions := _functions_of(value) + methods) or value is _MISSING or type(value) is property:
        return functions
    if type(owner) is ModuleType:  # the simulator may have replaced the function
        return [owner.__name__]
    if type(value) in (FunctionType, BuiltinFunctionType, MethodType) or _is_class(value):
        return [str(value.__module__)]
    return [str(_class_of(value if owner is _MISSING else owner).__module__)]


def _items_in(value: Any, depth: int) -> list[Any]:
    """Return the contents of a container, or else the value itself. The methods of a subclass are not called."""
    table: Any = next((table for table in _TABLES if issubclass(type(value), table)), None)
    if table is None or not depth:
        return [value]
    items = [*islice(table.__iter__(value), MAX_ITEMS), *islice(dict.values(value) if table is dict else (), MAX_ITEMS)]
    return [inner for item in items for inner in _items_in(item, depth - 1)]


def _functions_of(value: Any) -> list[CodeType]:
    """Return the traced code of a function, and of those that it wraps."""
    if type(value) in (MethodType, staticmethod, classmethod, partial):
        return _functions_of(value.func if type(value) is partial else value.__func__)
    if type(value) is not FunctionType:
        return []
    return [value.__code__] * is_traced(value.__code__.co_filename) + _functions_of(vars(value).get("__wrapped__"))


def _methods_of(holder: Any) -> list[CodeType]:
    """Return the traced functions of a module, class or object."""
    holders = [holder] if type(holder) is ModuleType else _class_of(holder).__mro__
    own = (one for one in reversed(holders) if getattr(one, "__module__", "") != "builtins")
    members = {name: value for one in own for name, value in list(vars(one).items())}
    return [code for value in members.values() for code in _functions_of(value)]


def _class_of(value: Any) -> Any:
    return value if _is_class(value) else type(value)


def _is_class(value: Any) -> bool:
    return issubclass(type(value), type)  # not `isinstance`, which would make lazy proxies load their targets
