"""Finds, in another run of a test, the moment at which one run has failed.

A test that fails halfway leaves out its later calls. Its state always differs from that at the end of a normal run, so
it must be compared with the state after the same statement.
"""

from __future__ import annotations

import ast
import dis
import linecache
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_tb
from types import CodeType, FrameType
from typing import Any, NamedTuple

from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file


class Statement(NamedTuple):
    """A statement of a test or of its helpers, and the `line` in it that has raised an exception."""

    code: CodeType
    line: SourceLine
    span: range

    @contextmanager
    def watched(self, on_end: Callable[[], None]) -> Iterator[None]:
        """Call `on_end` each time that the statement has been executed, or has raised."""
        inside: set[FrameType] = set()

        def trace(frame: FrameType, event: str, value: object) -> Any:
            if event == "line" and frame.f_lineno in self.span:
                inside.add(frame)
            elif frame in inside and (event == "line" or (event == "return" and not _is_suspended(frame))):
                inside.remove(frame)
                on_end()
            return trace

        earlier = sys.gettrace()

        def on_call(frame: FrameType, event: str, value: object) -> Any:
            is_palms = frame.f_globals.get("__name__", "").startswith("palm.")  # `f_code` would call the audit hooks
            return trace if not is_palms and frame.f_code is self.code else None

        sys.settrace(on_call)
        try:
            yield
        finally:
            sys.settrace(earlier)


def failed_statement(error: BaseException) -> Statement | None:
    """Return the user's innermost statement in the traceback."""
    for frame, number in reversed(list(walk_tb(error.__traceback__))):
        file = frame.f_code.co_filename
        if is_user_file(file):
            module = ast.parse("".join(linecache.getlines(file)))
            return Statement(frame.f_code, SourceLine(file, number), _span_around(module, number))
    return None


def _span_around(module: ast.Module, number: int) -> range:
    around = [node for node in ast.walk(module) if isinstance(node, ast.stmt) and number in _span_of(node)]
    # A passing run does not reach the `raise` in `if wrong: raise ...`, but it does reach the `if`.
    while len(around) > 1 and isinstance(around[-2], ast.If):
        around.pop()
    return _span_of(around[-1]) if around else range(number, number + 1)


def _span_of(node: ast.stmt) -> range:
    return range(node.lineno, (node.end_lineno or node.lineno) + 1)


def _is_suspended(frame: FrameType) -> bool:
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("YIELD_VALUE", "RESUME")
