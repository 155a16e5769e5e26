"""Converts between the JSON form of a row and Python values of its column types, without rounding any number."""

from __future__ import annotations

import base64
import math
import re
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, product
from types import GenericAlias
from typing import Any, Callable, Mapping
from uuid import UUID

import msgspec

from palm.payloads import marks
from palm.payloads.column_types import ColumnType, kind_of, map_members
from palm.payloads.declared import StringForm
from palm.payloads.values import exact_time

NANOSECONDS = re.compile(r"(?<=:\d\d[.,]\d{6})0*[1-9]|(?<=\.\d{6})0*[1-9]\d*S$")
"""Matches the digits of a time or duration that neither Python nor PostgreSQL can hold."""

TIME_KINDS = {"timestamp", "time64", "duration"}

TRAILING_ZERO = re.compile(rb"\.\d+0[,}\]E]")
"""Matches in JSON that has a number such as 1.50, whose scale a float does not keep."""

_CLOCK_DURATION = re.compile(r"(?:([-+]?\d+) days?,? ?)?(?:([-+]?)(\d+):(\d\d)(?::(\d\d(?:\.\d{1,6})?))?)?")
_PANDAS_NEGATIVE_DURATION = re.compile(r"P(-\d+)D(T.+)")
"""pandas negates only the days. Its class holds the durations of a Parquet column in nanoseconds."""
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
            # The first two decoders run Python code for each number, so they are used only if they may be needed.
            if types and TRAILING_ZERO.search(payload):
                return _with_floats(_decode_decimals(payload), types)
            if has_long_number(payload):
                return decode_exactly(payload)
            return msgspec.json.decode(payload)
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
    if value is None or isinstance(value, str):
        return value
    return encode_exactly(value).decode()


def fits_float(number: Decimal | int) -> bool:
    """Whether the nearest float is written with the same digits as `number`."""
    return Decimal(repr(float(Decimal(number)))) == number


def is_printed_float(text: str) -> bool:
    """Whether a number is a float that was printed with more digits than it needs, as by C's `%.17g`.

    A large number with a few decimals can be one by chance, so it counts only with an exponent.
    """
    number = Decimal(text)
    digit_count = len(number.as_tuple().digits)
    nearest_float = Decimal(f"{float(number):.{digit_count - 1}e}")  # printed with as many digits
    return nearest_float == number and (number.adjusted() < 13 or "e" in text.lower())


def typed_value(value: Any, column_type: ColumnType) -> Any:
    """Convert a JSON value to a Python value of the given type.

    A value that does not have the type is returned unchanged, because a function without type hints is free to replace
    the value of a source's column.
    """
    if isinstance(value, dict) and (members := map_members(column_type)):
        _, item_type = members
        return {key: typed_value(item, item_type) for key, item in value.items()}
    if isinstance(column_type, str):
        # A parser for the full type, such as `binary[hex]`, comes before the one for its kind.
        parse = _PARSERS.get((column_type, type(value))) or _PARSERS.get((kind_of(column_type), type(value)))
        if parse is None:
            return value
        try:
            return parse(value)
        except (ValueError, ArithmeticError, KeyError):
            return value
    if isinstance(column_type, list) and isinstance(value, list):
        return [typed_value(item, _type_of_item(item, column_type)) for item in value]
    if isinstance(column_type, dict) and isinstance(value, dict):
        return {name: typed_value(item, column_type.get(name)) for name, item in value.items()}
    if isinstance(column_type, dict) and isinstance(value, list) and len(value) == len(column_type):  # a tuple
        return list(map(typed_value, value, column_type.values()))
    return value


def typed_result(result: Any, payload: bytes, types: ColumnType) -> Any:
    """Like `typed_value`, for a whole result. In a tuple without hints, the payload's marks tell bytes from text."""
    value = typed_value(result, types)
    if not isinstance(result, list) or marks.BASE64 not in payload:
        return value
    items = []
    for item, marked_item in zip(value, marks.parse_marked(payload), strict=True):
        if marks.mark_of(marked_item) == marks.BASE64:
            item = typed_value(item, "binary")
        items.append(item)
    return items


