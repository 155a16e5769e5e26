"""Tells without parsing whether CSV text can be stored as it is, and be parsed later without its file.

Every check errs on the safe side, where the text is only parsed at once. They must cost far less than parsing.
"""

from __future__ import annotations

import re
from string import ascii_letters
from typing import Callable

from palm.connectors.files.formats.text import BLANK

MAX_UNPARSED_CHARS = 1 << 20
"""Longer text has a very long line, which may have been truncated."""

_SHAPES = bytes.maketrans(b"123456789/.", b"000000000--")
_DIGITS_AS_NINES = bytes.maketrans(b"012345678", b"9" * 9)
_ASCII = bytes(range(128))
_YEAR_LAST_SHAPE = re.compile(rb"-(?<=0-) ?00?- ?0000")
_LATE_UNIX_TIME = re.compile(r"(?<!\d)(?:19|[2-9]\d)\d{8}(?!\d)")


def has_whole_lines(text: str, delimiter: str, *, quoting: bool) -> bool:
    """Whether the text is valid Unicode, and has no line that continues another."""
    if not text.endswith("\n") or "\ufeff" in text or "\r" in text and text.count("\r") != text.count("\r\n"):
        return False
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return not quoting or '"' not in text or _are_quoted_within_lines(f"\n{text}".split('"'), re.escape(delimiter))


def _are_quoted_within_lines(pieces: list[str], separator: str) -> bool:
    """Whether each quote opens at the start of a cell, and closes on its line. `pieces` lie between the quote marks."""
    if len(pieces) % 2 == 0 or "\n" in "".join(pieces[1::2]):
        return False
    return re.search(rf'"(?<![{separator}\n"]")', '"'.join(pieces[::2])) is None


def outline_of(text: str, delimiter: str) -> tuple[int, str]:
    """Return the number of lines, and the different forms that they have without letters and with 9 for each digit.

    The checks below are true of these forms if they are true of the text, and most files have only a few forms.
    """
    *lines, _ = _form_of(text, delimiter).split(b"\n")
    return len(lines), b"\n".join([b"", *set(lines), b""]).decode()


def _form_of(text: str, delimiter: str) -> bytes:
    letters = ascii_letters.replace(delimiter, "").replace("T", "")  # without its T, a timestamp has a day of 4 digits
    return text.encode(errors="surrogatepass").translate(_DIGITS_AS_NINES, letters.encode())


def has_skipped_line(text: str, outline: str, delimiter: str, header: str) -> bool:
    """Whether a line is blank, or begins like the header."""

    def is_found_in(lines: str, spell: Callable[[str], str]) -> bool:
        skipped = rf"[{BLANK}{re.escape(spell(delimiter))}]*?\n"
        if header:
            skipped += "|" + re.escape(spell(header).replace('"', ""))
        return re.search(rf"\n(?:{skipped})", lines.replace('"', "")) is not None

    def as_outlined(part: str) -> str:
        return _form_of(part, delimiter).decode(errors="surrogatepass")

    return is_found_in(outline, as_outlined) and is_found_in(f"\n{text}", str)


def may_have_ambiguous_number(text: str, delimiter: str) -> bool:
    """Whether a cell may be a number such as 1.250."""
    for mark in ".,":
        if mark == delimiter and '"' not in text:
            continue
        end = '"' if mark == delimiter else rf'["\n{re.escape(delimiter)}]'
        decimals = re.escape(mark) + r"\d\d\d"
        # Neither a fraction of a second nor 0.125 is ambiguous.
        no_second = "" if delimiter == ":" else rf"(?<!:\d\d{decimals})"
        if re.search(rf"{decimals}(?=\s*{end}){no_second}(?<!\D0{decimals})", text):
            return True
    return False


def may_have_ambiguous_date(text: str) -> bool:
    """Whether a cell may be a date such as 03/04/2026, or ten digits that are a date or a Unix time."""
    encoded = text.encode()
    if not text.isascii() and re.search(r"\d", encoded.translate(None, _ASCII).decode()):  # digits of another script
        return True
    shapes = encoded.translate(_SHAPES)
    # Among so many zeros, a search from the end takes half the time.
    if (shapes.rfind(b"-0000") >= 0 or shapes.rfind(b"- 0000") >= 0) and _YEAR_LAST_SHAPE.search(shapes):
        return True
    return shapes.rfind(b"0" * 10) >= 0 and _LATE_UNIX_TIME.search(text) is not None
