"""Follows the chain of the user's calls across threads and tasks, as in `await asyncio.to_thread(db.commit)`.

An `Origin` has only one line, and decides how long an effect takes. These chains change nothing in a run, and are kept
only inside `followed`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack

from palm.sim.user_code.concurrency.stacks import getcurrent
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file

Callers = tuple[SourceLine, ...]
"""Lines of the user's code, outermost first. Each occurs once, so that recursion makes no new chains."""

_SCHEDULERS = ("palm.sim.kernel", "palm.sim.host", "palm.sim.cluster")
"""The frames outside these modules' belong to another process, or to the program that runs the simulation."""

_inherited: dict[object, Callers] | None = None


@contextmanager
def followed() -> Iterator[None]:
    global _inherited
    _inherited = {}
    try:
        yield
    finally:
        _inherited = None


def current_callers() -> Callers:
    """Return the lines that gave the running thread or task its work, followed by those on its stack."""
    if _inherited is None:
        return ()
    lines, inherited = [], _inherited.get(current_thread_or_task(), ())
    for frame, number in walk_stack(sys._getframe()):
        if frame.f_globals.get("__name__") in _SCHEDULERS:
            inherited = ()
            break
        if is_user_file(frame.f_globals.get("__file__") or "<none>"):  # reading `f_code` calls the audit hooks
            lines.append(SourceLine(frame.f_code.co_filename, number))
    return tuple(reversed(dict.fromkeys([*lines, *reversed(inherited)])))


def inherit(callers: Callers, task: object = None) -> None:
    """Set the lines that gave a task its work, or without `task`, the running thread."""
    if _inherited is not None:
        _inherited[getcurrent() if task is None else task] = callers


def current_thread_or_task() -> object:
    """Return the running task, or else the greenlet of the running thread."""
    task = None if asyncio._get_running_loop() is None else asyncio.current_task()
    return getcurrent() if task is None else task
