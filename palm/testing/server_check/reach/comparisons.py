"""Records the values that a function compares, so that later calls can pass them as arguments.

For `if amount > balance`, those are the amount of this call and the balance that it has read.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from decimal import Decimal
from types import CodeType
from typing import Any

from palm.testing.server_check.reach.source import dotted_name, nodes_in
from palm.testing.server_check.reach.values import Variables, items_in, look_up


def compared_at(code: CodeType, line: int, variables: Variables) -> Iterator[list[object]]:
    """Yield a list of strings and numbers for each comparison and `match` statement that begins on a line."""
    for node in nodes_in(code):
        if isinstance(node, ast.Compare) and node.lineno == line:
            yield _operands_in([node], variables)
        elif isinstance(node, ast.Match) and node.lineno == line:
            patterns = [case.pattern for case in node.cases]
            yield _operands_in([node.subject, *patterns], variables)


def _operands_in(trees: list[ast.AST], variables: Variables) -> list[object]:
    """Return the strings and numbers that some expressions name, including those in rows and other containers."""
    operands: list[object] = []
    for tree in trees:
        for node in ast.walk(tree):
            operands += map(_as_number, items_in(_value_of(node, variables), depth=1))
    return [operand for operand in operands if type(operand) in (str, int, float)]


def _value_of(node: ast.AST, variables: Variables) -> Any:
    if isinstance(node, ast.Constant):
        return node.value
    return look_up(dotted_name(node), variables)


def _as_number(value: Any) -> Any:
    """Convert a decimal, or the digits that Redis returns. Any other value stays as it is."""
    if type(value) is Decimal and value.is_finite():
        return float(value)
    if type(value) is bytes and value.isdigit():
        return float(value)
    return value
