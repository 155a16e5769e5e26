"""Converts the exception in a log record to plain text, so that it can be sent between processes."""

from __future__ import annotations

import logging
from traceback import TracebackException
from typing import NamedTuple


class LoggedException(NamedTuple):
    """The exception of a log record. The record's message ends with the traceback."""

    kind: str
    text: str
    traceback: str


def exception_of(record: logging.LogRecord) -> LoggedException | None:
    known: LoggedException | None = getattr(record, "palm_thrown", None)
    if known is None and record.exc_info and record.exc_info[1] is not None:
        error = record.exc_info[1]
        text = str(TracebackException(type(error), error, None))  # unlike str(), this survives a __str__ that raises
        return LoggedException(type(error).__name__, text, logging.Formatter().formatException(record.exc_info))
    return known
