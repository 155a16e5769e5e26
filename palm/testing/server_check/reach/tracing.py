"""Records the code that handles messages, at any depth, except in the frameworks through which servers do their I/O.

It uses `sys.settrace`. Python calls `on_call` for each new frame, and the function that this returns for each event in
that frame: an instruction, a new line, an exception or the return.
"""

from __future__ import annotations

import ast
import sys
from collections import ChainMap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from types import CodeType, FrameType
from typing import Any

from palm.sim.user_code.origin import current_message, is_importing
from palm.sim.user_code.user_files import is_user_file
from palm.testing.server_check.frameworks import is_traced
from palm.testing.server_check.reach.comparisons import compared_at
from palm.testing.server_check.reach.referents import Referent, referents_in
from palm.testing.server_check.reach.settings import Settings
from palm.testing.server_check.reach.source import definitions_of

_TraceFunction = Callable[[FrameType, str, object], Any]


class Exhausted(BaseException):
    """Ends a call that has run too many instructions. The user's `except Exception` must not catch it."""


@dataclass(slots=True)
class Visits:
    """The coverage of one function that has been called.

    Attributes:
        arcs: The offsets of each two instructions that have run in succession. The first instruction follows -1.
        referents: What the expressions in its source refer to.
        live: The nodes of its source that its settings have not switched off. Only libraries have them.
        compared: The strings and numbers in each of its comparisons. Only the user's functions have them.
        instructions: How many instructions have run.
    """

    arcs: set[tuple[int, int]] = field(default_factory=set)
    referents: set[Referent] = field(default_factory=set)
    live: set[ast.AST] = field(default_factory=set)
    compared: list[list[object]] = field(default_factory=list)
    instructions: int = 0

    def add(self, other: Visits) -> bool:
        """Add the coverage of another run, and return whether any of it is new."""
        is_known = other.arcs <= self.arcs and other.referents <= self.referents and other.live <= self.live
        self.arcs |= other.arcs
        self.referents |= other.referents
        self.live |= other.live
        return not is_known


Executed = dict[CodeType, Visits]
"""The coverage of each function that has been called."""


@contextmanager
def tracing(executed: Executed, max_instructions: float = inf) -> Iterator[None]:
    """Add the code that handles messages during the `with` block to `executed`.

    A function that runs more than `max_instructions`, counting all its calls, raises Exhausted.
    """
    tracer = _Tracer(executed, max_instructions)
    previous = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only if a frame has asked beforehand
    sys.settrace(tracer.on_call)
    try:
        yield
    finally:
        sys.settrace(previous)


class _Tracer:
    def __init__(self, executed: Executed, max_instructions: float) -> None:
        self._executed = executed
        self._max_instructions = max_instructions
        self._inspected: set[tuple[CodeType, str, int]] = set()
        """The events whose variables have been inspected, with their offsets. That is slow, so each is done once."""

    def on_call(self, frame: FrameType, event: str, argument: object) -> _TraceFunction | None:
        """Return the trace function for a new frame, or None to leave the frame untraced."""
        # This runs for every call in the simulator, and reading `f_code` would call the audit hooks each time.
        file = frame.f_globals.get("__file__") or "<none>"
        if not is_traced(file):
            return None
        # Start-up code and imports do not count, unless a message has run the same function.
        if frame.f_code not in self._executed and (current_message() is None or is_importing()):
            return None
        is_users = is_user_file(file)
        frame.f_trace = self._trace_function_for(frame.f_code, is_library=not is_users)
        frame.f_trace_lines = is_users  # lines serve only to record comparisons
        frame.f_trace_opcodes = True
        return frame.f_trace

    def _trace_function_for(self, code: CodeType, *, is_library: bool) -> _TraceFunction:
        visits = self._executed.setdefault(code, Visits())
        last_offset = -1

        def on_event(frame: FrameType, event: str, argument: object) -> _TraceFunction:
            nonlocal last_offset
            offset = frame.f_lasti
            if event == "opcode":
                visits.arcs.add((last_offset, offset))
                last_offset = offset
                visits.instructions += 1
                if visits.instructions > self._max_instructions:
                    raise Exhausted
            elif (code, event, offset) not in self._inspected:
                self._inspected.add((code, event, offset))
                inspect_variables(frame, event)
            return on_event

        def inspect_variables(frame: FrameType, event: str) -> None:
            variables = ChainMap(dict(frame.f_locals), frame.f_globals, frame.f_builtins)
            if event == "line":
                visits.compared += compared_at(code, frame.f_lineno, variables)
                return
            # At a return or an exception, the function has assigned all the variables that this path gives it.
            visits.referents.update(referents_in(code, variables))
            if is_library:
                settings = Settings(frame, self._executed)
                visits.live.update(settings.live_nodes(definitions_of(code)))

        return on_event
