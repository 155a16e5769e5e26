"""Recognizes clean-up code that runs without an exception: a `finally` block, or the exit of a context manager."""

from __future__ import annotations

import dis
from types import FrameType


def is_cleanup_frame(frame: FrameType) -> bool:
    return frame.f_code.co_name in ("__exit__", "__aexit__") or _is_in_finally(frame)


def _is_in_finally(frame: FrameType) -> bool:
    """Python compiles a `finally` block twice, and puts the second copy into an exception handler."""
    instructions = list(dis.get_instructions(frame.f_code))
    current = [instruction for instruction in instructions if instruction.offset <= frame.f_lasti][-1]
    is_in_handler = False
    for later in instructions[instructions.index(current) + 1 :]:
        is_in_handler |= later.opname == "PUSH_EXC_INFO"
        if is_in_handler and later.positions == current.positions:
            if later.opname == "WITH_EXCEPT_START":
                return False  # entering a `with` block has the same source position as leaving it
            if later.opname == current.opname:
                return True
    return False
