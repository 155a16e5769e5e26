"""Mutations: small changes to the syntax tree of one of PALM's functions, which deliberately insert bugs to test
whether scenarios detect them.

A mutation finds the code to change by the attributes, functions and constants that the code mentions. Because it
matches on names, a mutation keeps working when comments, layout, local variables or the surrounding code change.
"""

from __future__ import annotations

import ast
import builtins
import dis
import inspect
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from types import CodeType, FunctionType
from typing import Any, TypeAlias, TypeVar

Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
Mutation: TypeAlias = Callable[[Function], None]
"""A function that modifies another function's syntax tree in place. A mutation raises ValueError if it finds nothing to
change.
"""

Node = TypeVar("Node", bound=ast.AST)


def without(*names: str) -> Mutation:
    """Return a mutation that removes the statements that mention all of `names`."""

    def mutate(function: Function) -> None:
        _exchange(function, _innermost(function, _nodes(function, ast.stmt), names), lambda old: ast.Pass())

    return mutate


def never(*names: str) -> Mutation:
    """Return a mutation that replaces every condition that mentions all of `names` with `False`. An operand of `and` or
    `or` counts as a condition.
    """

    def mutate(function: Function) -> None:
        tests = [one.test for one in ast.walk(function) if isinstance(one, ast.If | ast.While | ast.IfExp)]
        tests += [test for one in _nodes(function, ast.comprehension) for test in one.ifs]
        tests += [side for one in _nodes(function, ast.BoolOp) for side in one.values]
        _exchange(function, _innermost(function, tests, names), lambda old: ast.Constant(False))

    return mutate


def instead(name: str, expression: str) -> Mutation:
    """Return a mutation that replaces each read or call of `name` with `expression`. In `expression`, `{}` stands for
    the replaced code.
    """

    def mutate(function: Function) -> None:
        read = [one for one in _nodes(function, ast.expr) if isinstance(getattr(one, "ctx", None), ast.Load)]
        found = _innermost(function, read, [name])
        called: dict[ast.AST, ast.AST] = {one.func: one for one in _nodes(function, ast.Call)}
        _exchange(function, [called.get(one, one) for one in found], lambda old: _filled(expression, old))

    return mutate


def result(expression: str) -> Mutation:
    """Return a mutation that makes a function return `expression`, in which `{}` stands for the original return
    value.
    """

    def mutate(function: Function) -> None:
        values = [one.value for one in _nodes(function, ast.Return) if one.value is not None]
        _exchange(function, values, lambda old: _filled(expression, old))

    return mutate


def first(code: str) -> Mutation:
    """Return a mutation that inserts `code` at the beginning of a function."""

    def mutate(function: Function) -> None:
        function.body[:0] = ast.parse(code).body

    return mutate


def caught(error: str, code: str) -> Mutation:
    """Return a mutation that replaces the body of a function's `except error` handlers with `code`."""

    def mutate(function: Function) -> None:
        handlers = [one for one in _nodes(function, ast.ExceptHandler) if one.type and ast.unparse(one.type) == error]
        _exchange(function, handlers, lambda old: ast.ExceptHandler(old.type, old.name, ast.parse(code).body))

    return mutate


def mutant(where: str, mutation: Mutation) -> tuple[FunctionType, CodeType]:
    """Look up the function named by `where` ("module:Class.function"), and return it together with a mutated copy of
    its code object.

    Assigning the code object to the function's `__code__` affects all future calls, but not calls in progress. Raises
    ValueError if the mutation finds nothing to change.
    """
    name, _, path = where.partition(":")
    module = import_module(name)
    found: Any = module
    for part in path.split("."):
        found = inspect.getattr_static(found, part, None)
    function = inspect.unwrap(getattr(found, "fget", None) or getattr(found, "__func__", found))
    if not isinstance(function, FunctionType):
        raise ValueError(f"{where} is not a function")
    old = function.__code__
    tree = ast.parse(inspect.getsource(module))
    nodes = [one for one in ast.walk(tree) if isinstance(one, Function) and _begins(one) == _place(old)]
    if not nodes:
        raise ValueError(f"{old.co_filename} has changed since it was imported")
    try:
        mutation(nodes[0])
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from error
    whole = compile(ast.fix_missing_locations(tree), old.co_filename, "exec", dont_inherit=True)
    [new] = [code for code in _codes(whole) if _place(code) == _place(old)]
    unknown = _read_by(new) - {*function.__globals__, *vars(builtins)}
    if unknown:
        raise ValueError(f"{where}: there is no {' and no '.join(sorted(unknown))}")
    return function, new


def _begins(node: Function) -> tuple[str, int]:
    return node.name, min(one.lineno for one in [node, *node.decorator_list])


def _place(code: CodeType) -> tuple[str, int]:
    return code.co_name, code.co_firstlineno


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for one in code.co_consts:
        if isinstance(one, CodeType):
            yield from _codes(one)


def _read_by(code: CodeType) -> set[str]:
    """Return the global names that the code reads."""
    return {one.argval for each in _codes(code) for one in dis.get_instructions(each) if one.opname == "LOAD_GLOBAL"}


def _nodes(tree: ast.AST, kind: type[Node]) -> list[Node]:
    return [one for one in ast.walk(tree) if isinstance(one, kind) and one is not tree]


def _bound(tree: ast.AST) -> set[str]:
    """Return the names of parameters and local variables."""
    stored = {one.id for one in _nodes(tree, ast.Name) if isinstance(one.ctx, ast.Store)}
    return stored | {one.arg for one in _nodes(tree, ast.arg)}


def _innermost(function: Function, nodes: Iterable[ast.AST], names: Iterable[str]) -> list[ast.AST]:
    """Return the innermost syntax tree nodes that mention all of `names`, ignoring local variables."""
    own = _bound(function)

    def mentions(node: ast.AST) -> set[str]:
        names = {one.id for one in ast.walk(node) if isinstance(one, ast.Name)} - own
        return names | {one.attr for one in ast.walk(node) if isinstance(one, ast.Attribute)}

    found = [node for node in nodes if mentions(node) >= {*names}]
    if not found:
        raise ValueError(f"nothing mentions {' and '.join(names)} there")
    return [node for node in found if not any(one in found for one in ast.walk(node) if one is not node)]


def _exchange(function: Function, nodes: Iterable[ast.AST], new: Callable[[Any], ast.AST]) -> None:
    old = {*nodes}
    if not old:
        raise ValueError("the function has no such construct")

    class Exchange(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            return new(node) if node in old else self.generic_visit(node)

    Exchange().generic_visit(function)


def _filled(expression: str, old: ast.AST) -> ast.expr:
    return ast.parse(expression.replace("{}", f"({ast.unparse(old)})"), mode="eval").body
