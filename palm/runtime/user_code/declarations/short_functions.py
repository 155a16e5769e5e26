"""Decides from a function's bytecode whether it is safe to run on the event loop instead of in a thread.

Measuring a function's past run times would not be a safe way to decide. A function that was fast ten thousand times may
block on a lock or a slow server the next time, and would then stall the instance's heartbeats. Any function that is not
obviously short therefore runs in a thread, which costs a few microseconds.
"""

from __future__ import annotations

import dis
from types import CodeType
from typing import Any, Callable

_KNOWN = frozenset(dir(bytes)) | {"bytes", "str", "int", "float", "bool", "len", "ord", "encode"}


def is_short(function: Callable[..., Any]) -> bool:
    """Whether the function's code has no loop, and uses only methods of bytes and a few builtins."""
    owner = getattr(function, "__self__", None)
    code = getattr(function, "__code__", None)
    if not isinstance(code, CodeType) or code.co_freevars or code.co_argcount != (1 if owner is None else 2):
        return False  # closure variables and defaults could be anything
    names = set(code.co_names)
    own = {*getattr(function, "__globals__", ()), *dir(owner)}
    return (
        names <= _KNOWN
        and names.isdisjoint(own)  # the user may have shadowed `len` or `find`
        and not any(isinstance(constant, CodeType) for constant in code.co_consts)
        and not any("BACKWARD" in step.opname for step in dis.get_instructions(code))
    )
