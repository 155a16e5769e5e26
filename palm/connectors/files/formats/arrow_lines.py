"""Converts JSON Lines to an Arrow table with pyarrow's own parser, which is several times as fast as `to_array`.

That parser rounds numbers and reads a date as a time. It is therefore used only for flat rows, and its result only if
every value is plainly of its column's type. Lists of floats, such as embeddings, are taken out of the rows first.
Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from itertools import chain
from types import NoneType
from typing import Any

import msgspec
import pyarrow.compute
import pyarrow.json

from palm.connectors.files.formats.arrow_arrays import uuid_array
from palm.connectors.files.formats.arrow_columns import TYPE_OF_KIND
from palm.connectors.files.formats.line_batches import columns_decoder
from palm.named_jobs.row_values import has_long_number
from palm.payloads.column_types import ColumnType, kind_of

NATIVE_KINDS = {
    pyarrow.null(): "", pyarrow.bool_(): "bool", pyarrow.int64(): "int64", pyarrow.float64(): "double",
    pyarrow.string(): "string",
}  # fmt: skip
VECTOR = pyarrow.list_(pyarrow.float64())
_VECTOR_HINTS: tuple[ColumnType, ...] = (None, [None], ["double"])
_UUID = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_DATE = r"[1-9]\d{3}-\d\d-\d\d"
_NANOSECOND_DATE = r"(1[7-9]|2[01])\d\d-\d\d-\d\d"
"""The centuries whose nanoseconds since 1970 fit in 64 bits."""


def parse_lines(lines: bytes, schema: Any, types: ColumnType) -> Any:
    """Return the table, or None if a row needs more care or may not fit the schema."""
    declared: dict[str, ColumnType] = types if isinstance(types, dict) else {"value": types}
    vectors = [field for field in schema if field.type == VECTOR and declared.get(field.name) in _VECTOR_HINTS]
    if vectors:
        return _parse_with_vectors(lines, schema, declared, vectors)
    patterns = [_pattern_of(field, declared.get(field.name)) for field in schema]
    if not patterns or None in patterns or _may_be_rounded(lines, schema):
        return None
    as_read = pyarrow.schema(map(_as_read, schema, patterns))
    try:
        table = pyarrow.json.read_json(
            pyarrow.BufferReader(lines),
            pyarrow.json.ReadOptions(use_threads=False, block_size=len(lines) + 1),
            pyarrow.json.ParseOptions(as_read, unexpected_field_behavior="error"),
        )
        if not all(map(_is_plain, table.columns, patterns)):
            return None
        return pyarrow.Table.from_arrays(list(map(_cast, table.columns, schema.types)), schema=schema)
    except pyarrow.ArrowException:
        return None


def _parse_with_vectors(lines: bytes, schema: Any, types: dict[str, ColumnType], vectors: list[Any]) -> Any:
    names = [field.name for field in vectors]
    others = pyarrow.schema(field for field in schema if field.name not in names)
    if any(_pattern_of(field, types.get(field.name)) is None for field in others):
        return None
    try:
        rows = _decode_lines(lines)
    except (ValueError, RecursionError):
        return None
    if _encode_lines(rows) != lines:  # a number may have more digits than its float
        return None
    columns = {}
    for name in names:
        values = [row.pop(name, None) for row in rows]
        if not set(map(type, values)) <= {list, NoneType}:
            return None
        if not set(map(type, chain.from_iterable(filter(None, values)))) <= {float, NoneType}:
            return None
        columns[name] = pyarrow.array(values, VECTOR)
    if any(rows) or len(others):
        if (table := parse_lines(_encode_lines(rows), others, types)) is None:
            return None
        columns.update(zip(table.column_names, table.columns, strict=True))
    return pyarrow.Table.from_arrays([columns[name] for name in schema.names], schema=schema)


def _pattern_of(field: Any, column_type: ColumnType) -> str | None:
    """Return the pattern of a column's strings, "" if JSON has the column's type, or None for any other column."""
    kind = kind_of(column_type)
    if field.metadata:  # text for values of any type
        return None
    if pyarrow.types.is_list(field.type) and isinstance(column_type, list):
        item = field.type.value_field
        if item.type in (pyarrow.null(), pyarrow.float64()) or pyarrow.types.is_nested(item.type):
            return None
        return _pattern_of(item, column_type[0])
    if column_type == "uuid" and field.type in (TYPE_OF_KIND["uuid"], pyarrow.string()):
        return _UUID
    if field.type in NATIVE_KINDS:
        return "" if column_type in (None, NATIVE_KINDS[field.type]) else None
    if kind == "decimal" and pyarrow.types.is_decimal(field.type):
        whole, fraction = field.type.precision - field.type.scale, field.type.scale
        return rf"-?0?\d{{0,{whole}}}(\.\d{{0,{fraction}}})?"
    if kind == "timestamp" and pyarrow.types.is_timestamp(field.type):
        day = _NANOSECOND_DATE if field.type.unit == "ns" else _DATE
        return rf"{day}[T ]\d\d:\d\d:\d\d(\.\d{{1,6}})?(Z|[-+]\d\d:\d\d)?"
    return _DATE if kind == "date32" and field.type == pyarrow.date32() else None


def _as_read(field: Any, pattern: str | None) -> Any:
    if not pattern:
        return field
    return field.with_type(pyarrow.list_(pyarrow.string()) if pyarrow.types.is_list(field.type) else pyarrow.string())


def _cast(column: Any, arrow_type: Any) -> Any:
    if column.type == arrow_type:
        return column
    if arrow_type == TYPE_OF_KIND["uuid"]:
        return uuid_array(column.combine_chunks(), arrow_type)
    return column.cast(arrow_type)


def _may_be_rounded(lines: bytes, schema: Any) -> bool:
    """Whether a column of floats may have a number with more digits than its float."""
    names = [field.name for field in schema if field.type == pyarrow.float64()]
    if not names or not has_long_number(lines):
        return False
    try:
        if all(map(str.isidentifier, names)):  # msgspec refuses some other names
            lines = _encode_lines(columns_decoder(msgspec.Raw, *names)(lines))
            return _encode_lines(columns_decoder(Any, *names)(lines)) != lines
        return _encode_lines(_decode_lines(lines)) != lines
    except (ValueError, RecursionError):
        return True


def _is_plain(column: Any, pattern: str | None) -> bool:
    if pyarrow.types.is_list(column.type):
        column = pyarrow.compute.list_flatten(column)
    if pattern:
        return pyarrow.compute.all(pyarrow.compute.match_substring_regex(column, f"^{pattern}$")).as_py() is not False
    if column.type == pyarrow.float64():  # a larger one may have been an integer
        return bool((pyarrow.compute.max(pyarrow.compute.abs(column)).as_py() or 0) < 2**53)
    return True


_decode_lines, _encode_lines = msgspec.json.Decoder().decode_lines, msgspec.json.Encoder().encode_lines
