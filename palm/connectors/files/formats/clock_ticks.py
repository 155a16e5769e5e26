"""Counts the nanoseconds of times of day and durations, which are text if Python's classes cannot hold them."""

from __future__ import annotations

import re
from datetime import time, timedelta
from typing import Any

from palm.named_jobs.row_values import typed_value

CLOCK_KINDS = ("time64", "duration")

_MICROSECOND = timedelta(microseconds=1)

_LONG_FRACTION = re.compile(r"(?P<whole>.*\d\.)(?P<microseconds>\d{6})(?P<rest>\d+)(?P<unit>S?)")


class TooPrecise(ValueError):
    """A time of day or a duration has more digits than its column can hold."""


def to_ticks(value: Any, kind: str) -> int:
    """Return a time's nanoseconds since midnight, or those of a duration. `value` is a result of `typed_value`.

    Raises TooPrecise if 64 bits of nanoseconds cannot hold the value, and ValueError if it is not of this kind.
    """
    match = _LONG_FRACTION.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        ticks = 1000 * _microseconds_of(value, kind)
    else:

        def with_fraction(digits: str) -> int:
            return _microseconds_of(typed_value(match["whole"] + digits + match["unit"], kind), kind)

        # In one notation of negative durations the fraction counts forwards, and in another backwards.
        whole_us = with_fraction("000000")
        direction = with_fraction("000001") - whole_us
        fraction = (match["microseconds"] + match["rest"]).rstrip("0")
        if len(fraction) > 9:
            raise TooPrecise(f"{value!r:.60} has fractions of a nanosecond")
        ticks = 1000 * whole_us + direction * int(fraction.ljust(9, "0"))
    if abs(ticks) >= 2**63:
        raise TooPrecise(f"{value!s:.60} is too long for a column of nanoseconds")
    return ticks


def _microseconds_of(value: Any, kind: str) -> int:
    if kind == "duration" and type(value) is timedelta:
        return value // _MICROSECOND
    if kind == "time64" and type(value) is time and value.tzinfo is None:
        return ((value.hour * 60 + value.minute) * 60 + value.second) * 10**6 + value.microsecond
    raise ValueError(f"{value!r:.60} has another type")
