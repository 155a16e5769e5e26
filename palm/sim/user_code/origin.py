"""Finds the message that user code is currently handling, and the source line that is executing."""

from __future__ import annotations

import asyncio
import gc
import linecache
import sys
from contextvars import ContextVar
from dataclasses import dataclass
from types import AsyncGeneratorType, FrameType
from typing import Any, NamedTuple

from palm.core.message import Header
from palm.runtime.user_code.envelope import CURRENT, Envelope, Work
from palm.sim.user_code.unsupported import refusals
from palm.sim.user_code.user_files import is_library, is_user_file

_IMPORTLIB = vars(sys.modules["_frozen_importlib"])
"""The globals of the import system's frames. Comparing them first saves reading `f_code`, which calls audit hooks."""
_JOURNAL_MODULES = ("palm.tasks.", "palm.journal.pool", "palm.django.journal")
_CALLERS_OF_USERS_SQL = ("palm.connectors.", "palm.runtime.", "palm.sim.kernel")


class Message(NamedTuple):
    """The message that a user's function is handling, or the first message if the function handles a batch.

    The name of the function is in `header.target`.
    """

    header: Header
    sequence: int
    attempt: int
    payload: Any
    id: str
    """The id that the sender assigned, which stays the same when a task is dispatched again, or an empty string."""
    headers: dict[str, str]


class SourceLine(NamedTuple):
    """A line of the user's code."""

    file: str
    line: int

    @property
    def text(self) -> str:
        return linecache.getline(self.file, self.line).strip()


class Origin(NamedTuple):
    message: Message | None
    source: SourceLine | None


_NOWHERE = Origin(None, None)
INHERITED: ContextVar[Origin] = ContextVar("palm.sim.origin", default=_NOWHERE)
"""The origin of a worker thread's current task: the message that was being handled when the task was submitted, and the
source line that submitted it.
"""


@dataclass(slots=True)
class Suspension:
    """A task's coroutine, and the innermost line of the user's code in it. Both are None while the task runs."""

    coroutine: Any = None
    line: SourceLine | None = None


SUSPENSION: ContextVar[Suspension | None] = ContextVar("palm.sim.suspension", default=None)
"""The suspension of a web request's task. A thread that works for the task inherits it, as with Django's `aget`."""


def current_origin() -> Origin:
    """Return the current message and the innermost line of the user's own code."""
    return Origin(current_message(), _users_line() or _awaiting_line() or INHERITED.get().source)


def _awaiting_line() -> SourceLine | None:
    suspension = SUSPENSION.get()
    return None if suspension is None else suspension.line


def suspended_frames(awaited: Any) -> list[tuple[FrameType, int]]:
    """Return the frames and line numbers of a chain of suspended coroutines and async generators, innermost first."""
    frames = []
    while awaited is not None and not isinstance(awaited, asyncio.Future):
        frame = getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)
        if frame is None:  # `anext(generator)` has no attribute for its generator
            awaited = next((item for item in gc.get_referents(awaited) if type(item) is AsyncGeneratorType), None)
            continue
        frames.append((frame, frame.f_lineno))
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "ag_await", None)
    return frames[::-1]


def current_stack() -> tuple[SourceLine, ...]:
    """Return the lines of the user's code and of libraries that are executing, outermost first."""
    lines = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        file = frame.f_globals.get("__file__") or "<none>"  # reading `f_code` would call the audit hooks
        if is_user_file(file) or is_library(file):
            lines.append(SourceLine(frame.f_code.co_filename, frame.f_lineno))
        elif frame.f_globals.get("__name__") == "palm.sim.kernel":
            break  # the rest belongs to the test
        frame = frame.f_back
    return tuple(reversed(lines))


def current_message() -> Message | None:
    work = CURRENT.get()
    if work is None:
        return INHERITED.get().message
    return _message_of(work)


def current_batch() -> list[Message]:
    """Return the messages of the running function if it takes batches, and otherwise none."""
    work = CURRENT.get()
    return [] if work is None else list(map(_message_of, work.together))


def _message_of(work: Work) -> Message:
    batch, index = work.batch, work.index
    attempt = 1 if batch.attempts is None else batch.attempts[index]
    assigned_id, headers = "", {}
    if batch.header.metadata or batch.metadata:
        envelope = Envelope(work, index)
        assigned_id, headers = envelope.id, envelope.headers
    return Message(batch.header, batch.sequences[index], attempt, batch.payloads[index], assigned_id, headers)


def _users_line() -> SourceLine | None:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if is_user_file(frame.f_code.co_filename):
            return SourceLine(frame.f_code.co_filename, frame.f_lineno)
        if refusals.is_scenario and frame.f_globals.get("__name__") == "palm.sim.kernel":
            break  # the script `palm` would count as the user's, and a run would differ from one in a worker process
        frame = frame.f_back
    return None


def is_in_journal() -> bool:
    """Return whether the running SQL comes from PALM's journal or tasks, even if it is on the user's connection."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__") or ""
        if module.startswith(_JOURNAL_MODULES):
            return True
        if module.startswith(_CALLERS_OF_USERS_SQL) or is_user_file(frame.f_globals.get("__file__") or "<none>"):
            break
        frame = frame.f_back
    return False


def is_importing() -> bool:
    """Return whether the current code is running inside an import.

    Code that runs during an import needs special treatment for two reasons. Python caches modules, so the code runs
    only in the first simulation. The code also holds Python's real import lock.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        # pytest's loader, which imports every package that has a plugin, does not call the first of these.
        if frame.f_globals is _IMPORTLIB and frame.f_code.co_name in ("_call_with_frames_removed", "_load_unlocked"):
            return True
        if frame.f_globals.get("__name__") == "palm.sim.cluster":
            break  # the caller of a constructor, which may itself be a module that is being imported
        frame = frame.f_back
    return False
