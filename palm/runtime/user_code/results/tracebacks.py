"""Formats a function's traceback without the frames of the servers that it has called.

Those frames would reach the gateway's clients, and hide the exception that the function was handling during the call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from traceback import StackSummary, TracebackException, extract_tb
from types import TracebackType
from typing import Any

from palm.errors import has_remote_frames
from palm.wire.failure import TRACEBACK_BYTES, shorten_if_long

MAX_KNOWN_STACKS = 256
"""A server raises from few places, but generated code could have a new one each time."""


def format_own_traceback(error: BaseException, frames: TracebackType | None) -> str:
    """Format an exception as Python would if no `HandlerFailed` in its chain had a server's frames as its cause.

    A very long message or note is shortened before Python indents it line by line, which could take seconds.
    """
    root = TracebackException(type(error), error, frames, limit=0, compact=True)
    pending, seen = [(root, error)], set()
    while pending:
        summary, link = pending.pop()
        seen.add(id(link))
        summary.stack = _stack_of(frames if summary is root else link.__traceback__)
        summary.format_exception_only = partial(_shortened, summary.format_exception_only)  # type: ignore[method-assign, assignment]  # `format` has no hook
        if isinstance(summary.__notes__, list):
            summary.__notes__ = [_shortened_note(note) for note in summary.__notes__]
        if has_remote_frames(link):
            summary.__cause__, summary.__suppress_context__ = None, False
            if link.__context__ is not None and id(link.__context__) not in seen:
                summary.__context__ = TracebackException.from_exception(link.__context__, limit=0, compact=True)
        if summary.__cause__ is not None and link.__cause__ is not None:
            pending.append((summary.__cause__, link.__cause__))
        if summary.__context__ is not None and link.__context__ is not None:
            pending.append((summary.__context__, link.__context__))
        if isinstance(link, BaseExceptionGroup):
            pending += zip(summary.exceptions or (), link.exceptions, strict=False)
    if root.stack and len(seen) == 1 and not root.exceptions:  # `format` would copy each line, to indent it by nothing
        return "".join(["Traceback (most recent call last):\n", *root.stack.format(), *root.format_exception_only()])
    return "".join(root.format())


class _FormattedStack(StackSummary):
    """A stack that is formatted once. That reads and parses source lines, and takes many times as long as raising."""

    def __init__(self, frames: TracebackType | None) -> None:
        super().__init__(extract_tb(frames))
        self._text = "".join(super().format())

    def format(self, **options: Any) -> list[str]:
        return [self._text]


_known_stacks: dict[tuple[object, ...], _FormattedStack] = {}


def _stack_of(frames: TracebackType | None) -> StackSummary:
    places: list[object] = [getattr(sys, "tracebacklimit", None)]
    entry = frames
    while entry is not None:
        code = entry.tb_frame.f_code
        places += (code, code.co_filename, entry.tb_lasti, entry.tb_lineno)  # equal code may be in different files
        entry = entry.tb_next
    key = tuple(places)
    if (stack := _known_stacks.get(key)) is None:
        if len(_known_stacks) >= MAX_KNOWN_STACKS:
            _known_stacks.clear()
        stack = _known_stacks[key] = _FormattedStack(frames)
    return stack


def _shortened(format_message: Callable[..., Iterator[str]], **options: Any) -> Iterator[str]:
    return (shorten_if_long(part, TRACEBACK_BYTES) for part in format_message(**options))


def _shortened_note(note: object) -> Any:
    return shorten_if_long(note, TRACEBACK_BYTES) if isinstance(note, str) else note
