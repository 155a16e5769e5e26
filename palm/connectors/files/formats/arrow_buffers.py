"""Builds Arrow arrays of the usual scalar types from their bytes or their text.

`pyarrow.array` imports pandas if it is installed, which takes longer than a small job, and is slower for most of these
types. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import struct
from datetime import date, datetime
from decimal import Decimal
from itertools import accumulate, repeat
from operator import is_not
from typing import Any

import msgspec
import pyarrow.compute

_DIGITS_AS_ZEROS = bytes.maketrans(b"123456789", b"0" * 9)
_FILLERS = {bool: False, int: 0, float: 0.0, str: "", date: date.min, Decimal: Decimal()}
"""A value of each class that stands in for None."""
_CLASSES = {
    pyarrow.bool_(): bool, pyarrow.int64(): int, pyarrow.float64(): float, pyarrow.string(): str,
    pyarrow.date32(): date, pyarrow.timestamp("us"): datetime, pyarrow.timestamp("us", "UTC"): datetime,
}  # fmt: skip


def array_of(values: list[Any], arrow_type: Any) -> Any:
    """Like `pyarrow.array`, for values that are None or have exactly the Python class of the type."""
    array = plain_array(values, arrow_type)
    return pyarrow.array(values, arrow_type) if array is None else array


def plain_array(values: list[Any], arrow_type: Any, *, is_optional: bool = True) -> Any:
    """Like `array_of`, but return None unless the type is a usual one, and certainly holds each value unchanged.

    Without `is_optional`, no value may be None.
    """
    cls = Decimal if pyarrow.types.is_decimal128(arrow_type) else _CLASSES.get(arrow_type)
    if cls is None:
        return None
    is_valid = bytes(map(is_not, values, repeat(None))) if is_optional else b"\1" * len(values)
    if 1 not in is_valid:
        return pyarrow.nulls(len(values), arrow_type)
    validity = None
    if 0 in is_valid:
        filler = values[is_valid.index(1)] if cls is datetime else _FILLERS[cls]
        values = [filler if value is None else value for value in values]
        validity = _bitmap(is_valid)
    try:
        buffers = _buffers_of(values, cls, arrow_type)
    except (ValueError, struct.error):  # `pyarrow.array` decides, and words the error
        return None
    return pyarrow.Array.from_buffers(arrow_type, len(values), [validity, *buffers])


def _buffers_of(values: list[Any], cls: type, arrow_type: Any) -> list[Any]:
    if cls is bool:
        return [_bitmap(bytes(values))]
    if cls in (int, float):
        return [_packed("q" if cls is int else "d", values)]
    if cls is str:
        text = "".join(values)
        lengths = map(len, values if text.isascii() else map(str.encode, values))
        return [_packed("i", [0, *accumulate(lengths)]), pyarrow.py_buffer(text.encode())]
    quoted = msgspec.json.encode(values)[1:-1]
    if cls is Decimal:
        _check_digits(quoted, arrow_type)
    elif cls is datetime and arrow_type.tz:
        _check_offsets(values)
    joined = pyarrow.Array.from_buffers(
        pyarrow.string(), 1, [None, _packed("i", [1, len(quoted) - 1]), pyarrow.py_buffer(quoted)]
    )
    # The cast refuses a time with a zone for a type without one, and the reverse.
    return pyarrow.compute.split_pattern(joined, '","').values.cast(arrow_type).buffers()[1:]  # type: ignore[no-any-return]  # pyarrow has no stubs


def _check_digits(quoted: bytes, arrow_type: Any) -> None:
    """Raise ValueError unless all decimals fit without an exponent. pyarrow would read others modulo 2**128."""
    shapes = quoted.translate(_DIGITS_AS_ZEROS, b"-")
    has_too_many_places = b"." + b"0" * (arrow_type.scale + 1) in shapes
    is_too_large = b'"' + b"0" * (arrow_type.precision - arrow_type.scale + 1) in shapes
    if has_too_many_places or is_too_large or shapes.translate(None, b'0.",'):
        raise ValueError("a decimal may not fit")


def _check_offsets(moments: list[datetime]) -> None:
    """Raise ValueError if an offset from UTC has seconds, which msgspec would round."""
    if any(offset and offset.total_seconds() % 60 for offset in set(map(datetime.utcoffset, moments))):
        raise ValueError("an offset has seconds")


def _packed(code: str, numbers: list[Any]) -> Any:
    return pyarrow.py_buffer(struct.pack(f"{len(numbers)}{code}", *numbers))


def _bitmap(flags: bytes) -> Any:
    as_bytes = pyarrow.Array.from_buffers(pyarrow.uint8(), len(flags), [None, pyarrow.py_buffer(flags)])
    return as_bytes.cast(pyarrow.bool_()).buffers()[1]
