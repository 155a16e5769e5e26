"""Names the code that blocks the event loop of a server's `async def` functions, from the stack of the loop's thread.

The oldest running function is often only waiting, so the instance's record of its messages cannot tell.
"""

from __future__ import annotations

from collections.abc import Collection
from types import FrameType

from palm.ports.host import LoopWatch
from palm.runtime.user_code.declarations.functions import method_name_for
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.wire.monitoring import BlockedLoop

_MACHINERY = frozenset({"palm", "asyncio", "threading"})
"""The packages whose frames are below those of user code."""


def describe_blocked_loop(watch: LoopWatch, functions: Collection[str]) -> BlockedLoop | None:
    """Return None unless the loop, on which `functions` run, is blocked."""
    blocked_ns = watch.blocked_ns()
    if not blocked_ns:
        return None
    blocker = _name_of_running_code(watch.blocking_frame(), functions)
    return BlockedLoop(blocker, blocked_ns // 1_000, sorted(functions))


def _name_of_running_code(frame: FrameType | None, functions: Collection[str]) -> str:
    """Return the served function, also for a task that it has created. For other code, such as a health check or a task
    that has outlived its function, return the name of the outermost Python function.

    uvloop's stack does not show the message. There, a frame with a served name is preferred to a decorator's wrapper.
    """
    outermost, served = "a callback", ""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module == "asyncio.events" and frame.f_code.co_name == "_run":
            work = _work_of_handle(frame)
            if work is not None and work.is_running(work.index):
                return method_name_for(work.batch.header)
            break
        if module.partition(".")[0] not in _MACHINERY:
            outermost = frame.f_code.co_qualname
            if frame.f_code.co_name in functions:
                served = outermost
        frame = frame.f_back
    return served or outermost


def _work_of_handle(frame: FrameType) -> Work | None:
    """Before Python 3.12, only the `asyncio.Handle` of a task's current step reveals its context."""
    # The loop's thread runs on meanwhile, and a frame that has ended no longer has its handle.
    context = getattr(frame.f_locals.get("self"), "_context", None)
    return None if context is None else context.get(CURRENT)
