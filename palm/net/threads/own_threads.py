"""Tells the threads that PALM has started from those of the application.

A worker such as Dramatiq enforces a time limit by raising an exception in its thread, between almost any two
instructions (`PyThreadState_SetAsyncExc`). Unlike a signal handler, that cannot be detected in advance or postponed.
"""

from __future__ import annotations

import threading


class _ThreadState(threading.local):
    is_own = False


_state = _ThreadState()


def mark_own_thread() -> None:
    """Record that PALM has started the calling thread."""
    _state.is_own = True


def is_application_thread() -> bool:
    """Whether the calling thread is neither the main thread nor one of PALM's, and so may have a time limit."""
    return not _state.is_own and threading.get_ident() != threading.main_thread().ident
