"""Converts JSON values to an Arrow array without changing any.

By itself, pyarrow would truncate numbers, wrap long decimals, drop time zones and ignore unknown keys. Import this
module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import math
import re
from binascii import unhexlify
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation, Rounded, localcontext
from functools import partial
from itertools import chain
from operator import attrgetter
from types import NoneType
from typing import Any, Callable, Iterable
from uuid import UUID

import pyarrow.compute

from palm.connectors.files.formats.arrow_buffers import array_of
from palm.connectors.files.formats.arrow_columns import KIND_OF_CLASS, TYPE_OF_KIND, ArrowField, ArrowType, text_mark_of
from palm.connectors.files.formats.clock_ticks import TooPrecise, to_ticks
from palm.named_jobs.row_values import (
    NANOSECONDS,
    as_text,
    encode_exactly,
    fits_float,
    is_printed_float,
    typed_column,
    typed_value,
)
from palm.payloads.column_types import ColumnType, kind_of, map_members, map_of

Converter = Callable[[Any], Any]
"""Checks a typed value, and returns it in the form that pyarrow takes."""

_NATIVE_CLASSES = {
    pyarrow.bool_(): bool, pyarrow.int64(): int, pyarrow.float64(): float, pyarrow.string(): str,
    pyarrow.binary(): bytes, pyarrow.date32(): date,
}  # fmt: skip
_UUID_CHARS = 36
_NANOSECOND_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d\.\d{6}(?P<nanoseconds>\d{1,3})(?!\d)")
_EXACT_SUMS = Context(prec=100, traps=[Rounded])
"""Has room for the sum of any decimals that fit one Parquet column."""


class TooManyPlaces(ValueError):
    """A number has more decimal places than its column."""


def to_array(values: list[Any], column_type: ColumnType, field: ArrowField, *, is_widened: bool = False) -> Any:
    """Convert JSON values to an array of the field's type. Raises ValueError if that would change one.

    A float holds a large integer if it prints as that integer, unless the column `is_widened` from integers.
    """
    text_mark = text_mark_of(field)
    if text_mark == b"json":
        values = _as_json_texts(values, column_type)
    if text_mark:
        return array_of(list(map(as_text, values)), pyarrow.string())
    values = typed_column(values, _with_stored_text(column_type, field.type))
    try:
        if _needs_no_check(values, field.type):
            with suppress(pyarrow.ArrowInvalid):  # the converter may still find a form that fits, as for 0E+2
                return array_of(values, field.type)
        as_float = _as_widened_float if is_widened else _as_float
        return pyarrow.array(list(map(_converter(field.type, as_float), values)), field.type)
    except KeyError as error:
        raise ValueError(f"the key {error} is new") from error
    except (TypeError, ArithmeticError) as error:
        raise ValueError(str(error)) from error


def uuid_array(texts: Any, arrow_type: ArrowType) -> Any:
    """Convert a string array of UUIDs in their standard form, without Python code for each."""
    if arrow_type == pyarrow.string():
        return texts
    filled = texts.fill_null(str(UUID(int=0)))
    digits = filled.buffers()[2].to_pybytes()[: _UUID_CHARS * len(texts)].replace(b"-", b"")
    buffers = [texts.is_valid().buffers()[1], pyarrow.py_buffer(unhexlify(digits))]
    assert texts.offset == 0, "the buffers of a slice would begin too early"
    return arrow_type.wrap_array(pyarrow.Array.from_buffers(pyarrow.binary(16), len(texts), buffers))


def are_within_scale(numbers: Iterable[Decimal | None], scale: int) -> bool:
    """Whether all numbers certainly have at most `scale` decimal places, including trailing zeros.

    pyarrow cannot be trusted with any others. It reads the digits modulo 2**128 before it checks whether dropping the
    extra places would round the number.
    """
    # An exact sum has as many places as the longest of its terms, and is the fastest way to find that number.
    try:
        with localcontext(_EXACT_SUMS):
            total = sum(filter(None, numbers), Decimal())
    except Rounded:
        return False
    return total.is_finite() and _places_of(total) <= scale


def zone_flags(moments: Iterable[datetime]) -> set[bool]:
    """Return a set with True if any of the times has a zone, and with False if any has none."""
    return set(map(bool, map(attrgetter("tzinfo"), moments)))


def to_nanoseconds(value: Any) -> tuple[int, bool]:
    """Return a time's nanoseconds since 1970, and whether it has a zone. It is text if a `datetime` cannot hold it."""
    if isinstance(value, str) and (match := _NANOSECOND_TIMESTAMP.match(value)):
        moment = datetime.fromisoformat(value)
        extra_ns = int(match["nanoseconds"].ljust(3, "0"))
    else:
        moment = _checked(value, datetime)
        extra_ns = 0
    has_zone = moment.tzinfo is not None
    epoch = datetime(1970, 1, 1, tzinfo=UTC if has_zone else None)
    elapsed_us = (moment - epoch) // timedelta(microseconds=1)
    elapsed_ns = 1000 * elapsed_us + extra_ns
    if abs(elapsed_ns) >= 2**63:
        raise ValueError(f"{value} is out of range")
    return elapsed_ns, has_zone


