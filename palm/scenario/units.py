"""Parses and formats quantities with units, such as `12s`, `64KiB`, `500/s` and `0.5%`.

For invalid text, the parsers raise a ValueError whose message suggests how to correct the text. The parsers use exact
arithmetic, so `0.1s` is exactly 100,000,000 ns.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from fractions import Fraction

NS, US, MS, S, M, H = 1, 1_000, 1_000_000, 1_000_000_000, 60_000_000_000, 3_600_000_000_000

DURATIONS = {"ns": NS, "us": US, "ms": MS, "s": S, "m": M, "h": H}
SIZES = {"B": 1, "KB": 1000, "MB": 1000**2, "GB": 1000**3, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}

MAX_DURATION_NS = 1000 * H
MAX_SIZE_BYTES = 1 << 40
MAX_COUNT = 10**12

_NUMBER = r"((?:\d{1,18}|\d{1,3}(?:_\d{3}){1,5})(?:\.\d{1,9})?)"
_QUANTITY = re.compile(_NUMBER + r" ?([A-Za-zµ]+)")
_RATE = re.compile(_NUMBER + r" ?([A-Za-z]*)/([a-z]+)")
_PERCENTAGE = re.compile(_NUMBER + r" ?%")
_AMOUNT = r"(\d{1,18}|\d{1,3}(_\d{3}){1,5})(\.\d{1,9})? ?"
_BARE_NUMBER = re.compile(r"[\d._]{1,30}")

DURATION_PATTERN = rf"^{_AMOUNT}({'|'.join(DURATIONS)})$"
SHIFT_PATTERN = rf"^-?{DURATION_PATTERN[1:]}"
SIZE_PATTERN = rf"^{_AMOUNT}({'|'.join(SIZES)})$"
RATE_PATTERN = rf"^{_AMOUNT}/({'|'.join(DURATIONS)})$"
BANDWIDTH_PATTERN = rf"^{_AMOUNT}({'|'.join(SIZES)})/({'|'.join(DURATIONS)})$"
PROBABILITY_PATTERN = rf"^({_AMOUNT}%|0?\.\d{{1,15}}|0|1\.0+)$"
"""The JSON Schema pattern for a probability."""


@dataclass(frozen=True, slots=True)
class Rate:
    """An exact rate of `count` items per `per_ns` nanoseconds."""

    count: int
    per_ns: int

    def due_ns(self, n: int) -> int:
        """Return the time (ns) at which the item with index `n` should be sent at this rate, if the first item is sent
        at time 0.
        """
        return n * self.per_ns // self.count


def duration_ns(text: str) -> int:
    """Parse a duration such as `1500ms` to nanoseconds."""
    return _quantity(text, DURATIONS, "a time", "s", MAX_DURATION_NS)


def shift_ns(text: str) -> int:
    """Parse a signed duration such as `1h` or `-90s` to nanoseconds."""
    sign = -1 if text.startswith("-") else 1
    return sign * duration_ns(text.removeprefix("-"))


def size_bytes(text: str) -> int:
    """Parse a size such as `64KiB` to bytes. KB is 1,000 bytes and KiB is 1,024."""
    return _quantity(text, SIZES, "a size", "KiB", MAX_SIZE_BYTES)


def rate(text: str) -> Rate:
    """Parse a rate such as `500/s`."""
    match = _RATE.fullmatch(text)
    if match is None or match[2]:
        raise ValueError(
            f"write {text}/s" if _BARE_NUMBER.fullmatch(text) else "write a count per unit of time, such as 500/s"
        )
    return _rate(match[1], 1, match[3])


def bytes_per_s(text: str) -> int:
    """Parse a bandwidth such as `10MiB/s` to bytes per second, rounding down."""
    match = _RATE.fullmatch(text)
    if match is None or match[2] not in SIZES:
        raise ValueError(f"write a size ({', '.join(SIZES)}) per unit of time, such as 10MiB/s")
    exact = _rate(match[1], SIZES[match[2]], match[3])
    if exact.count * S < exact.per_ns:
        raise ValueError("the minimum is 1B/s")
    return exact.count * S // exact.per_ns


def probability(text: str) -> float:
    """Parse a probability such as `0.5%` or `0.005`. A bare 1 is rejected, because it could mean 1% or 100%."""
    match = _PERCENTAGE.fullmatch(text)
    if match is not None:
        value = Fraction(match[1].replace("_", "")) / 100
    elif re.fullmatch(r"0?\.\d{1,15}|0|1\.0+", text):
        value = Fraction(text)
    else:
        raise ValueError(f"write {text}%" if _BARE_NUMBER.fullmatch(text) else "write a percentage, such as 0.5%")
    if value > 1:
        raise ValueError("a probability is at most 100%")
    return float(value)


def format_duration(ns: int) -> str:
    """Format a number of nanoseconds as text, using the largest unit that gives a whole number. For example, 1.5
    seconds is formatted as `1500ms`.
    """
    for unit in ("h", "m", "s", "ms", "us"):
        if ns and ns % DURATIONS[unit] == 0:
            return f"{ns // DURATIONS[unit]}{unit}"
    return f"{ns}ns"


def format_seconds(ns: int) -> str:
    """Format a time as seconds with three decimals."""
    return f"{ns / 1_000_000_000:.3f} s"


def _quantity(text: str, units: dict[str, int], description: str, example: str, maximum: int) -> int:
    match = _QUANTITY.fullmatch(text)
    if match is None:
        if _BARE_NUMBER.fullmatch(text):
            raise ValueError(
                f"a number alone is not {description}; the units are {', '.join(units)}, as in {text}{example}"
            )
        raise ValueError(f"write one number and its unit: {', '.join(units)}")
    if match[2] not in units:
        similar = [unit for unit in units if unit.lower() == match[2].replace("µ", "u").lower()]
        raise ValueError(f"{match[2]!r} is not a unit of {description}: {', '.join(similar or units)}")
    value = _exact(match[1], units[match[2]], "ns" if units is DURATIONS else "B")
    if value > maximum:
        raise ValueError(f"the maximum is {format_duration(maximum) if units is DURATIONS else f'{maximum}B'}")
    return value


def _exact(number: str, factor: int, smallest: str) -> int:
    value = Fraction(number.replace("_", "")) * factor
    if value.denominator != 1:
        raise ValueError(f"this is not a whole number of {smallest}")
    return int(value)


def _rate(number: str, factor: int, unit: str) -> Rate:
    if unit not in DURATIONS:
        raise ValueError(f"{unit!r} is not a unit of time: use one of {', '.join(DURATIONS)}")
    count = Fraction(number.replace("_", "")) * factor
    if not 0 < count <= MAX_COUNT:
        raise ValueError(f"a rate must be more than 0 and at most {MAX_COUNT} per unit of time")
    return Rate(count.numerator, DURATIONS[unit] * count.denominator)
