"""Maps column types to and from the types of PostgreSQL and SQLite, and converts values for a column of a table."""

from __future__ import annotations

import math
import re
import struct
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any, Sequence
from uuid import UUID

import msgspec

from palm.named_jobs.row_values import as_text, decode_result, encode_exactly, fits_float, json_value, typed_value
from palm.payloads.column_types import NAIVE_TIMESTAMP, UTC_TIMESTAMP, ColumnType, kind_of, scalars_in
from palm.payloads.declared import StringForm

_POSTGRES_TYPES = {
    "boolean": "bool", "bigint": "int64", "integer": "int64", "smallint": "int64", "double precision": "double",
    "real": "double", "numeric": "decimal", "text": "string", "bytea": "binary[postgres]", "date": "date32",
    "timestamp with time zone": UTC_TIMESTAMP, "timestamp without time zone": NAIVE_TIMESTAMP,
    "time without time zone": "time64", "time with time zone": "time64", "interval": "duration[postgres]",
    "uuid": "uuid", "jsonb": "json", "json": "json",
}  # fmt: skip
"""The column type of each PostgreSQL type. New tables use the first name of each kind."""

_SQLITE_TYPES = {
    "BOOLEAN": "bool[int]", "BOOL": "bool[int]", "DECIMAL TEXT": "decimal", "DECIMAL": "decimal",
    "NUMERIC": "decimal", "DATE": "date32", "TIMESTAMP": "timestamp", "DATETIME": "timestamp", "TIME": "time64",
    "DURATION TEXT": "duration", "UUID TEXT": "uuid", "UUID": "uuid", "JSON TEXT": "json[text]", "JSON": "json[text]",
}  # fmt: skip
"""The column type of each type that SQLite can declare, but does not store. The word TEXT in a name stops SQLite from
converting a value that looks like a number.
"""

_KINDS: dict[type, str] = {
    bool: "bool", int: "int64", float: "double", Decimal: "decimal", bytes: "binary", date: "date32", time: "time64",
    datetime: "timestamp", timedelta: "duration", UUID: "uuid", dict: "json", list: "json",
}  # fmt: skip
_NUMBERS = ("int64", "double", "decimal")
_JSON_KINDS = ("bool", "int64", "double", "string", "json")
_OWN_ENCODINGS = {"binary[postgres]", "binary[utf8]", "binary[hex]", "duration[postgres]"}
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
_POSTGRES_ONLY_TIME = re.compile(r"-?infinity|\d{4}-.* BC|24:00:00|-?\d+ (?:year|mon)s?(?: [-+\d].*)?")
"""Matches PostgreSQL's text for the times and intervals that Python cannot hold."""
_POSTGRES_INTERVAL = re.compile(r"(?:\d+ days? [-+]?|-\d+ days [-+]|-?)\d+:\d\d:\d\d(?:\.\d+)?")
"""Matches an interval as PostgreSQL writes it. Its hours must not become days, which differ when the clocks change."""
_SIZE = re.compile(r"\((\d+)(?:,(-?\d+))?\)")


def type_of_postgres(name: str) -> ColumnType:
    return [type_of_postgres(name[:-2])] if name.endswith("[]") else _POSTGRES_TYPES.get(name)


def type_of_sqlite(name: str) -> ColumnType:
    return _SQLITE_TYPES.get(name.upper().partition("(")[0].strip())


def postgres_type_for(values: Sequence[Any], column_type: ColumnType) -> str:
    """Return the type of a new column for these Python values. `column_type` decides if they are all None."""
    values = [value for value in values if value is not None]
    if isinstance(column_type, list) and all(isinstance(value, list) for value in values):
        item_type = postgres_type_for([item for value in values for item in value], column_type[0])
        return "jsonb" if _POSTGRES_TYPES.get(item_type, "json") in _JSON_KINDS else f"{item_type}[]"
    if kind_of(column_type) in ("date32", "time64", "timestamp", "duration"):
        values = [value for value in values if not (isinstance(value, str) and _POSTGRES_ONLY_TIME.fullmatch(value))]
    kind = _kind_for(values, column_type)
    if kind == "timestamp":
        is_aware = any(value.tzinfo for value in values) if values else "tz=" in str(column_type) or column_type == kind
        return "timestamp with time zone" if is_aware else "timestamp without time zone"
    if kind == "time64" and any(value.tzinfo for value in values):
        return "time with time zone"
    return next((name for name, known in _POSTGRES_TYPES.items() if kind_of(known) == kind), "text")


