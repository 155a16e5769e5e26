"""Converts between the JSON form of a row and Python values of its column types, without rounding any number."""

from __future__ import annotations

import base64
import math
import re
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from types import GenericAlias
from typing import Any, Callable, Mapping
from uuid import UUID

import msgspec

from palm.payloads import marks
from palm.payloads.column_types import ColumnType, kind_of, map_members
from palm.payloads.declared import StringForm

NANOSECONDS = re.compile(r"(?<=:\d\d[.,]\d{6})0*[1-9]|(?<=\.\d{6})0*[1-9]\d*S$")
"""Matches the digits of a time or duration that neither Python nor PostgreSQL can hold."""

TIME_KINDS = {"timestamp", "time64", "duration"}

TRAILING_ZERO = re.compile(rb"\.\d+0[,}\]E]")
"""Matches in JSON that has a number such as 1.50, whose scale a float does not keep."""

_CLOCK_DURATION = re.compile(r"(?:([-+]?\d+) days?,? ?)?(?:([-+]?)(\d+):(\d\d)(?::(\d\d(?:\.\d{1,6})?))?)?")
_DIGITS_AS_ZEROS = bytes.maketrans(b"123456789.", b"0" * 10)
_ONLY_DIGITS_AS_ZEROS = bytes.maketrans(b"123456789", b"0" * 9)
_BULK_CLASSES: dict[str, type] = {"decimal": Decimal, "date32": date, "timestamp": datetime}
"""The kinds whose usual text msgspec parses to the same value as `_PARSERS`."""
_PLAIN_ITEMS: dict[Any, type] = {None: float, "double": float, "int64": int}
"""For the type of a list's items, the class that needs no conversion. Embeddings have hundreds of items in each row."""
_NON_FINITE = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}

encode_exactly = msgspec.json.Encoder(decimal_format="number").encode
"""Encodes a value from `decode_result` as JSON again."""
_decode_raw_floats = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
_decode_decimals = msgspec.json.Decoder(float_hook=Decimal).decode


class AdviceError(ValueError):
    """A value cannot be read unless the user changes an option or a type. The message says which."""


def decode_result(payload: bytes, form: StringForm, types: ColumnType = None) -> Any:
    """Decode a result as JSON if it is valid JSON, and otherwise as text if it is valid UTF-8. Any other result is
    returned as bytes. A number that a float would round becomes a `Decimal`, and so does one with trailing zeros
    in a decimal column of `types`.

    If the function returns `str`, its result is decoded as JSON only if the text is a JSON object, so that the text
    "123" does not become a number.
    """
    try:
        if form is not StringForm.TEXT or payload.startswith(b"{"):
            if types and TRAILING_ZERO.search(payload):
                return _with_floats(_decode_decimals(payload), types)
            return (decode_exactly if has_long_number(payload) else msgspec.json.decode)(payload)
    except (ValueError, RecursionError):
        pass
    try:
        return payload.decode()
    except UnicodeDecodeError:
        return payload


def has_long_number(text: bytes) -> bool:
    """Whether the text may have a number with more digits than a float is certain to keep."""
    return b"0" * 16 in text.translate(_DIGITS_AS_ZEROS)  # many times as fast as a regular expression


def as_text(value: Any) -> str | None:
    """Return a string or None unchanged, and any other value as JSON."""
    return value if value is None or isinstance(value, str) else encode_exactly(value).decode()


def fits_float(number: Decimal | int) -> bool:
    """Whether the nearest float is written with the same digits as `number`."""
    return Decimal(repr(float(Decimal(number)))) == number


def is_printed_float(text: str) -> bool:
    """Whether a number is a float that was printed with more digits than it needs, as by C's `%.17g`.

    A large number with a few decimals can be one by chance, so it counts only with an exponent.
    """
    number = Decimal(text)
    is_rounded_float = Decimal(f"{float(number):.{len(number.as_tuple().digits) - 1}e}") == number
    return is_rounded_float and (number.adjusted() < 13 or "e" in text.lower())


def typed_value(value: Any, column_type: ColumnType) -> Any:
    """Convert a JSON value to a Python value of the given type.

    A value that does not have the type is returned unchanged, because a function without type hints is free to replace
    the value of a source's column.
    """
    if isinstance(value, dict) and (members := map_members(column_type)):
        return {key: typed_value(item, members[1]) for key, item in value.items()}
    if isinstance(column_type, str):
        parse = _PARSERS.get((column_type, type(value))) or _PARSERS.get((kind_of(column_type), type(value)))
        try:
            return parse(value) if parse else value
        except (ValueError, ArithmeticError, KeyError):
            return value
    if isinstance(column_type, list) and isinstance(value, list):
        return [typed_value(item, _type_of_item(item, column_type)) for item in value]
    if isinstance(column_type, dict) and isinstance(value, dict):
        return {name: typed_value(item, column_type.get(name)) for name, item in value.items()}
    if isinstance(column_type, dict) and isinstance(value, list) and len(value) == len(column_type):
        return list(map(typed_value, value, column_type.values()))
    return value


