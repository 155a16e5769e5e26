"""Makes text of others safe to print: control characters are written as escapes."""

from __future__ import annotations

import re

_OBEYED = re.compile("[\0-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters (C0, DEL, C1), characters that end a line or change its direction, and halves of characters, which
cannot be encoded."""


def printable(text: object, keep: str = "") -> str:
    """The text with escapes such as `\\x1b` for control characters, except those in `keep`."""
    return _OBEYED.sub(
        lambda match: match[0] if match[0] in keep else match[0].encode("unicode_escape").decode(), str(text)
    )


def one_line(text: object) -> str:
    """The text on a single line."""
    return printable(" ".join(str(text).splitlines()))


def several_lines(text: object) -> str:
    """The text with its own lines and tabs."""
    return printable(str(text).replace("\r\n", "\n"), keep="\n\t")
