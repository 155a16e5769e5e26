"""Makes any log record printable. `logging.makeLogRecord`, filters and `extra=` can give its attributes any value."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeVar

from palm.runtime.logs.extras import text_of
from palm.runtime.logs.logged_exception import LoggedException

Result = TypeVar("Result")

_YEAR_10000_S = 253_402_300_800
"""The Unix time from which `datetime` has no dates."""


def with_repair(convert: Callable[[logging.LogRecord], Result], record: logging.LogRecord) -> Result:
    """Return `convert(record)`. If that fails, convert a copy in which the unusable values are replaced."""
    try:
        return convert(record)
    except Exception:  # a user's object may raise anything
        return convert(_repaired(record))


def _repaired(record: logging.LogRecord) -> logging.LogRecord:
    copy = logging.LogRecord("", 0, "", 0, "", None, None)
    now, fields = copy.created, vars(copy)
    fields.update(vars(record))
    try:
        copy.msg = record.getMessage()
    except Exception:  # the arguments do not fit the format, or have no text
        copy.msg = f"{text_of(copy.msg)} % {text_of(copy.args)}"
    copy.args = None
    for name in ("stack_info", "exc_text"):
        if fields[name] is not None:
            fields[name] = text_of(fields[name])
    if not (isinstance(copy.created, int | float) and 0 <= copy.created < _YEAR_10000_S):
        copy.created = now
    try:
        logging.Formatter().formatException(fields["exc_info"])
    except Exception:  # it is not what `sys.exc_info` returns
        copy.exc_info = None
    for name, kind in ("palm_thrown", LoggedException), ("palm_sequence", int):
        if not isinstance(fields.get(name), kind):
            fields.pop(name, None)
    return copy