def _as_json_texts(values: list[Any], column_type: ColumnType) -> list[str | None]:
    """Encode even the strings, so that "1" differs from the number."""
    if column_type == "json[text]":
        values = typed_value(values, [column_type])
    return [None if value is None else encode_exactly(value).decode() for value in values]


def _with_stored_text(column_type: ColumnType, arrow_type: ArrowType) -> ColumnType:
    """Return the type with text in place of the decimals and durations that the earlier files have as text.

    A function may have formatted them. Releases up to 0.16.0 also wrote some durations as text.
    """
    if pyarrow.types.is_string(arrow_type) and kind_of(column_type) in ("decimal", "duration"):
        return "string"
    if pyarrow.types.is_list(arrow_type) and isinstance(column_type, list):
        return [_with_stored_text(column_type[0], arrow_type.value_type)]
    if pyarrow.types.is_struct(arrow_type) and isinstance(column_type, dict):
        stored = {member.name: _with_stored_text(column_type.get(member.name), member.type) for member in arrow_type}
        return column_type | stored
    if pyarrow.types.is_map(arrow_type) and (members := map_members(column_type)):
        key_type, item_type = members
        return map_of(key_type, _with_stored_text(item_type, arrow_type.item_type))
    return column_type


def _needs_no_check(values: list[Any], arrow_type: ArrowType) -> bool:
    """Whether all the typed values have the one class that pyarrow stores unchanged in this type, or refuses."""
    classes = set(map(type, values)) - {NoneType}
    if pyarrow.types.is_list(arrow_type) and classes == {list}:
        items = list(chain.from_iterable(filter(None, values)))
        return _needs_no_check(items, arrow_type.value_type)
    if pyarrow.types.is_timestamp(arrow_type):
        is_exact = arrow_type.unit == "us" and classes == {datetime}
        return is_exact and zone_flags(filter(None, values)) == {bool(arrow_type.tz)}
    if pyarrow.types.is_decimal(arrow_type):
        return classes <= {Decimal} and are_within_scale(values, arrow_type.scale)
    return classes <= {_NATIVE_CLASSES.get(arrow_type)}


def _converter(arrow_type: ArrowType, as_float: Converter) -> Converter:
    is_nested = pyarrow.types.is_nested(arrow_type)
    convert = _nested_converter(arrow_type, as_float) if is_nested else _scalar_converter(arrow_type, as_float)
    return lambda value: None if value is None else convert(value)


def _nested_converter(arrow_type: ArrowType, as_float: Converter) -> Converter:
    if pyarrow.types.is_map(arrow_type):
        convert_key = int if pyarrow.types.is_integer(arrow_type.key_type) else str
        convert_item = _converter(arrow_type.item_type, as_float)
        return lambda value: [(convert_key(key), convert_item(item)) for key, item in _checked(value, dict).items()]
    if pyarrow.types.is_list(arrow_type):
        convert_item = _converter(arrow_type.value_type, as_float)
        return lambda value: list(map(convert_item, _checked(value, list)))
    converters = {field.name: _converter(field.type, as_float) for field in arrow_type}
    return lambda value: {name: converters[name](member) for name, member in _checked(value, dict).items()}


