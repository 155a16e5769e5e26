"""Detects the values of which a column would silently store only a part, so that a `Table` can reject them."""

from __future__ import annotations

import re
import struct
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

from palm.named_jobs.row_values import fits_float, typed_value

_TIME = re.compile(
    r"""(?P<clock> \d\d?:\d\d(?::\d\d)? | (?<=\d{8}[T ])\d{4,6} ) (?: \.(?P<fraction>\d+) )?
    (?: \s*[AP]M\b )? (?: \s+\d{4}(?!\S) )? \s* (?: (?:Z|ZULU|(?:Etc/)?(?:UTC|GMT)|BC|AD)\b \s* )?
    (?P<zone> [-+][\d:]+ | [A-Z][\w/+-]* (?=(?:\s\d{4})?\s*$) )?""",
    re.IGNORECASE | re.VERBOSE,
)
"""Matches a time of day in the forms that PostgreSQL reads. `zone` is an offset, or the name of a zone but not UTC."""
_INTERVAL_STEPS = {
    "minute": timedelta(minutes=1), "hour": timedelta(hours=1), "day": timedelta(days=1), "month": timedelta.max,
    "year": timedelta.max,
}  # fmt: skip
"""The resolution of a type such as `interval day to minute`, by its last word. No `timedelta` is a whole month."""
_NUMBER = re.compile(r"[-+]?\d*\.?\d+(?:[eE][-+]?\d{1,3})?")
_SIZE = re.compile(r"\((?P<length>\d+)(?:,(?P<scale>-?\d+))?\)")
_DEFAULT_SECOND_DECIMALS = 6


def is_rounded(text: str, value: Any, sql_type: str) -> bool:
    """Whether a PostgreSQL column would lose a part of the value, which is sent to it as `text`."""
    if sql_type.startswith(("time", "date")):
        return _is_time_rounded(text, sql_type)
    if sql_type.startswith("interval"):
        return _is_interval_rounded(text, value, sql_type)
    if sql_type == "double precision":
        is_exact_number = isinstance(value, int | Decimal) and value == value  # NaN differs from itself
        return is_exact_number and not is_double(value)
    if sql_type == "real" or sql_type.startswith("numeric("):
        return _is_number_rounded(text, value, sql_type)
    if sql_type.startswith("character") and (size := _SIZE.search(sql_type)):
        return len(text) > int(size["length"])
    return False


def is_double(number: Decimal | int) -> bool:
    """Whether the number is a float as Python writes it, or a fraction as C writes it, with 17 digits."""
    if fits_float(number):
        return True
    return -(10**13) < number < 10**13 and Decimal(f"{float(number):.17g}") == number


def _is_time_rounded(text: str, sql_type: str) -> bool:
    match = _TIME.search(text)
    if match is None:
        return False
    parts = match.groupdict(default="")
    fraction = parts["fraction"].rstrip("0")
    if sql_type == "date":
        return bool(parts["clock"].strip("0:") or fraction)
    has_offset = bool(parts["zone"].strip("+-0:"))
    if has_offset and "without" in sql_type:
        return True
    return len(fraction) > _second_decimals(sql_type)


def _is_interval_rounded(text: str, value: Any, sql_type: str) -> bool:
    decimals = _second_decimals(sql_type)
    duration = typed_value(value, "duration")
    if isinstance(duration, timedelta):
        step = _INTERVAL_STEPS.get(sql_type.split()[-1], timedelta(seconds=10**-decimals))
        return bool(duration % step)
    seconds_with_more_decimals = rf"(?i)\.\d{{{decimals}}}0*[1-9]\d*(?: ?s|$)"
    return re.search(seconds_with_more_decimals, text) is not None


def _second_decimals(sql_type: str) -> int:
    size = _SIZE.search(sql_type)
    return int(size["length"]) if size else _DEFAULT_SECOND_DECIMALS


def _is_number_rounded(text: str, value: Any, sql_type: str) -> bool:
    if not _NUMBER.fullmatch(text):
        return False
    # The last two digits of a computed float are noise, as in 0.1 + 0.2.
    digits = f"{value:.15g}" if isinstance(value, float) else text
    size = _SIZE.search(sql_type)
    if size is None:
        return not _is_single(Decimal(digits))
    scaled = Fraction(digits) * Fraction(10) ** int(size["scale"])
    return scaled.denominator != 1 or abs(scaled) >= 10 ** int(size["length"])


def _is_single(number: Decimal) -> bool:
    """Whether the nearest 32-bit float has all the significant digits of the number."""
    [stored] = struct.unpack("<f", struct.pack("<f", float(number)))
    return Decimal(stored).quantize(number.normalize()) == number