def typed_result(result: Any, payload: bytes, types: ColumnType) -> Any:
    """Like `typed_value`, for a whole result. In a tuple without hints, the payload's marks tell bytes from text."""
    value = typed_value(result, types)
    if not isinstance(result, list) or marks.BASE64 not in payload:
        return value
    are_bytes = [marks.mark_of(item) == marks.BASE64 for item in marks.parse_marked(payload)]
    return [typed_value(item, "binary") if is_bytes else item for item, is_bytes in zip(value, are_bytes, strict=True)]


def typed_column(values: list[Any], column_type: ColumnType) -> list[Any]:
    """Like `typed_value` for each value, but without running Python code for each if they are plain scalars."""
    classes = set(map(type, values)) - {type(None)}
    if classes == {list} and isinstance(column_type, list | None):
        items = list(chain.from_iterable(filter(None, values)))
        item_type = column_type[0] if column_type else None
        if item_type in (None, "double", "int64") and set(map(type, items)) <= {_PLAIN_ITEMS[item_type], type(None)}:
            return values
    if isinstance(column_type, str | None) and classes.isdisjoint((list, dict)):
        names = (column_type or "", kind_of(column_type))
        if not any((name, cls) in _PARSERS for name in names for cls in classes):
            return values
        if classes == {str} and (cls := _BULK_CLASSES.get(kind_of(column_type))):
            has_nanoseconds = cls is datetime and count_decimals(msgspec.json.encode(values)) > 6
            if not has_nanoseconds:
                with suppress(ValueError):  # msgspec accepts fewer spellings
                    return list(msgspec.convert(values, GenericAlias(list, cls | None)))
    return [typed_value(value, column_type) for value in values]


def count_decimals(text: bytes) -> int:
    """Return the largest number of digits that follow a dot."""
    masked, count = text.translate(_ONLY_DIGITS_AS_ZEROS), 0
    while b"." + b"0" * (count + 1) in masked:
        count += 1
    return count


def recode_row(payload: bytes, columns: Mapping[str, tuple[ColumnType, ColumnType]]) -> bytes:
    """Rewrite columns of a JSON object from the encoding of one type to that of another.

    Raises ValueError, with the column's name, if the second type cannot hold a value.
    """
    try:
        row: dict[str, Any] = msgspec.json.decode(payload, type=dict[str, msgspec.Raw])
    except (ValueError, RecursionError):
        return payload
    for name, (source, target) in columns.items():
        if name in row:
            try:
                row[name] = json_value(typed_value(_decode_decimals(row[name]), source), target)
            except ValueError as error:
                raise ValueError(f"the value in column {name!r} {error}") from error
    return msgspec.json.encode(row)


def json_value(value: Any, target: ColumnType) -> Any:
    """Prepare a Python value for msgspec's encoder, so that a function that expects the type `target` can decode it."""
    if isinstance(value, list | dict):
        return _convert_items(json_value, value, target)
    if isinstance(value, bytes) and target == "binary[utf8]":
        return msgspec.Raw(msgspec.json.encode(value) + marks.BASE64)
    if isinstance(value, bytes) and target == "binary[hex]":
        return value.hex()
    if isinstance(value, Decimal) and target not in ("decimal", "string") and value.is_finite():
        return msgspec.Raw(str(value))  # a JSON number
    if isinstance(value, str) and kind_of(target) in TIME_KINDS and NANOSECONDS.search(value):
        raise AdviceError("has nanoseconds, which Python would drop: declare the field as str")
    return typed_value(value, "bool[int]") if target == "bool" else value


def restore_numbers(result: bytes, payload: bytes, types: ColumnType) -> bytes:
    """Undo the rounding of the payload's exact numbers in a result. `types` are the payload's column types.

    A function that takes a `dict` receives every fraction as a float. A number is exact if it is in a decimal column,
    or has digits that are not those of a printed float. If the function returns its float, it means that number: in
    the same column, or under a new name if the payload has no other number with the same float. Trailing zeros are
    restored only in the same column.
    """
    meanings: dict[float, set[Decimal]] = {}

    def read_exact(value: Any, column_type: ColumnType) -> Any:
        """Replace each exact number with a Decimal, and any other scalar with None."""
        if isinstance(value, list | dict):
            return _convert_items(read_exact, value, column_type)
        if not isinstance(value, msgspec.Raw):
            return None
        number = Decimal(text := bytes(value).decode())
        if kind_of(column_type) != "decimal" and (fits_float(number) or is_printed_float(text)):
            meanings.setdefault(float(number), set()).add(Decimal(repr(float(number))))
            return None
        meanings.setdefault(float(number), set()).add(number)
        return number

    def restore(value: Any, original: Any) -> Any:
        if isinstance(value, dict):
            fields = original if isinstance(original, dict) else {}
            return {name: restore(item, fields.get(name)) for name, item in value.items()}
        if isinstance(value, list):
            is_aligned = isinstance(original, list) and len(original) == len(value)
            return list(map(restore, value, original if is_aligned else [None] * len(value)))
        if not isinstance(value, msgspec.Raw) or not fits_float(number := Decimal(bytes(value).decode())):
            return value
        if isinstance(original, Decimal) and float(original) == float(number):
            is_intact = original == number and original.compare_total_mag(number) >= 0
            return value if is_intact else msgspec.Raw(str(original))
        exact, *others = meanings.get(float(number), [number])
        return value if others or exact == number else msgspec.Raw(str(exact))

    try:
        original = read_exact(_decode_raw_floats(payload), types)
        restored = restore(rounded := marks.parse_marked(result), original)
        return result if restored == rounded else marks.write_marked(restored)
    except (ValueError, ArithmeticError, RecursionError):  # one of them is not JSON
        return result


