"""Looks up which functions the expressions of a running function refer to.

The source alone says little: `ledger.update` may be a dict's method or a database write, and `HANDLERS` may hold
functions that no call has selected. The function's variables tell, even for an expression that has never run.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from palm.testing.server_check.reach.source import callee_of, dotted_name, nodes_in
from palm.testing.server_check.reach.values import (
    MISSING,
    Variables,
    class_of,
    functions_of,
    is_class,
    is_container,
    items_in,
    look_up,
    methods_of,
)

Target = CodeType | str
"""A traced function, or else the name of the module that has an untraced one, such as `sqlite3`."""


class Referent(NamedTuple):
    """An expression, and one function that it calls or can select.

    Attributes:
        is_method: Whether the expression only refers to an object or class that has the function as a method.
    """

    node: ast.expr
    target: Target
    is_method: bool = False


def referents_in(code: CodeType, variables: Variables) -> Iterator[Referent]:
    """Yield what each expression of a function refers to, with the variables that the function has now."""
    expressions = [node for node in nodes_in(code) if isinstance(node, ast.expr)]
    callees = {callee_of(node) for node in expressions}
    owners = {node.value for node in expressions if isinstance(node, ast.Attribute)}
    for node in expressions:
        if callee := callee_of(node):
            for target in _targets_of_call(dotted_name(callee), variables):
                yield Referent(node, target)
            yield from _selected_by_getattr(node, variables, is_called=node in callees)
        elif node not in callees:
            value = look_up(dotted_name(node), variables)
            # `shop.pay` selects just one method of `shop`, but `HANDLERS.get` can select any of the handlers.
            if node not in owners or is_container(value):
                yield from _selected_from(node, value)


def _targets_of_call(name: str, variables: Variables) -> list[CodeType] | list[str]:
    """Return the traced functions that a call of a dotted name runs, or else its module. Empty if it is unknown."""
    callee = look_up(name, variables)
    functions = functions_of(callee)
    for method in methods_of(callee):
        # Once a class is instantiated, any of its methods may be called.
        if is_class(callee) or method.co_name == "__call__":
            functions.append(method)
    if functions:
        return functions
    if callee is MISSING or type(callee) is property:
        return []
    owner = look_up(name.rpartition(".")[0], variables)
    return [_module_of(callee, owner)]


def _module_of(callee: Any, owner: Any) -> str:
    """Return the module of something untraced that is called as `owner.callee(...)`. The owner may be MISSING."""
    if type(owner) is ModuleType:  # the callee's own module may be the simulator's, which has replaced it
        return owner.__name__
    if type(callee) in (FunctionType, BuiltinFunctionType, MethodType) or is_class(callee):
        return str(callee.__module__)
    # What is left is a callable object, or a method written in C, which does not know its module.
    if owner is MISSING:
        return str(class_of(callee).__module__)
    return str(class_of(owner).__module__)


def _selected_from(node: ast.expr, value: Any) -> Iterator[Referent]:
    """Yield the functions in a value that is passed around instead of called, such as a callback or a table."""
    for item in items_in(value, depth=2):
        for function in functions_of(item):
            yield Referent(node, function)
        for method in methods_of(item):
            yield Referent(node, method, is_method=True)


def _selected_by_getattr(node: ast.expr, variables: Variables, *, is_called: bool) -> Iterator[Referent]:
    """If the node is a call such as `getattr(self, f"on_{event}")`, yield the methods that it can select."""
    match node:
        case ast.Call(ast.Name("getattr"), [holder, name, *_]):
            fixed_parts = _fixed_parts_of(name)
            # A name without a fixed part is mostly that of a field, unless it is called or is the object's own.
            selects_any = not fixed_parts and (is_called or dotted_name(holder) == "self")
            for method in methods_of(look_up(dotted_name(holder), variables)):
                if method.co_name.startswith("__"):
                    continue
                if selects_any or any(part in method.co_name for part in fixed_parts):
                    yield Referent(name, method)


def _fixed_parts_of(name: ast.expr) -> list[str]:
    """Return the literal text in a computed name, without the placeholders of `%` and `format`."""
    return [str(node.value).strip("%s{}") for node in ast.walk(name) if isinstance(node, ast.Constant)]