def _scalar_converter(arrow_type: ArrowType, as_float: Converter) -> Converter:
    if pyarrow.types.is_int64(arrow_type):
        return _as_integer
    if pyarrow.types.is_float64(arrow_type):
        return as_float
    if pyarrow.types.is_decimal(arrow_type):
        return partial(_as_decimal, arrow_type)
    if pyarrow.types.is_timestamp(arrow_type):
        return partial(_as_timestamp, arrow_type)
    if arrow_type == pyarrow.time64("ns"):
        return partial(to_ticks, kind="time64")
    if arrow_type == pyarrow.duration("ns"):
        return partial(to_ticks, kind="duration")
    if pyarrow.types.is_time(arrow_type):
        return _as_time
    if arrow_type == TYPE_OF_KIND["duration"]:
        return partial(_in_microseconds, timedelta)
    if arrow_type == pyarrow.string():
        return lambda value: str(_checked(value, str, UUID))
    if arrow_type == TYPE_OF_KIND["uuid"]:
        return lambda value: _checked(value, UUID).bytes
    classes = [cls for cls, kind in KIND_OF_CLASS.items() if kind in TYPE_OF_KIND and TYPE_OF_KIND[kind] == arrow_type]
    return lambda value: _checked(value, *classes)


def _as_integer(value: Any) -> int:
    if type(value) is int:
        return value
    integer = int(value)
    if _checked(value, float, Decimal) != integer:
        raise ValueError(f"{value} is not an integer")
    return integer


def _as_float(value: Any) -> float:
    if type(value) is float:
        return value
    number = _checked(value, int, Decimal)
    if math.isfinite(number) and (fits_float(number) or is_printed_float(str(number))):
        return float(number)
    raise ValueError(f"{value} has too many digits")


def _as_widened_float(value: Any) -> float:
    """Reject the numbers that a float may round and that int64 may hold, so that their file gets that type."""
    converted = _as_float(value)
    if type(value) is not float and 2**53 < abs(value) <= 2**63:
        raise ValueError(f"{value} has too many digits")
    return converted


def _as_decimal(arrow_type: ArrowType, value: Any) -> Decimal:
    number = Decimal(str(_checked(value, int, float, Decimal)))
    if number.is_zero():
        return Decimal()  # pyarrow counts three digits in 0E+2, which is 0 / Decimal("0.01")
    if not number.is_finite() or _places_of(number) <= arrow_type.scale:
        return number  # pyarrow refuses it if it is too large
    exact = Context(prec=arrow_type.precision, traps=[Inexact, InvalidOperation])
    try:
        return exact.quantize(number, Decimal(f"1E{-arrow_type.scale}"))
    except Inexact:
        raise TooManyPlaces(f"{number!s:.100} has more than {arrow_type.scale} decimal places") from None
    except InvalidOperation:
        raise ValueError(f"{number!s:.100} has too many digits") from None


def _places_of(number: Decimal) -> int:
    return -int(number.as_tuple().exponent)


def _as_timestamp(arrow_type: ArrowType, value: Any) -> Any:
    if arrow_type.unit == "ns":
        stored, has_zone = to_nanoseconds(value)
    else:
        stored = _checked(value, datetime)
        has_zone = value.tzinfo is not None
    if has_zone != bool(arrow_type.tz):
        raise ValueError(f"{value} {'has a' if has_zone else 'has no'} time zone")
    return stored


def _as_time(value: Any) -> Any:
    if zone := _in_microseconds(time, value).tzinfo:  # Arrow's times of day have none
        raise ValueError(f"{zone!r:.60} has another type")
    return value


def _in_microseconds(cls: type, value: Any) -> Any:
    if isinstance(value, str) and NANOSECONDS.search(value):
        raise TooPrecise(f"{value!r:.60} has nanoseconds")
    return _checked(value, cls)


def _checked(value: Any, *classes: type) -> Any:
    if type(value) not in classes:
        raise ValueError(f"{value!r:.60} has another type")
    return value
