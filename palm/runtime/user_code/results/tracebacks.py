"""Formats a function's traceback without the frames of the servers that it has called.

Those frames would reach the gateway's clients, and hide the exception that the function was handling during the call.
"""

from __future__ import annotations

from traceback import TracebackException
from types import TracebackType

from palm.errors import has_remote_frames


def format_own_traceback(error: BaseException, frames: TracebackType | None) -> str:
    """Format an exception as Python would if no `HandlerFailed` in its chain had a server's frames as its cause."""
    root = TracebackException(type(error), error, frames, compact=True)
    pending, seen = [(root, error)], set()
    while pending:
        summary, link = pending.pop()
        seen.add(id(link))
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
