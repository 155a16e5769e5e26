"""Finds the syntax tree of a function, and answers simple questions about its nodes.

Each file is parsed once, so a node keeps its identity, and other modules can use it in sets and as a key.
"""

from __future__ import annotations

import ast
import linecache
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import chain
from types import CodeType

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


@cache
def definitions_in(file: str) -> dict[str, list[Definition]]:
    """Return the functions, methods and lambdas of a file, by name. A file that does not parse has none."""
    definitions = defaultdict(list)
    with suppress(SyntaxError, ValueError):
        tree = ast.parse("".join(linecache.getlines(file)))
        for node in ast.walk(tree):
            if isinstance(node, Definition):
                definitions[name_of(node)].append(node)
    return dict(definitions)


def definitions_of(code: CodeType) -> list[Definition]:
    """Return the definition of a function. Lambdas on one line cannot be told apart, so there may be several."""
    namesakes = definitions_in(code.co_filename).get(code.co_name, ())
    return [definition for definition in namesakes if _first_line(definition) == code.co_firstlineno]


def name_of(definition: Definition) -> str:
    """Return a function's name, as its code object has it."""
    return getattr(definition, "name", "<lambda>")


def _first_line(definition: Definition) -> int:
    # A code object begins at its first decorator, whereas the node begins at `def`.
    decorators = getattr(definition, "decorator_list", ())
    return min(node.lineno for node in (definition, *decorators))


def nodes_in(function: CodeType | Definition, skipped: tuple[type, ...] = ()) -> Iterator[ast.AST]:
    """Yield the nodes of a function's body in order, without those of the `skipped` classes and their children."""
    definitions = definitions_of(function) if isinstance(function, CodeType) else [function]
    for definition in definitions:
        if isinstance(definition, ast.Lambda):
            yield from _walk([definition.body], skipped)
        else:
            yield from _walk(definition.body, skipped)


def _walk(nodes: Iterable[ast.AST], skipped: tuple[type, ...]) -> Iterator[ast.AST]:
    # `ast.walk` is breadth-first, so it would not keep the order of the source.
    for node in nodes:
        if not isinstance(node, skipped):
            yield node
            yield from _walk(ast.iter_child_nodes(node), skipped)


@cache
def setters_in(file: str) -> dict[str, list[Definition]]:
    """Return the functions of a file that assign each name, such as `self.count`."""
    setters = defaultdict(list)
    for function in chain.from_iterable(definitions_in(file).values()):
        for node in nodes_in(function):
            is_assigned = isinstance(getattr(node, "ctx", None), ast.Store)
            if is_assigned:
                setters[dotted_name(node)].append(function)
    return setters


def callee_of(node: ast.AST) -> ast.expr | None:
    """Return the expression that a node calls, or None. `cache[key] = value` calls `cache.__setitem__`."""
    match node:
        case ast.Call():
            return node.func
        case ast.Subscript(ctx=ast.Store()):
            return ast.Attribute(node.value, "__setitem__")
        case ast.Subscript(ctx=ast.Del()):
            return ast.Attribute(node.value, "__delitem__")
    return None


def dotted_name(node: ast.AST) -> str:
    """Return the text of an expression such as `self.db.execute`, or "" if it is more than names and dots."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute) and (owner := dotted_name(node.value)):
        return f"{owner}.{node.attr}"
    return ""
