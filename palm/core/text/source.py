"""Rejects source files that Python cannot read, with a SyntaxError that says how to fix them."""

from __future__ import annotations

import codecs


def readable(source: bytes, path: str) -> bytes:
    """Return `source` unchanged, or raise SyntaxError if it is UTF-16 or contains a null byte."""
    if source.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in source[:2]:
        raise SyntaxError("the file is saved as UTF-16, which Python cannot read: save it as UTF-8", (path, 1, 1, ""))
    before, null, _ = source.partition(b"\0")
    if null:
        line = before.count(b"\n") + 1
        raise SyntaxError(
            "the file contains a null byte, perhaps from a crash while saving: remove that byte", (path, line, 1, "")
        )
    return source
