"""Formats log records as one JSON object per line, for log collectors."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Any

from palm.errors import frame_in
from palm.runtime.logs.logged_exception import exception_of


class JsonLines(logging.Formatter):
    def __init__(self) -> None:
        super().__init__()
        self.server = ""
        self.instance = ""

    def format(self, record: logging.LogRecord) -> str:
        """Format a log record as one line of ASCII-only JSON, so that the record's text cannot break the line or inject
        terminal escapes.
        """
        event: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "server": self.server,
            "instance": self.instance,
            "message": record.getMessage(),
        }
        for key in ("job", "sequence", "trace"):
            if (value := getattr(record, f"palm_{key}", "")) != "":
                event[key] = value
        if record.stack_info:
            event["stack"] = record.stack_info
        if (thrown := exception_of(record)) is not None:
            event["message"] = event["message"].removesuffix(f"\n{thrown.traceback}")
            event["exception"] = {"type": thrown.kind, "text": thrown.text, "traceback": thrown.traceback}
            if (frame := frame_in(thrown.traceback)) is not None:
                event["exception"] |= {"file": frame[0], "line": frame[1]}
        return json.dumps(event).replace("\x7f", r"\u007f")
