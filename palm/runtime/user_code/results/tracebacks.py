"""Formats a function's traceback without the frames of the servers that it has called.

Those frames would reach the gateway's clients, and hide the exception that the function was handling during the call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from traceback import TracebackException
from types import TracebackType
from typing import Any

from palm.errors import has_remote_frames
from palm.wire.failure import TRACEBACK_BYTES, shorten_if_long


def format_own_traceback(error: BaseException, frames: TracebackType | None) -> str:
    """Format an exception as Python would if no `HandlerFailed` in its chain had a server's frames as its cause.

    A very long message or note is shortened before Python indents it line by line, which could take seconds.
    """
    root = TracebackException(type(error), error, frames, compact=True)
    pending, seen = [(root, error)], set()
    while pending:
        summary, link = pending.pop()
        seen.add(id(link))
        summary.format_exception_only = partial(_shortened, summary.format_exception_only)  # type: ignore[method-assign, assignment]  # `format` has no hook
        if isinstance(summary.__notes__, list):
            summary.__notes__ = [_shortened_note(note) for note in summary.__notes__]
        if has_remote_frames(link):
            summary.__cause__, summary.__suppress_context__ = None, False
            if link.__context__ is not None and id(link.__context__) not in seen:
                summary.__context__ = TracebackException.from_exception(link.__context__, compact=True)
        if summary.__cause__ is not None and link.__cause__ is not None:
            pending.append((summary.__cause__, link.__cause__))
        if summary.__context__ is not None and link.__context__ is not None:
            pending.append((summary.__context__, link.__context__))
        if isinstance(link, BaseExceptionGroup):
            pending += zip(summary.exceptions or (), link.exceptions, strict=False)
    return "".join(root.format())


def _shortened(format_message: Callable[..., Iterator[str]], **options: Any) -> Iterator[str]:
    return (shorten_if_long(part, TRACEBACK_BYTES) for part in format_message(**options))


def _shortened_note(note: object) -> Any:
    return shorten_if_long(note, TRACEBACK_BYTES) if isinstance(note, str) else note
