"""Finds the syntax trees of code objects, and tells which of their nodes have run."""

from __future__ import annotations

import ast
import linecache
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import chain
from types import CodeType

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
Span = tuple[tuple[int, int], tuple[int, int]]
"""The line and column at which a piece of source begins, and those at which it ends."""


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


def nodes_in(function: CodeType | Definition, skipped: tuple[type, ...] = ()) -> Iterator[ast.AST]:
    """Yield the nodes of a function's body in order, without those of the `skipped` classes and their children."""
    for one in definitions_of(function) if isinstance(function, CodeType) else [function]:
        yield from _walk([one.body] if isinstance(one, ast.Lambda) else one.body, skipped)


def _walk(nodes: Iterable[ast.AST], skipped: tuple[type, ...]) -> Iterator[ast.AST]:
    for node in (node for node in nodes if not isinstance(node, skipped)):
        yield from (node, *_walk(ast.iter_child_nodes(node), skipped))


@cache
def setters_in(file: str) -> dict[str, list[Definition]]:
    """Return the functions of a file that assign each name, such as `self.count`."""
    setters = defaultdict(list)
    for function in chain(*definitions_in(file).values()):
        for node in nodes_in(function):
            if isinstance(getattr(node, "ctx", None), ast.Store):
                setters[dotted_name(node)].append(function)
    return setters


@cache
def calls_at(code: CodeType, offset: int, name: str) -> list[ast.Call]:
    """Return the call that an instruction makes, if it calls the function `name` directly, unlike `map(name, ...)`."""
    spans = spans_of(code, {offset})
    calls = (node for node in nodes_in(code) if isinstance(node, ast.Call) and contains_any(node, spans))
    return [call for call in calls if name in (ast.unparse(call.func).rpartition(".")[2], "__init__")]


def callee_of(node: ast.AST) -> ast.expr | None:
    """Return the expression that a node calls. `cache[key] = value` calls `cache.__setitem__`."""
    if isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return ast.Attribute(node.value, "__setitem__" if isinstance(node.ctx, ast.Store) else "__delitem__")
    return node.func if isinstance(node, ast.Call) else None


def dotted_name(node: ast.AST) -> str:
    """Return the text of an expression such as `self.db.execute`, or "" if it is more than names."""
    if isinstance(node, ast.Attribute):
        owner = dotted_name(node.value)
        return owner and f"{owner}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def spans_of(code: CodeType, offsets: Container[int] | None = None) -> set[Span]:
    """Return the source of a function's instructions, or of those at some offsets."""
    chosen = (place for index, place in enumerate(code.co_positions()) if offsets is None or 2 * index in offsets)
    return {((line, column or 0), (end_line or 0, end or 0)) for line, end_line, column, end in chosen if line}


def contains_any(node: ast.expr | ast.stmt, spans: Iterable[Span]) -> bool:
    """Whether some instruction is part of a statement, or makes a call. That of a `with` or an `and` can end where a
    call ends, but begins before it.
    """
    start, end = (node.lineno, node.col_offset), (node.end_lineno or 0, node.end_col_offset or 0)
    return any(start <= first and (last <= end if isinstance(node, ast.stmt) else last == end) for first, last in spans)
