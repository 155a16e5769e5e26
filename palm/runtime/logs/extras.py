"""Finds the attributes that `extra=` has added to a log record. Their values can be any objects."""

from __future__ import annotations

import logging
from typing import Any

_STANDARD = {*vars(logging.LogRecord("", 0, "", 0, "", None, None)), "message", "asctime"}


def extras_of(record: logging.LogRecord) -> dict[str, Any]:
    return {
        name: value
        for name, value in vars(record).items()
        if name not in _STANDARD and not str(name).startswith("palm_")
    }


def text_of(value: object) -> str:
    """Like `str`, but it never raises."""
    try:
        return str(value)
    except Exception:  # a user's __str__ may raise anything
        return f"<{type(value).__name__} whose str() failed>"
