"""Rejects source files that Python cannot read as text, with a SyntaxError that says what to do."""

from __future__ import annotations

import codecs


def readable(source: bytes, path: str) -> bytes:
    """The same, or a SyntaxError that names UTF-16, or the line of a null byte."""
    if source.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in source[:2]:
        raise SyntaxError("it is saved as UTF-16, which Python does not read: save it as UTF-8", (path, 1, 1, ""))
    before, null, _ = source.partition(b"\0")
    if null:
        line = before.count(b"\n") + 1
        raise SyntaxError("it holds a null byte, as a crash while saving leaves them: delete it", (path, line, 1, ""))
    return source