def sqlite_type_for(values: Sequence[Any], column_type: ColumnType) -> str:
    """Like `postgres_type_for`. Numbers and strings get a column without a type, which stores any value unchanged."""
    values = [value for value in values if value is not None]
    kind = _kind_for(values, None if values else column_type)
    return next((name for name, known in _SQLITE_TYPES.items() if kind_of(known) == kind), "BLOB" * (kind == "binary"))


def _kind_for(values: Sequence[Any], column_type: ColumnType) -> str:
    kinds = {_KINDS.get(cls, "string") for cls in set(map(type, values))}
    if not values or column_type == "json":
        return "json" if isinstance(column_type, list | dict) else kind_of(column_type)
    if kinds <= set(_NUMBERS):
        integers = [value for value in values if isinstance(value, int)]
        fits = all(map(fits_float if "double" in kinds else _fits_64_bits, integers))
        return max(kinds, key=_NUMBERS.index) if fits else "decimal"
    return kinds.pop() if len(kinds) == 1 else "string"


def in_json_form(raw: Any, value: Any, column_type: ColumnType, sql_type: str) -> tuple[Any, Any]:
    """Return the `raw` and `value` to convert. If the column stores the cell as JSON, that is the JSON of a file."""
    is_json_column = sql_type.upper().startswith("JSON")
    is_nested = isinstance(raw, list | dict) and not sql_type.endswith("[]")
    has_own_encoding = not scalars_in(column_type).isdisjoint(_OWN_ENCODINGS)
    if has_own_encoding and (is_json_column or is_nested):
        raw = value = decode_result(msgspec.json.encode(json_value(value, None)), StringForm.OTHER)
    if column_type == "json" and sql_type in ("JSON", "JSON TEXT") and raw is not None:  # "1" is not the number
        raw = value = encode_exactly(raw).decode()
    return raw, value


def for_postgres(raw: Any, value: Any, sql_type: str) -> str | bytes | None:
    """Convert a cell to text, which PostgreSQL then parses as the column's type. `raw` is the cell's JSON value, and
    `value` its typed value. Raises ValueError if PostgreSQL would change the value.
    """
    if raw is None:
        return None
    if sql_type in ("json", "jsonb"):
        is_json_text = isinstance(raw, str) and isinstance(value, dict | list)
        return raw if isinstance(raw, bytes) or is_json_text else encode_exactly(raw).decode()
    if isinstance(raw, list) and sql_type in ("json[]", "jsonb[]"):  # a list in it is a value, and not a dimension
        texts = [None if item is None else encode_exactly(item).decode() for item in raw]
        return "{" + ",".join(map(_array_item, texts, texts)) + "}"
    if isinstance(value, list) and sql_type.endswith("[]"):
        items = [
            for_postgres(item, typed, sql_type if isinstance(item, list) else sql_type[:-2])
            for item, typed in zip(raw, value, strict=True)
        ]
        return "{" + ",".join(map(_array_item, items, raw)) + "}"
    if isinstance(raw, bytes) or sql_type == "bytea" and isinstance(value, bytes | str):
        return value if isinstance(value, bytes) else value.encode()
    if isinstance(raw, float | Decimal) and sql_type.endswith(("int", "integer")) and raw == int(raw):
        return str(int(raw))
    text = as_text(raw) or ""
    if "\0" in text or sql_type not in ("text", "bigint") and _is_rounded(text, value, sql_type):
        raise ValueError
    if isinstance(value, timedelta) and sql_type.startswith("interval") and not _POSTGRES_INTERVAL.fullmatch(text):
        return f"{value.days} days {value.seconds:+} seconds {value.microseconds:+} microseconds"
    return text