def _convert_items(convert: Callable[[Any, ColumnType], Any], value: Any, column_type: ColumnType) -> Any:
    """Call `convert` with each item of a list or dict, and with the type that the column gives that item."""
    if isinstance(value, list):
        return [convert(item, _type_of_item(item, column_type)) for item in value]
    fields = column_type if isinstance(column_type, dict) else {}
    *_, default = None, *map_members(column_type)
    return {name: convert(item, fields.get(name, default)) for name, item in value.items()}


def _type_of_item(item: Any, list_type: ColumnType) -> ColumnType:
    """Return the type of an item of a list. PostgreSQL's array types do not say how many dimensions a value has."""
    if not isinstance(list_type, list):
        return None
    is_dimension = isinstance(item, list) and isinstance(list_type[0], str) and kind_of(list_type[0]) != "json"
    return list_type if is_dimension else list_type[0]


def _with_floats(value: Any, column_type: ColumnType) -> Any:
    """Replace the decimals that are outside decimal columns with floats, unless that would round them."""
    if isinstance(value, list | dict):
        return _convert_items(_with_floats, value, column_type)
    return _float_or_decimal(str(value)) if isinstance(value, Decimal) and kind_of(column_type) != "decimal" else value


def _float_or_decimal(text: str) -> float | Decimal:
    number = float(text)
    return number if repr(number) == text or fits_float(Decimal(text)) else Decimal(text)


decode_exactly = msgspec.json.Decoder(float_hook=_float_or_decimal).decode


def _parse_double(number: Decimal) -> float | Decimal:
    """Convert a float's shortest digits, or the 17 digits that PostgreSQL writes for some floats above 2**53."""
    return float(number) if fits_float(number) or Decimal(f"{float(number):.17g}") == number else number


def _parse_bytes(text: str) -> bytes:
    """Parse base64, or PostgreSQL's hexadecimal format, which cannot be mistaken for base64."""
    return bytes.fromhex(text[2:]) if text.startswith("\\x") else base64.b64decode(text, "-_", validate=True)


def _parse_duration(text: str) -> timedelta | str:
    """Parse an ISO 8601 duration, or `2 days 03:04:05` as PostgreSQL and Python write it. Never drops nanoseconds."""
    if not (text and (match := _CLOCK_DURATION.fullmatch(text))):
        return text if NANOSECONDS.search(text) else msgspec.convert(text, timedelta)
    days, sign, hours, minutes, seconds = match.groups("0")
    clock = timedelta(hours=int(hours), minutes=int(minutes), microseconds=int(Decimal(seconds) * 10**6))
    return timedelta(int(days)) + (-clock if sign == "-" else clock)


def _iso_parser(cls: Any, pattern: str) -> Callable[[str], Any]:
    """Return a parser that accepts fewer spellings than `fromisoformat`, and never drops nanoseconds."""
    matches = re.compile(pattern).match
    return lambda text: cls.fromisoformat(text) if matches(text) and not NANOSECONDS.search(text) else text


_PARSERS: dict[tuple[str, type], Callable[[Any], Any]] = {
    ("bool[int]", int): {0: False, 1: True}.__getitem__,
    ("double", int): lambda number: float(number) if fits_float(number) else number,
    ("double", Decimal): _parse_double,
    ("double", str): _NON_FINITE.__getitem__,
    ("decimal", int): Decimal,
    ("decimal", float): lambda number: Decimal(repr(number)),
    ("decimal", str): Decimal,
    ("binary", str): _parse_bytes,
    ("binary[utf8]", str): str.encode,
    ("binary[hex]", str): bytes.fromhex,
    ("date32", str): _iso_parser(date, r"\d{4}-\d\d-"),
    ("time64", str): _iso_parser(time, r"\d\d:"),
    ("timestamp", str): _iso_parser(datetime, r"\d{4}-\d\d-\d\d."),
    ("json[text]", str): decode_exactly,
    ("duration", str): _parse_duration,
    ("uuid", str): lambda text: UUID(text) if len(text) == 36 else text,
}
