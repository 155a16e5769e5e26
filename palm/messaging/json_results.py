"""Converts results to JSON, for the command line and the gateway."""

from __future__ import annotations

import base64


def as_json(result: bytes) -> dict[str, str]:
    """Return `{"text": ...}` if the result is valid UTF-8, and `{"base64": ...}` otherwise."""
    try:
        return {"text": result.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(result).decode()}
