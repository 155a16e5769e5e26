"""Records the code that handles messages, at any depth, except in the frameworks through which servers do their I/O."""

from __future__ import annotations

import ast
import sys
from collections import ChainMap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from types import CodeType, FrameType
from typing import Any

from palm.sim.user_code.origin import current_message, is_importing
from palm.sim.user_code.user_files import is_user_file
from palm.testing.checker.frameworks import is_traced
from palm.testing.checker.reach.referents import Referent, compared_at, referents_in
from palm.testing.checker.reach.settings import Settings
from palm.testing.checker.reach.source import definitions_of


class Exhausted(BaseException):
    """Ends a call that has run too many instructions. The user's `except Exception` must not catch it."""


@dataclass(slots=True)
class Visits:
    """The coverage of one function that has been called.

    Attributes:
        arcs: The offsets of each two instructions that have run in succession.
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
        is_new = not (other.arcs <= self.arcs and other.referents <= self.referents and other.live <= self.live)
        self.arcs |= other.arcs
        self.referents |= other.referents
        self.live |= other.live
        return is_new


Executed = dict[CodeType, Visits]


@contextmanager
def tracing(executed: Executed, max_instructions: float = inf) -> Iterator[None]:
    """Record the code that handles messages during the `with` block. A function that runs
    more than `max_instructions` in all raises Exhausted.
    """
    looked_up: set[tuple[CodeType, str, int]] = set()
    """The lines and exits at which names have been looked up. Each exit may have other variables."""

    def on_call(frame: FrameType, event: str, argument: object) -> Any:
        file = frame.f_globals.get("__file__") or "<none>"  # reading `f_code` calls the audit hooks
        if not is_traced(file) or (frame.f_code not in executed and (current_message() is None or is_importing())):
            return None
        code, last_offset = frame.f_code, -1
        visits = executed.setdefault(code, Visits())

        def on_event(frame: FrameType, event: str, argument: object) -> Any:
            nonlocal last_offset
            if event == "opcode":
                visits.arcs.add((last_offset, last_offset := frame.f_lasti))
                visits.instructions += 1
                if visits.instructions > max_instructions:
                    raise Exhausted
            elif (code, event, frame.f_lasti) not in looked_up:
                looked_up.add((code, event, frame.f_lasti))
                variables = ChainMap(dict(frame.f_locals), frame.f_globals, frame.f_builtins)
                if event == "line":
                    visits.compared += compared_at(code, frame.f_lineno, variables)
                else:
                    visits.referents.update(referents_in(code, variables))
                    if not is_user_file(file):
                        visits.live.update(Settings(frame, executed).live_nodes(definitions_of(code)))
            return on_event

        frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = on_event, is_user_file(file), True
        return on_event

    previous = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only if a frame has asked beforehand
    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(previous)
