"""Parses the value of `palm job --types`."""

from __future__ import annotations

import argparse
import re
from datetime import date, datetime, time
from decimal import Decimal

TYPES: dict[str, type] = {cls.__name__.lower(): cls for cls in (int, float, str, bool, Decimal, date, datetime, time)}

# A column's name may contain commas and equals signs, so only a type ends an entry.
_ENTRY = re.compile(r" *(.+?) *= *([A-Za-z]\w*) *(?:,|\Z)", re.DOTALL)


def column_types(text: str) -> list[tuple[str, type]]:
    """Return the pairs of a list such as `price=float,zip=str`."""
    if not text or _ENTRY.sub("", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a list of columns and types, such as price=float,zip=str")
    pairs = []
    for column, name in _ENTRY.findall(text):
        if name.lower() not in TYPES:
            raise argparse.ArgumentTypeError(f"{column!r} has an unknown type: use one of {', '.join(TYPES)}")
        pairs.append((column, TYPES[name.lower()]))
    return pairs
