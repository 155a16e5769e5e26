"""Looks up what the names in a running function refer to, without running any of its code.

A name says little: `ledger.update` may be a dict's method or a database write, and `HANDLERS` may hold functions that
no call has selected.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from inspect import getattr_static
from itertools import islice
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Literal, NamedTuple

from palm.sim.user_code.user_files import is_user_file, package_of
from palm.testing.checker.frameworks import is_ordinary_library
from palm.testing.checker.reach.source import Definition, as_call, dotted_name, nodes_in

MAX_TABLE_ITEMS = 500

IO_MODULE = re.compile(
    r"_?(dbm|fcntl|ftplib|http|io|mmap|os|pathlib|posix|shelve|shutil|smtplib|socket|sqlite3|tempfile)\b(?!\.path)"
    r"|(aio(http|redis|smtplib|sqlite)|asyncpg|boto(3|core)|httpx|peewee|psycopg2?|redis|requests|sqlalchemy)\b"
    r"|django\.(db|core\.(cache|files|mail))|urllib\.request|palm\..*store"
)
"""The modules whose functions and objects reach shared data."""
_INDIRECT_MODULE = re.compile(r"_?(asyncio|concurrent|contextlib|functools|queue|sched|threading|weakref)\b")
"""The standard modules whose objects make other code run."""
MISSING: Any = object()
_TABLES = (dict, list, tuple, set, frozenset)


class Callee(NamedTuple):
    """The target of a call: traced `functions`, an I/O library, or a part of the standard library without I/O."""

    kind: Literal["traced", "io", "plain"]
    functions: tuple[CodeType, ...] = ()


class Choice(NamedTuple):
    """A function that an expression can select. If `is_method`, the expression selects only its class or object."""

    code: CodeType
    is_method: bool


def is_traced(file: str) -> bool:
    return is_user_file(file) or is_ordinary_library(file)


def look_up(name: str, variables: Mapping[str, Any]) -> Any:
    """Return the value of a dotted name, or MISSING. A property is not evaluated."""
    first, *attributes = name.split(".")
    value = variables.get(first, MISSING)
    for attribute in attributes:
        value = MISSING if value is MISSING else getattr_static(value, attribute, MISSING)
    return value


def callee_of(name: str, variables: Mapping[str, Any]) -> Callee | None:
    """Return what a dotted name calls, or None if that is not known."""
    value = look_up(name, variables)
    owner = look_up(name.rpartition(".")[0], variables)
    if functions := (*_functions_of(value), *(_methods_of(value).values() if _is_class(value) else ())):
        return Callee("traced", functions)
    if call := _methods_of(value).get("__call__"):
        return Callee("traced", (call,))
    if owner is MISSING and callable(value):
        modules = [str(getattr_static(value, "__module__", "") if _is_class(value) else _module_of_function(value))]
    elif type(owner) is ModuleType:
        modules = [owner.__name__]
    elif owner is not MISSING and owner is not None and type(owner) is not property:
        modules = [str(kind.__module__) for kind in (owner if _is_class(owner) else type(owner)).__mro__]
    else:
        return None
    if any(map(IO_MODULE.match, modules)):
        return Callee("io")
    is_plain = all(one.partition(".")[0] in sys.stdlib_module_names for one in modules)
    is_plain = is_plain and value is not MISSING and not any(map(_INDIRECT_MODULE.match, modules))
    return Callee("plain") if is_plain else None


def choices_in(definition: Definition, variables: Mapping[str, Any]) -> Iterator[tuple[ast.expr, Choice]]:
    """Yield the functions that a definition refers to without calling them by name, each with its expression."""
    nodes = list(nodes_in(definition))
    calls = [call for node in nodes if (call := as_call(node))]
    callees = {call.func for call in calls}
    owners = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    for node in nodes:
        if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load) and node not in callees:
            value = look_up(dotted_name(node), variables)
            if node not in owners or issubclass(type(value), _TABLES):
                yield from ((node, choice) for choice in _choices_of(value, depth=2))
    assigned = {one.value: dotted_name(one.targets[0]) for one in nodes if isinstance(one, ast.Assign)}
    for call in calls:
        is_called = call in callees or assigned.get(call) in {dotted_name(callee) or None for callee in callees}
        if dotted_name(call.func) == "getattr" and len(call.args) > 1:
            holder, name = look_up(dotted_name(call.args[0]), variables), call.args[1]
            texts = [one.value for one in ast.walk(name) if isinstance(one, ast.Constant) and type(one.value) is str]
            parts = [part for text in texts for part in re.split(r"%s|\{\w*\}", text) if part.isidentifier()]
            for attribute, code in _methods_of(holder).items() if parts or is_called else ():
                if not attribute.startswith("__") and (not parts or any(part in attribute for part in parts)):
                    yield call, Choice(code, is_method=False)


def _choices_of(value: Any, depth: int) -> Iterator[Choice]:
    kind = type(value)
    if table := next((table for table in _TABLES if issubclass(kind, table)), None):
        items: Iterable[Any] = dict.values(value) if table is dict else table.__iter__(value)
        for item in list(islice(items, MAX_TABLE_ITEMS)) if depth else ():
            yield from _choices_of(item, depth - 1)
    elif functions := _functions_of(value):
        yield from (Choice(code, is_method=False) for code in functions)
    elif package_of(kind) not in sys.stdlib_module_names or _is_class(value) or kind is ModuleType:
        yield from (Choice(code, is_method=True) for code in _methods_of(value).values())


def _functions_of(value: Any) -> list[CodeType]:
    """Return the traced code of a function, and of those that it wraps."""
    kind = type(value)
    if kind in (MethodType, staticmethod, classmethod):
        return _functions_of(value.__func__)
    if kind is partial:
        return _functions_of(value.func)
    if kind is not FunctionType:
        return []
    own = [value.__code__] if is_traced(value.__code__.co_filename) else []
    return own + _functions_of(vars(value).get("__wrapped__"))


def _methods_of(holder: Any) -> dict[str, CodeType]:
    """Return the traced functions of a module, class or object, by name."""
    holders = [holder] if type(holder) is ModuleType else (holder if _is_class(holder) else type(holder)).__mro__
    members = {name: value for one in reversed(holders) for name, value in list(vars(one).items())}
    return {name: code for name, value in members.items() for code in _functions_of(value)}


def _is_class(value: Any) -> bool:
    return issubclass(type(value), type)  # not `isinstance`, which would make lazy proxies load their targets


def _module_of_function(value: Any) -> str:
    """Return the module of a function. A bound method or a callable object may do anything."""
    is_function = type(value) is FunctionType or (
        type(value) is BuiltinFunctionType and type(value.__self__) is ModuleType
    )
    return str(value.__module__) if is_function else "unknown"
