"""Lists the writes and the branches that no run has reached.

A write is either a call that was never made, or a function that was referred to but never called, such as one in a
table of handlers.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file
from palm.testing.server_check.reach.source import callee_of, nodes_in
from palm.testing.server_check.reach.spans import Span, has_instruction, spans_of
from palm.testing.server_check.reach.tracing import Executed
from palm.testing.server_check.reach.writes import REJECTIONS, Writes


class Unreached(NamedTuple):
    """A line that may write, and the name of its function."""

    line: SourceLine
    function: str


def unreached_writes(executed: Executed, *, in_handlers: bool) -> list[Unreached]:
    """Return the calls and functions that may write and have never run, the user's own first.

    `in_handlers` says whether to include `except` blocks.
    """
    writes = Writes(executed)
    skipped: tuple[type, ...] = REJECTIONS
    if not in_handlers:
        skipped += (ast.ExceptHandler,)
    found = set()
    for code, visits in executed.items():
        nodes = set(nodes_in(code, skipped))
        if visits.live:
            nodes &= visits.live
        for call in _calls_never_made(code, nodes, executed):
            if writes.call_may_write(call, code.co_filename):
                found.add(Unreached(SourceLine(code.co_filename, call.lineno), code.co_name))
        for function in _functions_never_selected(code, nodes, executed):
            if writes.function_may_write(function):
                found.add(Unreached(SourceLine(function.co_filename, function.co_firstlineno), function.co_name))
    return sorted(found, key=lambda write: (not is_user_file(write.line.file), write))


def _calls_never_made(code: CodeType, nodes: set[ast.AST], executed: Executed) -> Iterator[ast.expr]:
    executed_spans = _executed_spans(code.co_filename, executed)
    for node in nodes:
        # A subscript can be a call too, as in `cache[key] = value`.
        if isinstance(node, ast.Call | ast.Subscript) and not has_instruction(node, executed_spans):
            yield node


def _functions_never_selected(code: CodeType, nodes: set[ast.AST], executed: Executed) -> Iterator[CodeType]:
    """Yield the functions that some of a function's nodes refer to without calling them, and that have never run."""
    called_methods = {function.co_name for function in executed} - {"__init__"}
    for node, target, is_method in executed[code].referents:
        if node not in nodes or callee_of(node):
            continue
        if not isinstance(target, CodeType) or target in executed:
            continue
        # In a table of objects, `Refund.run` is an alternative to a `Pay.run` that has run. `Refund.undo` is not.
        if is_method and target.co_name not in called_methods:
            continue
        yield target


def uncovered_branches(executed: Executed, *, in_handlers: bool = True) -> Iterator[SourceLine]:
    """Yield the first line of each branch that has never run, in those of the user's functions that have."""
    skipped = () if in_handlers else (ast.ExceptHandler,)
    for code in executed:
        if not is_user_file(code.co_filename):
            continue
        executed_spans = _executed_spans(code.co_filename, executed)
        has_previous_run = True
        for statement in _compiled_statements(code, skipped):
            has_run = has_instruction(statement, executed_spans)
            if has_previous_run and not has_run:
                yield SourceLine(code.co_filename, statement.lineno)
            has_previous_run = has_run


def _compiled_statements(code: CodeType, skipped: tuple[type, ...]) -> Iterator[ast.stmt]:
    """Yield the statements that can run. A docstring, for example, has no instructions."""
    all_spans = spans_of(code)
    for node in nodes_in(code, skipped):
        if isinstance(node, ast.stmt) and has_instruction(node, all_spans):
            yield node


def _executed_spans(file: str, executed: Executed) -> set[Span]:
    """Return the source that has run in a whole file, because a function's comprehensions have their own code."""
    spans = set()
    for code, visits in executed.items():
        if code.co_filename == file:
            offsets = {offset for _, offset in visits.arcs}
            spans |= spans_of(code, offsets)
    return spans
