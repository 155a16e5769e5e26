"""Finds the CSV cells that a spreadsheet would execute, and escapes them reversibly with an apostrophe.

`spreadsheet` is the option of `Files`. None escapes the cells that compute something, True all that a spreadsheet might
not show as they are, and False none.
"""

from __future__ import annotations

import re

_ANY_FORMULA = re.compile(r"(?![-+]?[\d.,]*\d(?:[eE][-+]?\d+)?\Z)\s*[-+=@]|[\t\r]")
"""Matches the start of a cell that a spreadsheet may take for a formula. A signed number is not a formula."""

_FUNCTION_CALL = re.compile(
    r"(?<![\w.])[\d.]*+[^\W\d][\w.]*+\("
    # Some spreadsheets allow a space before the arguments. Mere words, as in "@ann (she/her)", would be an error there.
    r'|[-+@*/&^=<>(,;]\s*+[^\W\d][\w.]*+\s++\((?![^\W\d][^\d"(&)]*+\))'
)
_PROGRAM_CALL = re.compile(r"""[\W\d]*+[^|]++\|(?:\s*+['"]|.*![\w'])""", re.DOTALL)
"""Matches a call through Dynamic Data Exchange, as in `+cmd|' /C calc'!A0`."""

_CANDIDATES = {
    None: re.compile(r"\0['\s]*+(?:=|[-+@][\d\s().+-]*+[^\0][^\0(|]*+[(|])"),
    True: re.compile(r"\0['\s]*[-+=@\t\r]"),
}
"""Match in cells that are surrounded by NUL, if one may need escaping. Telephone numbers do not match the first."""

_ESCAPE = re.compile(r"'\s*+[-+=@]")


def escaped(cell: str, spreadsheet: bool | None) -> str:
    return f"'{cell}" if _is_formula(cell, spreadsheet) else cell


def unescaped(cell: str, spreadsheet: bool | None) -> str:
    return cell[1:] if cell[:1] == "'" and _is_formula(cell, spreadsheet) else cell


def may_need_escaping(joined: str, count: int, spreadsheet: bool | None) -> bool:
    """Check `count` cells at once, which are joined and surrounded by NUL. If this is False, `escaped` changes none."""
    if spreadsheet is False:
        return False
    return _CANDIDATES[spreadsheet].search(joined) is not None or joined.count("\0") > count + 1


def may_have_escapes(text: str) -> bool:
    """Check a part of a file at once. If this is False, `unescaped` changes none of its cells by default."""
    return "'" in text and _ESCAPE.search(text) is not None


def _is_formula(cell: str, spreadsheet: bool | None) -> bool:
    cell = cell.lstrip("'")  # a formula behind apostrophes gets one more, or reading would remove its own
    if spreadsheet is not None:
        return spreadsheet and _ANY_FORMULA.match(cell) is not None
    sign = cell.lstrip()[:1]
    return sign == "=" or sign in ("+", "-", "@") and bool(_FUNCTION_CALL.search(cell) or _PROGRAM_CALL.match(cell))
