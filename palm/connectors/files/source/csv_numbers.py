"""Suggests a type for a CSV column that `pandas.read_csv` would convert. A job never acts on the suggestion."""

from __future__ import annotations

import re
from typing import Collection

PANDAS_NULLS = frozenset([
    "", "#N/A", "#N/A N/A", "#NA", "-1.#IND", "-1.#QNAN", "-NaN", "-nan", "1.#IND", "1.#QNAN", "<NA>", "N/A", "NA",
    "NULL", "NaN", "None", "n/a", "nan", "null",
])  # fmt: skip
"""The texts that `pandas.read_csv` takes for a missing value."""

_BOOLEAN = re.compile("true|false", re.IGNORECASE)
_INTEGER = re.compile(r"[-+]?[0-9]+")
_FLOAT = re.compile(r"[-+]?(([0-9]+(\.[0-9]*)?|\.[0-9]+)(e[-+]?[0-9]+)?|inf|infinity)", re.IGNORECASE)
_LEADING_ZERO = re.compile(r"[-+]?0[0-9]")


def suggest_type(values: Collection[str], *, has_missing: bool, allows_comma: bool) -> str | None:
    """Return the name of a class that holds all the values, or None if they are text."""
    if all(map(_BOOLEAN.fullmatch, values)):
        return "bool"
    if all(map(_INTEGER.fullmatch, values)):
        return _type_of_integers(values, has_missing)
    with_points = (value.replace(",", ".") for value in values) if allows_comma else values
    return "float" if all(map(_FLOAT.fullmatch, with_points)) else None


def has_leading_zeros(values: Collection[str]) -> bool:
    return any(map(_LEADING_ZERO.match, values))


def _type_of_integers(values: Collection[str], has_missing: bool) -> str | None:
    largest = max(abs(float(value)) for value in values)  # `int` refuses thousands of digits
    if largest >= 2**63:  # such ids fit no column of integers
        return None
    if has_missing and largest < 2**53:  # `int` would give Int64, whose filters differ from those of pandas' floats
        return "float"
    return "int"