def typed_column(values: list[Any], column_type: ColumnType) -> list[Any]:
    """Like `typed_value` for each value, but without running Python code for each if they are plain scalars."""
    classes = set(map(type, values)) - {type(None)}
    if classes == {list} and _are_plain_lists(values, column_type):
        return values
    if isinstance(column_type, str | None) and classes.isdisjoint((list, dict)):
        parser_keys = product((column_type or "", kind_of(column_type)), classes)
        if _PARSERS.keys().isdisjoint(parser_keys):
            return values
        if classes == {str} and (parsed := _parse_in_bulk(values, kind_of(column_type))) is not None:
            return parsed
    return [typed_value(value, column_type) for value in values]


def _are_plain_lists(lists: list[list[Any] | None], column_type: ColumnType) -> bool:
    """Whether the lists have only numbers that need no conversion."""
    if not isinstance(column_type, list | None):
        return False
    item_type = column_type[0] if column_type else None
    if item_type not in (None, "double", "int64"):
        return False
    items = chain.from_iterable(filter(None, lists))
    return set(map(type, items)) <= {_PLAIN_ITEMS[item_type], type(None)}


def _parse_in_bulk(texts: list[str | None], kind: str) -> list[Any] | None:
    """Have msgspec parse a whole column. Returns None if each value must be parsed separately."""
    cls = _BULK_CLASSES.get(kind)
    if cls is None:
        return None
    if cls is datetime and count_decimals(msgspec.json.encode(texts)) > 6:  # msgspec would drop the nanoseconds
        return None
    try:
        return list(msgspec.convert(texts, GenericAlias(list, cls | None)))
    except ValueError:  # msgspec accepts fewer spellings
        return None


def count_decimals(text: bytes) -> int:
    """Return the largest number of digits that follow a dot."""
    masked = text.translate(_ONLY_DIGITS_AS_ZEROS)
    count = 0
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
    if isinstance(value, bytes) and target == "binary[utf8]":  # the mark tells the server that this is base64 instead
        return msgspec.Raw(msgspec.json.encode(value) + marks.BASE64)
    if isinstance(value, bytes) and target == "binary[hex]":
        return value.hex()
    if isinstance(value, Decimal) and target not in ("decimal", "string") and value.is_finite():
        return msgspec.Raw(str(value))  # a JSON number
    if isinstance(value, str) and kind_of(target) in TIME_KINDS and NANOSECONDS.search(value):
        raise AdviceError("has nanoseconds, which Python would drop: declare the field as str")
    if isinstance(value, datetime):  # msgspec would round an offset with seconds
        return exact_time(value) or value
    if target == "bool":  # SQLite stores booleans as 0 and 1
        return typed_value(value, "bool[int]")
    return value


def restore_numbers(result: bytes, payload: bytes, types: ColumnType) -> bytes:
    """Undo the rounding of the payload's exact numbers in a result. `types` are the payload's column types.

    A function that takes a `dict` receives every fraction as a float. A number is exact if it is in a decimal column,
    or has digits that are not those of a printed float. If the function returns its float, it means that number: in
    the same column, or under a new name if the payload has no other number with the same float. Trailing zeros are
    restored only in the same column.
    """
    # The payload's numbers by the float that the function received. In both trees, a fraction is `Raw` text.
    numbers_by_float: dict[float, set[Decimal]] = {}

    def read_exact(value: Any, column_type: ColumnType) -> Any:
        """Replace each exact number with a Decimal, and any other scalar with None. Fill `numbers_by_float`."""
        if isinstance(value, list | dict):
            return _convert_items(read_exact, value, column_type)
        if not isinstance(value, msgspec.Raw):
            return None
        text = bytes(value).decode()
        number = Decimal(text)
        received = float(number)
        same_float = numbers_by_float.setdefault(received, set())
        if kind_of(column_type) != "decimal" and (fits_float(number) or is_printed_float(text)):
            same_float.add(Decimal(repr(received)))  # it has no digits to restore, but can make another ambiguous
            return None
        same_float.add(number)
        return number

    def restore(value: Any, original: Any) -> Any:
        """Restore a part of the result. `original` is what `read_exact` has found at the same path in the payload."""
        if isinstance(value, dict):
            if not isinstance(original, dict):
                original = {}
            return {name: restore(item, original.get(name)) for name, item in value.items()}
        if isinstance(value, list):
            if not isinstance(original, list) or len(original) != len(value):  # the positions need not correspond
                original = [None] * len(value)
            return list(map(restore, value, original))
        if not isinstance(value, msgspec.Raw):
            return value
        number = Decimal(bytes(value).decode())
        if not fits_float(number):  # the function has chosen these digits itself
            return value
        if isinstance(original, Decimal) and float(original) == float(number):
            # Of two equal numbers, the one with more trailing zeros is the smaller in this ordering.
            if original == number and original.compare_total_mag(number) >= 0:
                return value
            return msgspec.Raw(str(original))
        # The number may have come from another column.
        exact, *others = numbers_by_float.get(float(number), [number])
        if others or exact == number:
            return value
        return msgspec.Raw(str(exact))

    try:
        original = read_exact(_decode_raw_floats(payload), types)
        rounded = marks.parse_marked(result)
        restored = restore(rounded, original)
        if restored == rounded:  # keep the function's own formatting
            return result
        return marks.write_marked(restored)
    except (ValueError, ArithmeticError, RecursionError):  # one of them is not JSON
        return result


