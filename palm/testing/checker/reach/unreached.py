"""Finds the code that no run has reached, so that a function which declines every call is no pass.

The unit of a write is the call and not the line, because `is_valid(code) and spend(code)` is one line. A function that
is only referred to, as in a table of handlers, counts as a call that was not made.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import partial
from itertools import groupby
from types import CodeType
from typing import NamedTuple

from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file
from palm.testing.checker.reach.source import Span, callee_of, contains_any, nodes_in, spans_of
from palm.testing.checker.reach.tracing import Executed
from palm.testing.checker.reach.writes import Writes


class Unreached(NamedTuple):
    """A line that may write, and the name of its function."""

    line: SourceLine
    function: str


def unreached_writes(executed: Executed, *, in_handlers: bool) -> list[Unreached]:
    """Return the calls and functions that may write and have never run, the user's own first. `in_handlers` says
    whether to include `except` blocks.
    """
    writes, found = Writes(executed), set()
    entered_methods = {code.co_name for code in executed} - {"__init__"}
    for code, visits in executed.items():
        file, spans = code.co_filename, _spans_in(code.co_filename, executed)
        nodes = set(nodes_in(code, (ast.Raise, ast.Assert, *([] if in_handlers else [ast.ExceptHandler]))))
        nodes &= visits.live or nodes
        for node in nodes:
            if isinstance(node, ast.Call | ast.Subscript) and not contains_any(node, spans) and writes.call(node, file):
                found.add(Unreached(SourceLine(file, node.lineno), code.co_name))
        for node, other, is_method in visits.referents:
            if not isinstance(other, CodeType) or other in executed or node not in nodes or callee_of(node):
                continue
            if (not is_method or other.co_name in entered_methods) and writes.function(other, other.co_filename):
                found.add(Unreached(SourceLine(other.co_filename, other.co_firstlineno), other.co_name))
    return sorted(found, key=lambda one: (not is_user_file(one.line.file), one))


def uncovered_branches(executed: Executed, *, in_handlers: bool = True) -> Iterator[SourceLine]:
    """Yield the first line of each branch that has never run, in those of the user's functions that have."""
    for code in (code for code in executed if is_user_file(code.co_filename)):
        compiled = spans_of(code)  # a docstring, for example, has no instructions
        nodes = nodes_in(code, () if in_handlers else (ast.ExceptHandler,))
        statements = (node for node in nodes if isinstance(node, ast.stmt) and contains_any(node, compiled))
        groups = groupby(statements, partial(contains_any, spans=_spans_in(code.co_filename, executed)))
        yield from (SourceLine(code.co_filename, next(group).lineno) for has_run, group in groups if not has_run)


def _spans_in(file: str, executed: Executed) -> set[Span]:
    """Return the source that has run. A comprehension has its own code object, but is part of the outer function."""
    own = (code for code in executed if code.co_filename == file)
    return {span for code in own for span in spans_of(code, {offset for _, offset in executed[code].arcs})}
