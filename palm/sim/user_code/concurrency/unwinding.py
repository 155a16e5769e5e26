"""Frees the greenlets and coroutines of killed processes without running any of the user's code.

Python can only free a suspended frame by raising an exception in it, which runs `finally` blocks, `except` blocks and
`__exit__` methods. A real process that is killed does not run its `finally` blocks or other cleanup code, so a
simulated process must not run them either. To skip the cleanup code while the frames unwind, a trace function raises an
exception before every instruction of the user's code. Frames of libraries and of PALM unwind normally, because they may
hold state that all simulated processes share, such as a connection pool or the import lock.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, FunctionType
from typing import Any

from greenlet import GreenletExit

from palm.sim.user_code.user_files import has_users_class, is_user_file

MAX_SEARCHED_OBJECTS = 10_000
MAX_CLOSES = 1000
"""How many steps `close_completely` takes at most. A library may catch every exception and await again forever."""


@contextmanager
def user_code_skipped() -> Iterator[None]:
    """Abort any user code that is called during the `with` block.

    To also abort user code that resumes in a suspended greenlet, call `skip_frames` for that greenlet.
    """
    tracer, unraisable, disabled = sys.gettrace(), sys.unraisablehook, logging.root.manager.disable
    sys.unraisablehook = lambda unraisable: None  # aborted finalizers would be reported
    logging.disable()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only if asked before `settrace`
    _Abort.is_armed = True
    sys.settrace(_on_call)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        _Abort.is_armed = False
        sys.settrace(tracer)
        sys.unraisablehook = unraisable
        logging.disable(disabled)


@contextmanager
def signals_deferred() -> Iterator[None]:
    """Postpone signal handlers until the end of the `with` block, so that `user_code_skipped` does not abort them.
    Python's own Ctrl-C handler still runs at once.
    """
    with ExitStack() as pending, ExitStack() as replaced:
        for number in range(1, signal.NSIG) if threading.get_ident() == threading.main_thread().ident else ():
            if callable(handler := signal.getsignal(number)) and handler is not signal.default_int_handler:
                replaced.callback(signal.signal, number, handler)
                signal.signal(number, lambda *arguments, handler=handler: pending.callback(handler, *arguments))
        yield


@contextmanager
def user_code_allowed() -> Iterator[None]:
    """Suspend an enclosing `user_code_skipped` block, if there is one."""
    was_armed, _Abort.is_armed = _Abort.is_armed, False
    try:
        yield
    finally:
        _Abort.is_armed = was_armed


def skip_frames(innermost: FrameType | None) -> None:
    """Make the user's frames in a suspended greenlet abort when they resume."""
    frame = innermost
    while frame is not None:
        _on_call(frame, "call", None)
        if sys.version_info[:2] == (3, 12) and frame.f_trace is not None:
            _instrument(frame.f_code)
        frame = frame.f_back


def _instrument(code: CodeType) -> None:
    """Force Python 3.12 to enable tracing for the code of a suspended frame.

    Python 3.12 only enables tracing for a code object when the code is called or its `sys.monitoring` events change.
    """
    monitoring = vars(sys)["monitoring"]
    tool = next(tool for tool in reversed(range(6)) if monitoring.get_tool(tool) is None)
    monitoring.use_tool_id(tool, "palm")
    monitoring.set_local_events(tool, code, monitoring.events.PY_RETURN)
    monitoring.set_local_events(tool, code, 0)
    monitoring.free_tool_id(tool)


def close_completely(outermost: Any) -> None:
    """Close a coroutine or async generator, and those that it awaits. Call this inside a `user_code_skipped` block.

    One `close` is not enough if a library awaits in its clean-up. The garbage collector would close the rest during a
    later test, and report "coroutine ignored GeneratorExit".
    """
    unfinished = _await_chain(outermost)
    for _ in range(MAX_CLOSES):
        if not unfinished:
            return
        innermost = unfinished.pop()
        if isinstance(innermost, AsyncGeneratorType):  # `aclose` refuses one that is in the middle of an `await`
            ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(innermost))
            unfinished += _await_chain(innermost)[1:]
            continue
        try:
            innermost.close()
        except BaseException as error:  # a library's clean-up failed or was aborted, in a dead process
            traceback.clear_frames(error.__traceback__)  # they may hold a coroutine that was never awaited
        if getattr(innermost, "cr_suspended", False):
            unfinished += _await_chain(innermost)


def _await_chain(outermost: Any) -> list[Any]:
    chain = [outermost]
    while (inner := _awaited_by(chain[-1])) is not None and inner not in chain:
        chain.append(inner)
    return chain


def _awaited_by(outer: Any) -> Any:
    """Return the coroutine that `outer` awaits, directly or through a wrapper such as the timeline's, or None."""
    awaited = outer.ag_await if isinstance(outer, AsyncGeneratorType) else getattr(outer, "cr_await", None)
    candidates = (awaited, *gc.get_referents(awaited))
    return next((inner for inner in candidates if type(inner) is CoroutineType and inner.cr_suspended), None)


def disable_finalizers(server: object) -> None:
    """Mark the user's objects in a killed server as finalized, so that their `__del__` methods never run later.

    Marking an object as finalized also calls the object's `__del__` method. Call this function inside a
    `user_code_skipped` block, which aborts each `__del__` method before the user's code runs.
    """
    pending, seen = [server], {id(server)}
    for value in pending:
        is_own = has_users_class(value)
        if is_own and isinstance(getattr(type(value), "__del__", None), FunctionType):
            ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(value))  # it marks the object as finalized
        if is_own or type(value) in (dict, list, set, tuple):
            for referent in gc.get_referents(value):
                if id(referent) not in seen and gc.is_tracked(referent) and len(seen) < MAX_SEARCHED_OBJECTS:
                    seen.add(id(referent))
                    pending.append(referent)


def _on_call(frame: FrameType, event: str, arg: object) -> Any:
    if is_user_file(frame.f_code.co_filename):
        frame.f_trace = _Abort(frame)
        frame.f_trace_opcodes = True


class _Abort:
    """A trace function that keeps one frame of user code from executing, by raising GreenletExit in it.

    When a trace function raises an exception, Python switches tracing off and drops its reference to the trace
    function. Dropping that reference calls `_Abort.__del__`, which switches tracing on again. As a result, the frame's
    next `except` or `finally` block is aborted too.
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
