"""Defines mutations, which are small changes to the syntax tree of one of PALM's functions. A mutation deliberately
inserts a bug, to test whether the simulation scenarios detect that bug.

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


def remove_statements(*names: str) -> Mutation:
    """Return a mutation that removes the statements that mention all of `names`."""

    def mutate(function: Function) -> None:
        _replace_nodes(function, _innermost(function, _nodes(function, ast.stmt), names), lambda old: ast.Pass())

    return mutate


def disable_condition(*names: str) -> Mutation:
    """Return a mutation that replaces conditions with `False`. A condition is replaced if it mentions every identifier
    in `names`. An operand of `and` or `or` counts as a condition.
    """

    def mutate(function: Function) -> None:
        tests = [node.test for node in ast.walk(function) if isinstance(node, ast.If | ast.While | ast.IfExp)]
        tests += [test for node in _nodes(function, ast.comprehension) for test in node.ifs]
        tests += [side for node in _nodes(function, ast.BoolOp) for side in node.values]
        _replace_nodes(function, _innermost(function, tests, names), lambda old: ast.Constant(False))

    return mutate


def replace_name(name: str, expression: str) -> Mutation:
    """Return a mutation that replaces each read or call of `name` with `expression`. In `expression`, `{}` stands for
    the replaced code.
    """

    def mutate(function: Function) -> None:
        read = [node for node in _nodes(function, ast.expr) if isinstance(getattr(node, "ctx", None), ast.Load)]
        matches = _innermost(function, read, [name])
        calls_by_function: dict[ast.AST, ast.AST] = {node.func: node for node in _nodes(function, ast.Call)}
        _replace_nodes(
            function, [calls_by_function.get(node, node) for node in matches], lambda old: _substitute(expression, old)
        )

    return mutate


def replace_result(expression: str) -> Mutation:
    """Return a mutation that makes a function return `expression`, in which `{}` stands for the original return
    value.
    """

    def mutate(function: Function) -> None:
        values = [node.value for node in _nodes(function, ast.Return) if node.value is not None]
        _replace_nodes(function, values, lambda old: _substitute(expression, old))

    return mutate


def prepend(code: str) -> Mutation:
    """Return a mutation that inserts `code` at the beginning of a function."""

    def mutate(function: Function) -> None:
        function.body[:0] = ast.parse(code).body

    return mutate


def replace_handler(error: str, code: str) -> Mutation:
    """Return a mutation that makes `code` the new body of each `except` clause that catches the exception named by
    `error`.
    """

    def mutate(function: Function) -> None:
        handlers = [
            node for node in _nodes(function, ast.ExceptHandler) if node.type and ast.unparse(node.type) == error
        ]
        _replace_nodes(function, handlers, lambda old: ast.ExceptHandler(old.type, old.name, ast.parse(code).body))

    return mutate


def mutant(function_path: str, mutation: Mutation) -> tuple[FunctionType, CodeType]:
    """Look up the function named by `function_path` ("module:Class.function"). Return the function and a mutated copy
    of the function's code object.

    Assigning the code object to the function's `__code__` affects all future calls, but not calls in progress. Raises
    ValueError if the mutation finds nothing to change.
    """
    name, _, path = function_path.partition(":")
    module = import_module(name)
    target: Any = module
    for part in path.split("."):
        target = inspect.getattr_static(target, part, None)
    function = inspect.unwrap(getattr(target, "fget", None) or getattr(target, "__func__", target))
    if not isinstance(function, FunctionType):
        raise ValueError(f"{function_path} is not a function")
    old = function.__code__
    tree = ast.parse(inspect.getsource(module))
    functions = (node for node in ast.walk(tree) if isinstance(node, Function))
    if not (node := next((node for node in functions if _node_location(node) == _code_location(old)), None)):
        raise ValueError(f"{old.co_filename} has changed since it was imported")
    try:
        mutation(node)
    except ValueError as error:
        raise ValueError(f"{function_path}: {error}") from error
    ast.fix_missing_locations(node)
    module_code = compile(tree, old.co_filename, "exec", dont_inherit=True)
    [new] = [code for code in _nested_code(module_code) if _code_location(code) == _code_location(old)]
    unknown = _globals_read_by(new) - {*function.__globals__, *vars(builtins)}
    if unknown:
        raise ValueError(
            f"{function_path}: the mutated code uses an undefined name: there is no {' and no '.join(sorted(unknown))}"
        )
    return function, new


def _node_location(node: Function) -> tuple[str, int]:
    return node.name, min(child.lineno for child in [node, *node.decorator_list])


def _code_location(code: CodeType) -> tuple[str, int]:
    return code.co_name, code.co_firstlineno


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested_code(constant)


def _globals_read_by(code: CodeType) -> set[str]:
    """Return the global names that the code reads."""
    return {
        instruction.argval
        for nested in _nested_code(code)
        for instruction in dis.get_instructions(nested)
        if instruction.opname == "LOAD_GLOBAL"
    }


def _nodes(tree: ast.AST, kind: type[Node]) -> list[Node]:
    return [node for node in ast.walk(tree) if isinstance(node, kind) and node is not tree]


def _local_names(tree: ast.AST) -> set[str]:
    """Return the names of parameters and local variables."""
    stored = {node.id for node in _nodes(tree, ast.Name) if isinstance(node.ctx, ast.Store)}
    return stored | {node.arg for node in _nodes(tree, ast.arg)}


def _innermost(function: Function, nodes: Iterable[ast.AST], names: Iterable[str]) -> list[ast.AST]:
    """Return the innermost syntax tree nodes that mention all of `names`, ignoring local variables."""
    local_names = _local_names(function)

    def mentions(node: ast.AST) -> set[str]:
        names = {child.id for child in ast.walk(node) if isinstance(child, ast.Name)} - local_names
        return names | {child.attr for child in ast.walk(node) if isinstance(child, ast.Attribute)}

    matches = [node for node in nodes if mentions(node) >= {*names}]
    if not matches:
        raise ValueError(f"no code in the function mentions {' and '.join(names)}")
    return [node for node in matches if not any(child in matches for child in ast.walk(node) if child is not node)]


def _replace_nodes(function: Function, nodes: Iterable[ast.AST], new: Callable[[Any], ast.AST]) -> None:
    old = {*nodes}
    if not old:
        raise ValueError("the mutation found nothing to change: the function has no such construct")

    class Exchange(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            return new(node) if node in old else self.generic_visit(node)

    Exchange().generic_visit(function)


def _substitute(expression: str, old: ast.AST) -> ast.expr:
    return ast.parse(expression.replace("{}", f"({ast.unparse(old)})"), mode="eval").body
