"""Decides from a sample which CSV columns are numbers, for a function that takes tables and so has no typed fields."""

from __future__ import annotations

import re

SAMPLE_ROWS = 20_480
"""The size of DuckDB's sample."""

PANDAS_NULLS = frozenset([
    "", "#N/A", "#N/A N/A", "#NA", "-1.#IND", "-1.#QNAN", "-NaN", "-nan", "1.#IND", "1.#QNAN", "<NA>", "N/A", "NA",
    "NULL", "NaN", "None", "n/a", "nan", "null",
])  # fmt: skip
"""The texts that `pandas.read_csv` takes for a missing value. In a column of numbers, so does a job."""

EXACT_LIMITS = {"int64": 2**63 - 1, "double": 2**53}
"""The magnitude up to which each type holds every integer."""

_INTEGER = re.compile(r"[-+\u2212]?[0-9]+")
_NUMBERS = {
    mark: re.compile(
        rf"(?i)[-+\u2212]?(?:(?=[{mark}]?[0-9])(?:[0-9]*|[0-9]{{1,3}}(?:[{other}'\u2019\xa0\u202f][0-9]{{3}})+)"
        rf"(?:[{mark}][0-9]*)?(?:e[-+]?[0-9]{{1,3}})?|inf|infinity)"
    )
    for mark, other in (".,", ",.")
}
_NOT_A_LIST = re.compile(r",0|,[0-9]{3}\.")
"""Matches in 1,050 and 1,200.50, but not in a list of ids such as 100,200."""
_CODE = re.compile(r"(?m)^(?:[-+\u2212]?0[0-9]|\+[0-9]{7,}$)")
"""Matches the cells that lose something as numbers: those with leading zeros, and telephone numbers."""
_LONG_INTEGER = re.compile(r"(?m)^[-+\u2212]?([0-9]{16,})$")


def infer_type(cells: set[str], *, allows_comma: bool) -> str:
    """Return `int64`, `double` or `string` for a column's different cells, which have no padding."""
    values = cells - PANDAS_NULLS
    if values and all(map(_INTEGER.fullmatch, values)):
        kind = "int64"
    elif values and any(all(map(_NUMBERS[mark].fullmatch, values)) for mark in (".," if allows_comma else ".")):
        kind = "double"
    else:
        return "string"
    text = "\n".join(values)
    has_decimal_commas = allows_comma and all(map(_NUMBERS[","].fullmatch, values))
    if "," in text and not has_decimal_commas and not _NOT_A_LIST.search(text):
        return "string"
    return kind if keeps_digits(text, kind) else "string"


def keeps_digits(cells: str, kind: str) -> bool:
    """Whether a column of this type has room for all digits of the codes and integers in cells, one on each line."""
    if _CODE.search(cells):
        return False
    return all(len(digits) < 20 and int(digits) <= EXACT_LIMITS[kind] for digits in _LONG_INTEGER.findall(cells))