def _convert_items(convert: Callable[[Any, ColumnType], Any], value: Any, column_type: ColumnType) -> Any:
    """Call `convert` with each item of a list or dict, and with the type that the column gives that item."""
    if isinstance(value, list):
        return [convert(item, _type_of_item(item, column_type)) for item in value]
    if isinstance(column_type, dict):
        return {name: convert(item, column_type.get(name)) for name, item in value.items()}
    item_type = None
    if members := map_members(column_type):
        _, item_type = members
    return {key: convert(item, item_type) for key, item in value.items()}


def _type_of_item(item: Any, list_type: ColumnType) -> ColumnType:
    """Return the type of an item of a list. PostgreSQL's array types do not say how many dimensions a value has."""
    if not isinstance(list_type, list):
        return None
    item_type = list_type[0]
    if isinstance(item, list) and isinstance(item_type, str) and kind_of(item_type) != "json":  # a further dimension
        return list_type
    return item_type


def _with_floats(value: Any, column_type: ColumnType) -> Any:
    """Replace the decimals that are outside decimal columns with floats, unless that would round them."""
    if isinstance(value, list | dict):
        return _convert_items(_with_floats, value, column_type)
    if isinstance(value, Decimal) and kind_of(column_type) != "decimal":
        return _float_or_decimal(str(value))
    return value


def _float_or_decimal(text: str) -> float | Decimal:
    number = float(text)
    if repr(number) == text or fits_float(Decimal(text)):  # the first test is the faster one
        return number
    return Decimal(text)


decode_exactly = msgspec.json.Decoder(float_hook=_float_or_decimal).decode


def _parse_double(number: Decimal) -> float | Decimal:
    """Convert a float's shortest digits, or the 17 digits that PostgreSQL writes for some floats above 2**53."""
    if fits_float(number) or Decimal(f"{float(number):.17g}") == number:
        return float(number)
    return number


def _parse_bytes(text: str) -> bytes:
    """Parse base64, or PostgreSQL's hexadecimal format, which cannot be mistaken for base64."""
    if text.startswith("\\x"):
        return bytes.fromhex(text[2:])
    return base64.b64decode(text, "-_", validate=True)


def _parse_duration(text: str) -> timedelta | str:
    """Parse an ISO 8601 duration, or `2 days 03:04:05` as PostgreSQL and Python write it. Never drops nanoseconds."""
    if text and (match := _CLOCK_DURATION.fullmatch(text)):
        days, sign, hours, minutes, seconds = match.groups("0")
        clock = timedelta(hours=int(hours), minutes=int(minutes), microseconds=int(Decimal(seconds) * 10**6))
        if sign == "-":  # the days have a sign of their own
            clock = -clock
        return timedelta(int(days)) + clock
    if NANOSECONDS.search(text):
        return text
    if match := _PANDAS_NEGATIVE_DURATION.fullmatch(text):
        days, clock_text = match.groups()
        return timedelta(int(days)) + msgspec.convert(f"P{clock_text}", timedelta)
    return msgspec.convert(text, timedelta)


def _iso_parser(cls: Any, pattern: str) -> Callable[[str], Any]:
    """Return a parser that accepts fewer spellings than `fromisoformat`, and never drops nanoseconds."""
    matches = re.compile(pattern).match

    def parse(text: str) -> Any:
        if matches(text) and not NANOSECONDS.search(text):
            return cls.fromisoformat(text)
        return text

    return parse


# The parser for each column type and class of JSON value. Any other combination needs no conversion.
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
