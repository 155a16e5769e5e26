"""Keeps the last log records of each server instance, for `_log_query`.

A record belongs to the instance whose message the code works on. `RING` holds that instance's ring, for each thread and
coroutine. So several instances in one process, as in the simulator, do not mix. Records of other code are not kept.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

KEPT = 1_000
MAX_TEXT_LENGTH = 4_096
"""Longer texts are cut to this many characters."""


class LogLine(NamedTuple):
    at_ms: int
    """Unix time in milliseconds, by the instance's wall clock."""
    level: int
    logger: str
    text: str
    job: str = ""
    sequence: int = -1
    trace: str = ""


class LogRing:
    """The last records of one instance. `add` may be called from any thread."""

    def __init__(self, size: int = KEPT) -> None:
        self._lines: deque[LogLine] = deque(maxlen=size)
        _listen()

    def add(self, line: LogLine) -> None:
        self._lines.append(line._replace(text=line.text[:MAX_TEXT_LENGTH]))

    def query(self, last: int = KEPT, level: int = 0, text: str = "", trace: str = "") -> list[LogLine]:
        """The last records with at least this level, with this text, and of this trace; the oldest first."""
        found = [
            line
            for line in list(self._lines)
            if line.level >= level and text in line.text and (not trace or line.trace == trace)
        ]
        return found[-last:] if last else []


RING: ContextVar[LogRing | None] = ContextVar("palm.log", default=None)
"""The ring for records of the present thread or coroutine."""


class _Keeper(logging.Handler):
    """A handler of the root logger that adds each record to the present ring."""

    def emit(self, record: logging.LogRecord) -> None:
        ring = RING.get()
        if ring is None:
            return
        try:
            text = record.getMessage()
        except Exception:  # a format that does not fit its arguments is reported by the handlers that print it
            text = str(record.msg)
        of: dict[str, Any] = record.__dict__
        ring.add(
            LogLine(
                int(record.created * 1000),
                record.levelno,
                record.name,
                text,
                str(of.get("palm_job", "")),
                int(of.get("palm_sequence", -1)),
                str(of.get("palm_trace", "")),
            )
        )


_KEEPER = _Keeper()


@contextmanager
def unprinted(name: str) -> Iterator[None]:
    """A logger whose records are kept, but not printed."""
    logger = logging.getLogger(name)
    before, logger.propagate = logger.propagate, False
    logger.addHandler(_KEEPER)
    try:
        yield
    finally:
        logger.removeHandler(_KEEPER)
        logger.propagate = before


def _listen() -> None:
    root = logging.getLogger()
    if _KEEPER not in root.handlers:
        had_handlers = bool(root.handlers)
        root.addHandler(_KEEPER)
        if not had_handlers and logging.lastResort is not None:
            root.addHandler(logging.lastResort)  # who set nothing up still sees warnings on stderr
