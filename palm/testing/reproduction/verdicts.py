"""Decides whether an error in the simulator is the one from production."""

from __future__ import annotations

import re

from palm.errors import frame_in
from palm.testing.reproduction.values import CRASH, Failure

_INCIDENTAL = re.compile(
    r"""
      \ at\ 0x[0-9a-f]+                                 # the address in a default repr
    | [0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}       # a UUID
    | (?<=\d{4}-\d\d-\d\d[T ])\d\d:\d\d:\d\d(\.\d+)?    # the time of day in a timestamp
    | \([^()]*,\ line\ \d+(;\ instance\ [^()]*)?\)      # the place that PALM adds to a timeout or a nested error
    """,
    re.VERBOSE,
)


def difference(original: Failure, found: Failure) -> str:
    """Name the first respect in which two errors differ, or return "" if they are the same."""
    if original.kind != found.kind:
        return "type"
    if original.function not in ("", found.function):
        return "stage"
    if original.kind == CRASH:  # the journal does not know where or why
        return ""
    lines = _raising_code(original.traceback), _raising_code(found.traceback)
    if all(lines) and lines[0] != lines[1]:
        return "line"
    if _INCIDENTAL.sub("", original.text) != _INCIDENTAL.sub("", found.text):
        return "message"
    return ""


def _raising_code(traceback: str) -> tuple[str, str] | None:
    """Return the function and the source of the user's innermost line. Its path and number depend on the checkout."""
    if (frame := frame_in(traceback)) is None:
        return None
    file, line = frame
    frames = re.findall(rf'File "{re.escape(file)}", line {line}, in (.*)\n[ |]* {{4}}(.*)', traceback)
    return frames[-1] if frames else None
