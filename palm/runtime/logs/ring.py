"""Keeps the latest log records of each server instance, for the built-in `_log_query` function and the dashboard.

A log record is stored in the buffer of the instance whose code logged it. The context variable `RING` holds that
buffer, so that instances keep separate logs even if they share a process, as they do in the simulator. Records that are
logged outside any instance are not kept.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from palm.runtime.logs.extras import text_of
from palm.runtime.logs.repair import with_repair

MAX_LINES = 1_000
MAX_TEXT_LENGTH = 4_096
"""The maximum length of a stored log message, in characters. Longer messages are truncated."""


class LogLine(NamedTuple):
    """One stored log record."""

    at_ms: int
    """Unix time in milliseconds, by the instance's wall clock."""
    level: int
    logger: str
    text: str
    job: str = ""
    sequence: int = -1
    trace: str = ""


class LogRing:
    """A ring buffer with the latest records of one instance. `add` is thread-safe."""

    def __init__(self, size: int = MAX_LINES) -> None:
        self._lines: deque[LogLine] = deque(maxlen=size)
        _install_handler()

    def add(self, line: LogLine) -> None:
        self._lines.append(line._replace(text=line.text[:MAX_TEXT_LENGTH]))

    def query(self, last: int = MAX_LINES, level: int = 0, text: str = "", trace: str = "") -> list[LogLine]:
        """Return the latest log records that match the given minimum level, text and trace ID. The records are returned
        oldest first.
        """
        matching = [
            line
            for line in list(self._lines)
            if line.level >= level and text in line.text and (not trace or line.trace == trace)
        ]
        return matching[-last:] if last else []


RING: ContextVar[LogRing | None] = ContextVar("palm.log", default=None)
"""The buffer that receives the log records of the current thread or coroutine."""


class _RingHandler(logging.Handler):
    """A handler on the root logger that adds each record to the current buffer."""

    def emit(self, record: logging.LogRecord) -> None:
        ring = RING.get()
        if ring is not None:
            ring.add(with_repair(_line_of, record))


def _line_of(record: logging.LogRecord) -> LogLine:
    try:
        text = record.getMessage()
    except Exception:  # a bad format string, which the other log handlers report
        text = str(record.msg)
    fields: dict[str, Any] = record.__dict__
    if record.exc_text and "palm_thrown" in fields:
        text += f"\n{record.exc_text}"
    return LogLine(
        int(record.created * 1000.0),
        record.levelno,
        text_of(record.name),
        text,
        text_of(fields.get("palm_job", "")),
        int(fields.get("palm_sequence", -1)),
        text_of(fields.get("palm_trace", "")),
    )


_HANDLER = _RingHandler()
_SERVER_LOGGERS = {"palm.server"}
_TO_PARENT: list[logging.Handler] = []
"""The log handler that a child process uses to send its log records to the parent process. The parent prints and stores
the records.
"""


def server_logger(name: str) -> logging.Logger:
    """Return a logger whose records reach the instance's log buffer even after the program has reconfigured logging."""
    _SERVER_LOGGERS.add(name)
    restore_logging()
    return logging.getLogger(name)


def restore_logging() -> None:
    """Undo the side effects of `dictConfig` and `fileConfig`, which remove all root handlers and by default disable all
    existing loggers. This function does nothing unless it is called from an instance's user code, or in a child process
    that sends its log records to the parent.
    """
    handlers = logging.root.handlers
    if _TO_PARENT and _TO_PARENT[0] not in handlers:
        logging.root.addHandler(_TO_PARENT[0])
    elif RING.get() is not None and _HANDLER not in handlers:
        _install_handler()
    else:
        return
    for name in list(_SERVER_LOGGERS):
        logging.getLogger(name).disabled = False


def store_record(record: logging.LogRecord) -> None:
    """Add a record to the current buffer, without passing it to any other handler."""
    _HANDLER.handle(record)


def log_to_parent(handler: logging.Handler | None, *, keep_others: bool = False) -> None:
    """Make `handler` the log handler of this child process. If `handler` is None, log to stderr instead. The other
    handlers of the root logger are removed, unless `keep_others` is true.
    """
    others = [other for other in logging.root.handlers if keep_others and other not in _TO_PARENT]
    _TO_PARENT[:] = [handler] if handler else []
    logging.root.handlers = others if handler or others else [logging.StreamHandler()]
    restore_logging()


@contextmanager
def without_printing(name: str) -> Iterator[None]:
    """Within the block, store this logger's records in the instance's log buffer, but do not print them."""
    logger = logging.getLogger(name)
    before, logger.propagate = logger.propagate, False
    logger.addHandler(_HANDLER)
    try:
        yield
    finally:
        logger.removeHandler(_HANDLER)
        logger.propagate = before


def _install_handler() -> None:
    root = logging.getLogger()
    if _HANDLER not in root.handlers:
        had_handlers = bool(root.handlers)
        root.addHandler(_HANDLER)
        if not had_handlers and logging.lastResort is not None:
            root.addHandler(logging.lastResort)  # without any logging setup, warnings still go to stderr
