"""Finds the line behind a 500, even if the application has turned the exception into a response of its own."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Sequence
from pathlib import PurePath
from typing import Any

from palm.sim.timeline.explain import location
from palm.sim.user_code.origin import SourceLine, current_origin
from palm.sim.user_code.sites import site_of
from palm.sim.user_code.user_files import is_library, is_user_file

MAX_NAMED_CALLERS = 2

_RESPONSE_CLASSES = (("django.http.response", "HttpResponseBase"), ("starlette.responses", "Response"))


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


def on_own_errors(report: Callable[[str], None]) -> None:
    """Have `report` called with the origin of each 500 that the application's own handlers may be about to send."""
    for module, name in _RESPONSE_CLASSES:
        if module in sys.modules:
            _watch_responses(getattr(sys.modules[module], name), report)
    if (flask := sys.modules.get("flask")) is not None:
        real = flask.Flask.handle_user_exception

        def handle_user_exception(app: Any, error: BaseException) -> Any:
            report(describe_origin(error))
            return real(app, error)

        flask.Flask.handle_user_exception = handle_user_exception


def _watch_responses(kind: Any, report: Callable[[str], None]) -> None:
    real = kind.__init__

    def initialize(response: Any, *args: Any, **options: Any) -> None:
        real(response, *args, **options)
        if response.status_code != 500:
            return
        if (error := sys.exception()) is not None:
            report(describe_origin(error))
        elif (line := current_origin().source) is not None:
            report(f"The application created the 500 at {location(line)}.")

    kind.__init__ = initialize
