"""Tells which nodes of a syntax tree have run, from the place in the source that Python records for each instruction.

Line numbers would not do, because `is_valid(code) and spend(code)` is one line of which only a part may run.
"""

from __future__ import annotations

import ast
from collections.abc import Container, Iterable
from functools import cache
from types import CodeType
from typing import NamedTuple

from palm.testing.server_check.reach.source import nodes_in

_INSTRUCTION_BYTES = 2


class Span(NamedTuple):
    """A piece of source. Its `start` and its `end` are each a line and a column."""

    start: tuple[int, int]
    end: tuple[int, int]


def spans_of(code: CodeType, offsets: Container[int] | None = None) -> set[Span]:
    """Return the spans of a function's instructions at some bytecode offsets, or else those of all of them."""
    spans = set()
    for index, (line, end_line, column, end_column) in enumerate(code.co_positions()):
        is_wanted = offsets is None or index * _INSTRUCTION_BYTES in offsets
        if line and is_wanted:
            spans.add(Span((line, column or 0), (end_line or 0, end_column or 0)))
    return spans


def has_instruction(node: ast.expr | ast.stmt, spans: Iterable[Span]) -> bool:
    """Whether one of the instructions with these spans belongs to a statement, or makes the call that `node` is."""
    start = (node.lineno, node.col_offset)
    end = (node.end_lineno or 0, node.end_col_offset or 0)
    if isinstance(node, ast.stmt):
        return any(start <= span.start and span.end <= end for span in spans)
    # The instructions of a call's arguments end before the call does. That of a surrounding `with` or `and` can end
    # where the call ends, but begins before it.
    return any(start <= span.start and span.end == end for span in spans)


@cache
def direct_call_at(caller: CodeType, offset: int, function: str) -> ast.Call | None:
    """Return the call that the instruction at an offset makes, if it names `function`, unlike `map(function, ...)`."""
    spans = spans_of(caller, {offset})
    for node in nodes_in(caller):
        if isinstance(node, ast.Call) and has_instruction(node, spans):
            called_name = ast.unparse(node.func).rpartition(".")[2]
            # A constructor is called by the name of its class.
            if function in (called_name, "__init__"):
                return node
    return None
