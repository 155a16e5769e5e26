"""Finds the line behind a 500, even if the application has turned the exception into a response of its own."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Sequence
from pathlib import PurePath

from palm.sim.libraries import flask, web
from palm.sim.libraries.django import web as django
from palm.sim.timeline.explain import location
from palm.sim.user_code.origin import SourceLine, current_origin
from palm.sim.user_code.sites import site_of
from palm.sim.user_code.user_files import is_library, is_user_file

MAX_NAMED_CALLERS = 2


def describe_origin(error: BaseException) -> str:
    """Say where an exception was raised. Its message is left out, because it often quotes a row or a statement."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    frames = list(traceback.walk_tb(error.__traceback__))[::-1]
    lines = [SourceLine(frame.f_code.co_filename, number) for frame, number in frames]
    site = site_of(frames)
    place = "" if site is None else describe_stack(site.lines)
    known = [line for line in lines if is_library(line.file) or is_user_file(line.file)]
    if known and not place:  # the handler is a library's
        place = f"{'/'.join(PurePath(known[0].file).parts[-3:])}:{known[0].line}"
    return f"`{type(error).__name__}` was raised at {place}." if place else ""


def describe_stack(lines: Sequence[SourceLine]) -> str:
    innermost_first = list(dict.fromkeys(reversed(lines)))
    return ", called from ".join(map(location, innermost_first[: MAX_NAMED_CALLERS + 1]))


def watch_errors(on_origin: Callable[[str], None], on_error: Callable[[BaseException], None]) -> None:
    """Have `on_origin` called with the origin of each 500 that the application's own handlers may be about to send.

    `on_error` receives the exceptions that Django and Flask themselves turn into a 500.
    """

    def on_status(status: int) -> None:
        if status != 500:
            return
        if (error := sys.exception()) is not None:
            on_origin(describe_origin(error))
        elif (line := current_origin().source) is not None:
            on_origin(f"The application created the 500 at {location(line)}.")

    web.watch_responses(on_status)
    django.watch_handled_errors(on_error)
    flask.watch_errors(lambda error: on_origin(describe_origin(error)), on_error)
