"""Follows the chain of the user's calls across threads and tasks, as in `await asyncio.to_thread(db.commit)`.

An `Origin` has only one line, and decides how long an effect takes. These chains change nothing in a run, and are kept
only inside `followed`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from queue import Queue
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

from palm.sim.user_code.concurrency.stacks import getcurrent
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file

Callers = tuple[SourceLine, ...]
"""Lines of the user's code, outermost first."""

_SCHEDULERS = ("palm.sim.kernel", "palm.sim.host", "palm.sim.cluster")
"""The frames outside these modules' belong to another process, or to the program that runs the simulation."""

_inherited: WeakKeyDictionary[Any, Callers] | None = None
"""The keys are tasks and greenlets. A search has many runs, and must not keep those of all alive."""


@contextmanager
def followed() -> Iterator[None]:
    global _inherited
    earlier, _inherited = _inherited, WeakKeyDictionary()
    try:
        yield
    finally:
        _inherited = earlier


def current_callers() -> Callers:
    """Return the lines that gave the running thread or task its work, followed by those on its stack."""
    if _inherited is None:
        return ()
    lines = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__") not in _SCHEDULERS:
        if is_user_file(frame.f_globals.get("__file__") or "<none>"):  # reading `f_code` calls the audit hooks
            lines.append(SourceLine(frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    inherited = inherited_callers() if frame is None else ()
    return without_repeats([*inherited, *reversed(lines)]) if lines else inherited


def inherited_callers() -> Callers:
    """Return the lines that gave the running thread or task its work."""
    return () if _inherited is None else _inherited.get(current_thread_or_task(), ())


def without_repeats(lines: Sequence[SourceLine]) -> Callers:
    """Keep only the innermost occurrence of each line, so that deeper recursion makes no new chains."""
    return tuple(reversed(dict.fromkeys(reversed(lines))))


def inherit(callers: Callers, task: object = None) -> None:
    """Set the lines that gave a task its work, or without `task`, the running thread."""
    if _inherited is not None:
        _inherited[getcurrent() if task is None else task] = callers


def current_thread_or_task() -> object:
    """Return the running task, or else the greenlet of the running thread."""
    task = None if asyncio._get_running_loop() is None else asyncio.current_task()
    return getcurrent() if task is None else task


class WorkQueue(Queue[Any]):
    """The queue of a worker thread, which inherits the callers of each item that it takes.

    Not every `Queue` may do that: a thread that takes a connection from a pool still works for its own caller.
    """

    def _put(self, item: Any) -> None:
        super()._put((item, current_callers()))

    def _get(self) -> Any:
        item, callers = super()._get()
        inherit(callers)
        return item
