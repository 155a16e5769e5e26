"""Formats log records as one JSON object per line, for log collectors."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Any

from palm.core.text.printable import indented_lines
from palm.errors import frame_in
from palm.runtime.logs.extras import extras_of, text_of
from palm.runtime.logs.logged_exception import exception_of
from palm.runtime.logs.repair import with_repair
from palm.runtime.user_code.log_fields import add_log_fields


class JsonLines(logging.Formatter):
    def __init__(self) -> None:
        super().__init__()
        self.server = ""
        self.instance = ""
        self.has_extras = False

    def format(self, record: logging.LogRecord) -> str:
        """Format a log record as one line of ASCII-only JSON, so that the record's text cannot break the line or inject
        terminal escapes.
        """
        return with_repair(self._format, record)

    def _format(self, record: logging.LogRecord) -> str:
        event: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": _as_json(record.levelname),
            "logger": _as_json(record.name),
            "server": self.server,
            "instance": self.instance,
            "message": record.getMessage(),
        }
        add_log_fields(record)
        for key in ("job", "sequence", "trace", "task"):
            if (value := _as_json(getattr(record, f"palm_{key}", ""))) != "":
                event[key] = value
        if self.has_extras and (extras := extras_of(record)):
            event["extra"] = {text_of(name): _as_json(value) for name, value in extras.items()}
        if record.stack_info:
            event["stack"] = _as_json(record.stack_info)
        if (thrown := exception_of(record)) is not None:
            for traceback_text in thrown.traceback, indented_lines(thrown.traceback):
                event["message"] = event["message"].removesuffix(f"\n{traceback_text}")
            event["exception"] = {"type": thrown.kind, "text": thrown.text, "traceback": thrown.traceback}
            if (frame := frame_in(thrown.traceback)) is not None:
                event["exception"] |= {"file": frame[0], "line": frame[1]}
        return json.dumps(event).replace("\x7f", r"\u007f")


def _as_json(value: object) -> object:
    """Return a copy of the value that JSON can hold, or else its text."""
    if type(value) is str:
        return value
    try:
        return json.loads(json.dumps(value, default=text_of, allow_nan=False))
    except Exception:  # a cycle, NaN, a key that is not text, or anything that a user's container raises
        return text_of(value)
