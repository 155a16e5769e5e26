"""Finds the syntax trees of code objects, and the expressions of their instructions."""

from __future__ import annotations

import ast
import dis
import linecache
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from types import CodeType

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
End = tuple[int | None, int | None]
"""The line and column at which an expression ends."""

_ITEM_METHODS = {ast.Store: "__setitem__", ast.Del: "__delitem__"}


@cache
def definitions_in(file: str) -> dict[str, list[Definition]]:
    """Return the functions, methods and lambdas of a file, by name."""
    definitions = defaultdict(list)
    with suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            if isinstance(node, Definition):
                definitions[getattr(node, "name", "<lambda>")].append(node)
    return dict(definitions)


def definitions_of(code: CodeType) -> list[Definition]:
    """Return the definition of a function. Lambdas on one line cannot be told apart, so there may be several."""
    return [
        definition
        for definition in definitions_in(code.co_filename).get(code.co_name, ())
        if min(node.lineno for node in (definition, *getattr(definition, "decorator_list", ()))) == code.co_firstlineno
    ]


def body_of(definition: Definition) -> list[ast.AST]:
    return [definition.body] if isinstance(definition, ast.Lambda) else list(definition.body)


def nodes_in(definition: Definition) -> Iterator[ast.AST]:
    return (node for statement in body_of(definition) for node in ast.walk(statement))


def as_call(node: ast.AST) -> ast.Call | None:
    """Return the call that a node makes. `cache[key] = value` calls `cache.__setitem__`."""
    if isinstance(node, ast.Subscript) and (method := _ITEM_METHODS.get(type(node.ctx))):
        return ast.copy_location(ast.Call(ast.Attribute(node.value, method, ast.Load()), [], []), node)
    return node if isinstance(node, ast.Call) else None


def dotted_name(node: ast.AST) -> str:
    """Return the text of an expression such as `self.db.execute`, or "" if it is more than names."""
    if isinstance(node, ast.Attribute):
        owner = dotted_name(node.value)
        return owner and f"{owner}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def end_of(node: ast.expr) -> End:
    return node.end_lineno, node.end_col_offset


def call_ends(code: CodeType) -> dict[int, End]:
    """Return the end of the call of each instruction that calls or awaits, by offset."""
    return _call_ends(code, code.co_filename)  # code objects from different files can be equal


@cache
def _call_ends(code: CodeType, file: str) -> dict[int, End]:
    ends: dict[int, End] = {}
    start, end = None, None
    for instruction in dis.get_instructions(code, show_caches=True):
        # An instruction with a large argument is traced at its prefix.
        start = instruction.offset if start is None else start
        is_call = instruction.opname.startswith(("CALL", "SEND", "STORE_SUBSCR", "DELETE_SUBSCR"))
        if instruction.opname != "CACHE":  # the frame of a caller can point at the cache that follows its call
            place = instruction.positions
            end = (place.end_lineno, place.end_col_offset) if is_call and place else None
        if end is not None:
            ends[start] = ends[instruction.offset] = end
        start = start if instruction.opname == "EXTENDED_ARG" else None
    return ends
