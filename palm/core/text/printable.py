"""Makes untrusted text safe to print by escaping control characters."""

from __future__ import annotations

import re

_UNSAFE = re.compile("[\0-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches the characters that are unsafe to print: control characters (C0, DEL and C1), Unicode line separators,
bidirectional overrides, and lone surrogates.
"""

_LINE_START = re.compile(r"\n(?=[^\n])")
_UNINDENTED = re.compile(r"\n[^\n\t ]")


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


def log_text(text: object) -> str:
    """Escape control characters, and indent the lines after the first, so that none of them can pass for a log record.

    Text whose lines are already indented keeps its indentation.
    """
    lines = printable_lines(text)
    return _LINE_START.sub("\n  ", lines) if _UNINDENTED.search(lines) else lines


def indented_lines(text: object) -> str:
    """Like `log_text`, for a traceback or other text that starts below the first line of a log record."""
    return log_text(f"\n{text}")[1:]


def encodable(text: str) -> str:
    """Escape lone surrogates, which file names and text from user code may contain but UTF-8 cannot encode."""
    return text.encode(errors="backslashreplace").decode()
