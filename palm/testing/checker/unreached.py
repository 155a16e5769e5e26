"""Finds the lines of a function that no call has reached, so that a function which declines every call is no pass."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from palm.sim.user_code.origin import SourceLine


def unreached_calls(function: Callable[..., Any], run: Callable[[], object]) -> list[SourceLine]:
    """Return the lines of `function` that call something and that `run` does not execute, except `raise` statements."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None:
        return []
    reached = set[int]()

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        if frame.f_code is not code:
            return None
        reached.add(frame.f_lineno)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        run()
    finally:
        sys.settrace(previous)
    lines = {SourceLine(code.co_filename, line) for _, _, line in code.co_lines() if line and line not in reached}
    return sorted(line for line in lines if "(" in line.text and not line.text.startswith(("raise ", "except ", "@")))
