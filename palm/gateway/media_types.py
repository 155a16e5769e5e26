"""Chooses the `Content-Type` of a call's result from its function's type hints, as the OpenAPI document does."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from palm.payloads.declared import DeclaredTypes, StringForm


class MediaType(StrEnum):
    """The values of `Content-Type` that a result can have."""

    BYTES = "application/octet-stream"
    TEXT = "text/plain; charset=utf-8"
    JSON = "application/json"


def media_type_of(result: bytes, declared: DeclaredTypes) -> MediaType:
    """Return the media type of a result of the function that has declared these types."""
    if declared.result is StringForm.TEXT:
        return MediaType.TEXT
    # An `rpc` method without a return hint declares JSON, but may return any bytes.
    may_be_bytes = declared.result is StringForm.UNION and not declared.has_marks
    if may_be_bytes:
        return MediaType.JSON if _is_json(result) else MediaType.BYTES
    return MediaType.JSON if declared.returns_json else MediaType.BYTES


def _is_json(result: bytes) -> bool:
    try:
        msgspec.json.decode(result)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return False
    return True
