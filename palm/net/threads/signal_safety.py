"""Keeps users' signal handlers away from PALM's state.

Python runs a signal handler on the main thread, between almost any two instructions. The handler may raise, block or
use the client. The main thread must therefore not hold a lock or update shared state while a handler can run.
"""

from __future__ import annotations

import _thread
import os
import threading
import weakref

# The C function behind `signal.getsignal`. The wrapper's enum lookups would take longer than a whole call.
from _signal import getsignal  # type: ignore[import-not-found]  # typeshed does not have it
from contextvars import copy_context
from queue import SimpleQueue
from signal import NSIG
from typing import Any, Callable, TypeVar

Value = TypeVar("Value")

_SIGNALS = tuple(range(1, NSIG))
MAIN_THREAD_MODULE = "palm.net.threads.main_thread"
"""The module of a server's own handlers, which only pass the signal to the event loop."""

_cache: tuple[list[Any], dict[int, Any]] = ([], {})


def active_handlers() -> dict[int, Any]:
    """Return the signal handlers that can interrupt the calling thread, by signal number.

    Only the main thread can install a handler, so the answer holds until that thread runs user code again.
    """
    global _cache
    if threading.get_ident() != threading.main_thread().ident:
        return {}
    handlers, cache = list(map(getsignal, _SIGNALS)), _cache
    if handlers != cache[0]:
        active = {
            number: handler
            for number, handler in zip(_SIGNALS, handlers, strict=True)
            if callable(handler) and getattr(handler, "__module__", "") != MAIN_THREAD_MODULE
        }
        cache = _cache = handlers, active
    return cache[1]


class Shield:
    """Runs functions for the main thread on another thread, where no signal handler interrupts them.

    One thread is kept for reuse until `close`. A handler that calls `run` during another `run` gets a second thread.
    """

    def __init__(self) -> None:
        self._idle: dict[int, _Helper] = {}
        """The idle thread, by process id, because a forked child does not inherit it."""
        self._is_closed = False

    def run(self, function: Callable[[], Value]) -> Value:
        """Return the value of `function`, or raise its error. If a handler raises meanwhile, `function` continues."""
        if getattr(threading, "_SHUTTING_DOWN", False):  # Python may refuse to start a thread
            return function()
        values: SimpleQueue[Any] = SimpleQueue()
        errors: list[BaseException] = []
        context, helper = copy_context(), self._idle.pop(os.getpid(), None) or _Helper()

        def work() -> None:
            try:
                values.put(context.run(function))
            except BaseException as error:  # raised again on the main thread
                errors.append(error)
                values.put(None)

        helper.queue.put(work)
        value: Value = values.get()
        if not self._is_closed:
            self._idle[os.getpid()] = helper
        if errors:
            raise errors.pop()
        return value

    def close(self) -> None:
        self._is_closed = True
        self._idle.clear()


class _Helper:
    """A handle on a thread that calls the functions in `queue`. The thread ends when the handle is dropped, so no
    exception can leak it.
    """

    def __init__(self) -> None:
        self.queue: SimpleQueue[Any] = SimpleQueue()
        arguments = self.queue, weakref.ref(self, self.queue.put)
        thread = threading.Thread(target=_serve, args=arguments, name="palm-shield", daemon=True)
        _thread.start_new_thread(thread.start, ())  # `start` takes locks, so it runs on a bare thread


def _serve(queue: SimpleQueue[Any], end: object) -> None:
    while (work := queue.get()) is not end:
        work()
        del work  # an idle thread must not keep a discarded client alive
