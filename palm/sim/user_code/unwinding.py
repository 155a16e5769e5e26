"""Frees the stacks and coroutines of killed processes without running any of the user's code.

Python can only free a suspended frame by raising an exception in it, which runs `finally` blocks, `except` blocks and
`__exit__` methods. A killed process runs none of them. So while the frames unwind, a trace function raises again
before every instruction of the user's code. Frames of libraries and of PALM unwind normally, because they may hold
state that all simulated processes share, such as a connection pool or the import lock.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from greenlet import GreenletExit

from palm.sim.user_code.blame import is_users


@contextmanager
def user_code_skipped() -> Iterator[None]:
    """Abort user code that is called or resumed in the block. Mark suspended stacks with `skip_frames` as well."""
    tracer, unraisable, disabled = sys.gettrace(), sys.unraisablehook, logging.root.manager.disable
    sys.unraisablehook = lambda unraisable: None  # aborted finalizers would be reported
    logging.disable()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only if asked before `settrace`
    _Abort.is_armed = True
    sys.settrace(_on_call)
    try:
        yield
    finally:
        _Abort.is_armed = False
        sys.settrace(tracer)
        sys.unraisablehook = unraisable
        logging.disable(disabled)


def skip_frames(innermost: FrameType | None) -> None:
    """Abort the user's frames of a suspended stack when they resume."""
    frame = innermost
    while frame is not None:
        _on_call(frame, "call", None)
        frame = frame.f_back


def _on_call(frame: FrameType, event: str, arg: object) -> Any:
    if is_users(frame.f_code.co_filename):
        frame.f_trace = _Abort(frame)
        frame.f_trace_opcodes = True


class _Abort:
    """The trace function of one frame.

    When a trace function raises, Python switches tracing off and drops the function. The finalizer runs at that moment
    and switches tracing on again, so the frame's next handler is aborted too.
    """

    is_armed = False

    def __init__(self, frame: FrameType) -> None:
        self._frame: FrameType | None = frame

    def __call__(self, frame: FrameType, event: str, arg: object) -> None:
        if event == "return":
            self._frame = frame.f_trace = None
        elif event in ("line", "opcode") and _Abort.is_armed:
            del self  # or the traceback would keep it alive
            raise GreenletExit

    def __del__(self) -> None:
        if self.is_armed and self._frame is not None and sys.gettrace() is None:
            self._frame.f_trace = _Abort(self._frame)
            sys.settrace(_on_call)
