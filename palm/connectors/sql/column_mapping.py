"""Maps column types to and from the types of PostgreSQL and SQLite, and converts values for a column of a table."""

from __future__ import annotations

import re
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Sequence
from uuid import UUID

import msgspec

from palm.connectors.sql.rounding import is_double, is_rounded
from palm.named_jobs.row_values import as_text, decode_result, encode_exactly, fits_float, json_value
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
_POSTGRES_ONLY_TIME = re.compile(r"-?infinity|\d{4}-.* BC|24:00:00|-?\d+ (?:year|mon)s?(?: [-+\d].*)?")
"""Matches PostgreSQL's text for the times and intervals that Python cannot hold."""
_POSTGRES_INTERVAL = re.compile(r"(?:\d+ days? [-+]?|-\d+ days [-+]|-?)\d+:\d\d:\d\d(?:\.\d+)?")
"""Matches an interval as PostgreSQL writes it. Its hours must not become days, which differ when the clocks change."""


def type_of_postgres(name: str) -> ColumnType:
    if name.endswith("[]"):
        return [type_of_postgres(name.removesuffix("[]"))]
    return _POSTGRES_TYPES.get(name)


def type_of_sqlite(name: str) -> ColumnType:
    return _SQLITE_TYPES.get(name.upper().partition("(")[0].strip())


def postgres_type_for(values: Sequence[Any], column_type: ColumnType) -> str:
    """Return the type of a new column for these Python values. `column_type` decides if they are all None."""
    values = [value for value in values if value is not None]
    if isinstance(column_type, list) and all(isinstance(value, list) for value in values):
        item_type = postgres_type_for([item for value in values for item in value], column_type[0])
        fits_json = _POSTGRES_TYPES.get(item_type, "json") in _JSON_KINDS
        return "jsonb" if fits_json else f"{item_type}[]"
    if kind_of(column_type) in ("date32", "time64", "timestamp", "duration"):
        values = [value for value in values if not (isinstance(value, str) and _POSTGRES_ONLY_TIME.fullmatch(value))]
    kind = _kind_for(values, column_type)
    if kind == "timestamp":
        return "timestamp with time zone" if _needs_zone(values, column_type) else "timestamp without time zone"
    if kind == "time64" and any(value.tzinfo for value in values):
        return "time with time zone"
    return _first_name_of(kind, _POSTGRES_TYPES) or "text"


def sqlite_type_for(values: Sequence[Any], column_type: ColumnType) -> str:
    """Like `postgres_type_for`. Numbers and strings get a column without a type, which stores any value unchanged."""
    values = [value for value in values if value is not None]
    kind = _kind_for(values, None if values else column_type)
    return "BLOB" if kind == "binary" else _first_name_of(kind, _SQLITE_TYPES)


def _first_name_of(kind: str, sql_types: dict[str, str]) -> str:
    return next((name for name, column_type in sql_types.items() if kind_of(column_type) == kind), "")


def _needs_zone(timestamps: Sequence[datetime], column_type: ColumnType) -> bool:
    if timestamps:
        return any(timestamp.tzinfo for timestamp in timestamps)
    return column_type == "timestamp" or "tz=" in str(column_type)


def _kind_for(values: Sequence[Any], column_type: ColumnType) -> str:
    if not values or column_type == "json":
        return "json" if isinstance(column_type, list | dict) else kind_of(column_type)
    kinds = {_KINDS.get(cls, "string") for cls in set(map(type, values))}
    if not kinds.issubset(_NUMBERS):
        return kinds.pop() if len(kinds) == 1 else "string"
    fits = fits_float if "double" in kinds else _fits_64_bits
    if all(fits(value) for value in values if isinstance(value, int)):
        return max(kinds, key=_NUMBERS.index)
    return "decimal"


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
        return _array_literal(texts, texts)
    if isinstance(value, list) and sql_type.endswith("[]"):
        return _postgres_array(raw, value, sql_type)
    is_for_bytea = sql_type == "bytea" and isinstance(value, bytes | str)
    if is_for_bytea or isinstance(raw, bytes):
        return value if isinstance(value, bytes) else value.encode()
    if isinstance(raw, float | Decimal) and sql_type.endswith(("int", "integer")) and raw == int(raw):
        return str(int(raw))
    text = as_text(raw) or ""
    if "\0" in text:
        raise ValueError("PostgreSQL cannot store NUL")
    if sql_type in ("text", "bigint"):  # the most common types never round
        return text
    if is_rounded(text, value, sql_type):
        raise ValueError("the column would round the value")
    if isinstance(value, timedelta) and sql_type.startswith("interval") and not _POSTGRES_INTERVAL.fullmatch(text):
        return f"{value.days} days {value.seconds:+} seconds {value.microseconds:+} microseconds"
    return text


def _postgres_array(raw_items: list[Any], values: list[Any], sql_type: str) -> str:
    cells = []
    for raw, value in zip(raw_items, values, strict=True):
        item_type = sql_type if isinstance(raw, list) else sql_type.removesuffix("[]")
        cells.append(for_postgres(raw, value, item_type))
    return _array_literal(cells, raw_items)


def _array_literal(cells: Sequence[str | bytes | None], raw_items: Sequence[Any]) -> str:
    return "{" + ",".join(map(_array_item, cells, raw_items)) + "}"


def _array_item(cell: str | bytes | None, raw: Any) -> str:
    if cell is None:
        return "NULL"
    if isinstance(raw, list):  # another dimension, which is a literal already
        return str(cell)
    text = f"\\x{cell.hex()}" if isinstance(cell, bytes) else cell
    escaped = re.sub(r'["\\]', r"\\\g<0>", text)
    return f'"{escaped}"'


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
    if not isinstance(value, Decimal):
        return _sqlite_number(value, sql_type)
    if sql_type in ("", "BLOB") or not value.is_finite():
        return _number_or_text(raw)
    if value == int(value):
        return _sqlite_number(int(value), sql_type)
    if not is_double(value):
        raise ValueError("the column would round the value")
    return float(value)


def _sqlite_number(number: int | float, sql_type: str) -> int | float:
    """Return the number if the column stores it exactly, and otherwise raise ValueError."""
    if isinstance(number, float):
        is_exact = number == number  # SQLite stores NaN as NULL
    elif any(word in sql_type for word in ("REAL", "FLOA", "DOUB")):
        is_exact = _fits_64_bits(number) and fits_float(number)
    else:
        is_exact = _fits_64_bits(number)
    if not is_exact:
        raise ValueError("the column would change the value")
    return number


def _number_or_text(raw: Any) -> Any:
    """Return the JSON value of a decimal, as text if none of SQLite's numbers can hold it."""
    if isinstance(raw, Decimal):
        return float(raw) if fits_float(raw) else as_text(raw)
    return raw if _fits_64_bits(raw) else as_text(raw)


def _fits_64_bits(value: Any) -> bool:
    return not isinstance(value, int) or -(2**63) <= value < 2**63
