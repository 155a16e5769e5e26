"""Keeps the simulator's speed independent of the depth of the call stack.

CPython keeps frames in chunks of 16 KiB. It maps a new chunk when a call crosses the end of one, and unmaps it on
return. If the event loop happens to run just below that end, nearly every call pays for two system calls and a page
fault, which doubles the CPU time of a simulation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

Function = TypeVar("Function", bound=Callable[..., object])

_FRAME_WORDS = 4200
"""A frame of just over 32 KiB gets a chunk of 64 KiB, whose other half holds about 200 ordinary frames."""


def starts_new_chunk(function: Function) -> Function:
    """Make a function's frame so large that it starts a new chunk. Its unused pages are never touched.

    Each call maps the chunk, which takes tens of microseconds, so this is for functions that run for long.
    """
    function.__code__ = function.__code__.replace(co_stacksize=_FRAME_WORDS)
    return function
