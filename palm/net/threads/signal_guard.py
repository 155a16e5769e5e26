"""Keeps a server running when a user's signal handler, such as a late alarm, raises between two functions.

An exception at an arbitrary point of PALM's code on the main thread would lose the outcomes of finished messages, and
no `try` can cover every point. The handlers are therefore wrapped, and their exceptions are caught at the source. A
function may install a handler just before it returns, so the wrapping has to happen within `signal.signal`.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # typeshed does not have it
import _thread
import logging
from _signal import getsignal, signal
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import dataclass
from types import FrameType
from typing import Any

from palm.net.threads.signal_safety import MAIN_THREAD_MODULE, active_handlers


def guard_signal_handlers() -> None:
    """Wrap the program's present and future handlers. The `signal` module keeps returning the unwrapped ones."""
    _signal.signal = lambda number, handler: _unwrap(signal(number, _wrap(handler)))
    _signal.getsignal = lambda number: _unwrap(getsignal(number))
    for number, handler in active_handlers().items():
        _signal.signal(number, _unwrap(handler))


@dataclass(frozen=True)
class _GuardedHandler:
    handler: Callable[[int, FrameType | None], object]

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.handler(number, frame)
        except BaseException as error:  # re-raised or logged
            if isinstance(error, SystemExit | KeyboardInterrupt) or _is_interruptible(frame):
                raise
            # Log on another thread, because the interrupted code may be writing a log record itself.
            arguments = logging.getLogger("palm.server").error, "a signal handler raised while no function was running"
            _thread.start_new_thread(copy_context().run, arguments, {"exc_info": error})


def _wrap(handler: Any) -> Any:
    is_users = callable(handler) and getattr(handler, "__module__", "") not in (MAIN_THREAD_MODULE, "_signal")
    return _GuardedHandler(handler) if is_users else handler


def _unwrap(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _GuardedHandler) else handler


def _is_interruptible(frame: FrameType | None) -> bool:
    """Return whether a handler's exception may be raised in `frame`.

    The nearest frame of PALM that has a local variable `is_interruptible` decides. It is false at the bottom of a
    server's main thread, and true wherever PALM calls a user's function and catches its exceptions. Other code on the
    stack proves nothing, because a profiler or a library's wrapper can run at any point of PALM's own code.
    """
    while frame:
        if frame.f_globals.get("__name__", "").startswith("palm.") and "is_interruptible" in frame.f_locals:
            return bool(frame.f_locals["is_interruptible"])
        frame = frame.f_back
    return True  # the server is not running
