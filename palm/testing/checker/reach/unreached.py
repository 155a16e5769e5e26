"""Finds the code that may write and that no run has reached, so that a function which declines every call is no pass.

The unit is the call and not the line, because `is_valid(code) and spend(code)` is one line. A function that is only
referred to, as in a table of handlers, counts as a call that was not made.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file
from palm.testing.checker.reach.settings import Settings
from palm.testing.checker.reach.source import as_call, body_of, call_ends, definitions_of, end_of
from palm.testing.checker.reach.tracing import Executed
from palm.testing.checker.reach.writing_calls import WritingCalls


class Unreached(NamedTuple):
    """A line that may write, and the name of its function."""

    line: SourceLine
    function: str


def unreached_writes(executed: Executed, *, in_handlers: bool) -> list[Unreached]:
    """Return the calls and functions that may write and have never run, the user's own first.

    Args:
        executed: The code that has run.
        in_handlers: Whether to include the calls in `except` blocks.
    """
    made = {
        (code.co_filename, end)
        for code, visits in executed.items()
        for offset, end in call_ends(code).items()
        if offset in visits.offsets
    }
    settings, writing = Settings(executed), WritingCalls(executed)
    entered_methods = {code.co_name for code in executed} - {"__init__"}
    found = set()
    for code, visits in executed.items():
        file, outcome_of = code.co_filename, partial(settings.outcome_of, code=code)
        live = {node for one in definitions_of(code) for node in _live_nodes(body_of(one), outcome_of, in_handlers)}
        for call in filter(None, map(as_call, live)):
            if (file, end_of(call)) not in made and writing.may_write(call, code):
                found.add(Unreached(SourceLine(file, call.lineno), code.co_name))
        for expression, (other, is_method) in visits.choices:
            is_candidate = expression in live and (other.co_name in entered_methods or not is_method)
            if is_candidate and other not in executed and writing.function_may_write(other):
                found.add(Unreached(SourceLine(other.co_filename, other.co_firstlineno), other.co_name))
    return sorted(found, key=lambda one: (not is_user_file(one.line.file), one))


def _live_nodes(
    block: list[ast.AST], outcome_of: Callable[[ast.expr], bool | None], in_handlers: bool
) -> Iterator[ast.AST]:
    """Yield the nodes that some call could reach, except those that only build an exception."""
    for node in block:
        if isinstance(node, ast.Raise | ast.Assert) or (isinstance(node, ast.ExceptHandler) and not in_handlers):
            continue
        yield node
        if isinstance(node, ast.If | ast.IfExp) and (outcome := outcome_of(node.test)) is not None:
            taken = node.body if outcome else node.orelse
            branch: list[ast.AST] = [*taken] if isinstance(taken, list) else [taken]
            yield from _live_nodes(branch, outcome_of, in_handlers)
            if branch and isinstance(branch[-1], ast.Return):
                return
            continue
        for _, value in ast.iter_fields(node):
            children = [
                child for child in (value if isinstance(value, list) else [value]) if isinstance(child, ast.AST)
            ]
            yield from _live_nodes(children, outcome_of, in_handlers)
