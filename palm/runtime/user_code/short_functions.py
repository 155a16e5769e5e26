"""`is_short`: decides from its bytecode whether a function may run on the event loop instead of in a thread.

How long one took so far says nothing here. A function that was quick ten thousand times may wait for a lock or a slow
server the next time, and everything that keeps its process alive in the eyes of others would wait with it. So the code
itself is looked at, and what is not obvious counts as long: it runs in a thread, which costs some microseconds.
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
        return False  # what a closure holds, or a default, may be anything
    names = set(code.co_names)
    own = {*getattr(function, "__globals__", ()), *dir(owner)}
    return (
        names <= _KNOWN
        and names.isdisjoint(own)  # a `len` or a `find` of the user's own
        and not any(isinstance(constant, CodeType) for constant in code.co_consts)
        and not any("BACKWARD" in step.opname for step in dis.get_instructions(code))
    )