def _is_rounded(text: str, value: Any, sql_type: str) -> bool:
    """Whether a PostgreSQL column would silently store only a part of the value."""
    size = _SIZE.search(sql_type)
    decimals = int(size[1]) if size else 6
    if sql_type.startswith(("time", "date")) and (moment := _TIME.search(text)):
        if sql_type == "date":
            return bool(moment["clock"].strip("0:") or (moment["fraction"] or "").strip("0"))
        has_lost_zone = "without" in sql_type and (moment["zone"] or "").strip("+-0:")
        return bool(has_lost_zone) or len((moment["fraction"] or "").rstrip("0")) > decimals
    if sql_type.startswith("interval"):
        if isinstance(duration := typed_value(value, "duration"), timedelta):
            step = _INTERVAL_STEPS.get(sql_type.split()[-1], timedelta(seconds=10**-decimals))
            return bool(duration % step)
        return re.search(rf"(?i)\.\d{{{decimals}}}0*[1-9]\d*(?: ?s|$)", text) is not None
    if sql_type == "double precision":
        return isinstance(value, int | Decimal) and value == value and not _is_double(value)
    if (sql_type == "real" or sql_type.startswith("numeric(")) and _NUMBER.fullmatch(text):
        # The last two digits of a computed float are noise, as in 0.1 + 0.2.
        digits = f"{value:.15g}" if isinstance(value, float) else text
        if size is None:
            return not _is_single(Decimal(digits))
        number = Fraction(digits) * Fraction(10) ** int(size[2])
        return number.denominator != 1 or abs(number) >= 10 ** int(size[1])
    return sql_type.startswith("character") and size is not None and len(text) > int(size[1])


def _array_item(text: str | bytes | None, raw: Any) -> str:
    if text is None or isinstance(raw, list):
        return "NULL" if text is None else str(text)
    return '"' + re.sub(r'["\\]', r"\\\g<0>", f"\\x{text.hex()}" if isinstance(text, bytes) else text) + '"'


def for_sqlite(raw: Any, value: Any, sql_type: str) -> Any:
    """Like `for_postgres`, but return a value that SQLite can store."""
    is_text = any(word in sql_type for word in ("TEXT", "CHAR", "CLOB")) and "INT" not in sql_type
    if isinstance(value, bytes):
        return raw if is_text else value
    if isinstance(value, timedelta):
        return msgspec.to_builtins(value)
    if isinstance(raw, dict | list):
        return encode_exactly(raw).decode()
    if not isinstance(value, int | float | Decimal) or isinstance(value, bool):
        return raw
    if is_text:
        return as_text(raw)  # SQLite itself would keep only 15 digits
    if isinstance(value, Decimal):
        if sql_type in ("", "BLOB") or not value.is_finite():
            raw = float(raw) if isinstance(raw, Decimal) and fits_float(raw) else raw
            return as_text(raw) if isinstance(raw, Decimal) or not _fits_64_bits(raw) else raw
        value = int(value) if value == int(value) else float(value) if _is_double(value) else math.nan
    is_real = any(word in sql_type for word in ("REAL", "FLOA", "DOUB"))
    if value != value or isinstance(value, int) and not (_fits_64_bits(value) and (not is_real or fits_float(value))):
        raise ValueError
    return value


def _is_double(number: Decimal | int) -> bool:
    """Whether the number is a float as Python writes it, or a fraction as C writes it, with 17 digits."""
    return fits_float(number) or -(10**13) < number < 10**13 and Decimal(f"{float(number):.17g}") == number


def _is_single(number: Decimal) -> bool:
    """Whether the nearest 32-bit float has all the significant digits of the number."""
    [stored] = struct.unpack("<f", struct.pack("<f", float(number)))
    return Decimal(stored).quantize(number.normalize()) == number


def _fits_64_bits(value: Any) -> bool:
    return not isinstance(value, int) or -(2**63) <= value < 2**63
