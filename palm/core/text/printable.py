"""Makes untrusted text safe to print by escaping control characters."""

from __future__ import annotations

import re

_UNSAFE = re.compile("[\0-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches the characters that are unsafe to print: control characters (C0, DEL and C1), Unicode line separators,
bidirectional overrides, and lone surrogates.
"""


def printable(text: object, keep: str = "") -> str:
    """Replace control characters, except those in `keep`, with backslash escapes."""
    return _UNSAFE.sub(
        lambda match: match[0] if match[0] in keep else match[0].encode("unicode_escape").decode(), str(text)
    )


def one_line(text: object) -> str:
    """Join the lines of the text with spaces and escape control characters."""
    return printable(" ".join(str(text).splitlines()))


def printable_lines(text: object) -> str:
    """Escape control characters, but keep newlines and tabs."""
    return printable(str(text).replace("\r\n", "\n"), keep="\n\t")


def encodable(text: str) -> str:
    """Escape lone surrogates, which file names and text from user code may contain but UTF-8 cannot encode."""
    return text.encode(errors="backslashreplace").decode()
