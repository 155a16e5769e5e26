"""Converts the exception in a log record to plain text, so that it can be sent between processes."""

from __future__ import annotations

import logging
from traceback import TracebackException
from typing import NamedTuple

from palm.core.text.printable import indented_lines


class LoggedException(NamedTuple):
    """The exception of a log record. The record's message ends with the traceback."""

    kind: str
    text: str
    traceback: str


def log_exception(
    log: logging.Logger,
    error: BaseException,
    text: str,
    *arguments: object,
    traceback_text: str = "",
    extra: dict[str, object] | None = None,
) -> None:
    """Log an error with an exception from user code. Its traceback is escaped and indented, whatever the formatter.

    `traceback_text` replaces the traceback that Python would print.
    """
    if log.isEnabledFor(logging.ERROR):
        exc_info = type(error), error, error.__traceback__
        file, line, caller, _ = log.findCaller(stacklevel=2)
        record = log.makeRecord(log.name, logging.ERROR, file, line, text, arguments, exc_info, caller, extra)
        record.exc_text = indented_lines(traceback_text or logging.Formatter().formatException(exc_info))
        log.handle(record)


def exception_of(record: logging.LogRecord) -> LoggedException | None:
    known: LoggedException | None = getattr(record, "palm_thrown", None)
    if known is None and record.exc_info and record.exc_info[1] is not None:
        error = record.exc_info[1]
        text = str(TracebackException(type(error), error, None))  # unlike str(), this survives a __str__ that raises
        return LoggedException(type(error).__name__, text, logging.Formatter().formatException(record.exc_info))
    return known
