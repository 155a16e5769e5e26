"""Chooses the encoding of a text file: that of its byte order mark, or else the user's, or else UTF-8."""

from __future__ import annotations

import codecs

BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",  # before UTF-16, whose mark is a prefix of this one
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def encoding_of(head: bytes, requested: str | None = None) -> str:
    """Return the codec for a file that begins with `head`. It decodes a byte order mark as U+FEFF."""
    return next((name for mark, name in BYTE_ORDER_MARKS.items() if head.startswith(mark)), requested or "utf-8")


def decoded(data: bytes, errors: str = "strict") -> str:
    """Decode a whole file, without its byte order mark. Raises UnicodeDecodeError."""
    return data.decode(encoding_of(data), errors).removeprefix("\ufeff")
