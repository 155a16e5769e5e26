"""Rejects the results with a value that its column's Parquet type cannot hold, such as NaN in a decimal column.

The writer would otherwise turn the whole column into text. A single file chooses its types only when the job ends, and
no row can fail by then, so results are checked as they arrive.
"""

from __future__ import annotations

import re
from datetime import timedelta
from decimal import Decimal
from typing import Any, Callable, Container

import msgspec

from palm.connectors.files.formats.line_batches import columns_decoder, decode_typed_rows
from palm.errors import ResultRejected
from palm.named_jobs.row_values import NANOSECONDS, typed_value
from palm.payloads.column_types import ColumnType, kind_of, map_members, scalars_in

_SEARCHES: list[tuple[set[str], Callable[[bytes], object]]] = [
    ({"decimal"}, lambda text: b"NaN" in text or b"Infinity" in text),
    ({"duration"}, re.compile(rb"P\d{9}").search),
    ({"time64"}, re.compile(rb'\.\d{6}0*+[1-9]\d*+"').search),
]
"""Kinds of columns, each with a search that matches in JSON with a value that they cannot hold.

Other nanoseconds are kept. A timestamp's column gets the unit of the source's, and a duration's column becomes text,
which programs written for 0.10.0 rely on.
"""

_MIN_DURATION = timedelta(days=-106_751_991)
_MAX_DURATION = timedelta(microseconds=2**63 - 1)
"""Microseconds must fit in 64 bits. pyarrow converts the whole days first, so a negative duration has less room."""

_encode_lines = msgspec.json.Encoder().encode_lines


def check_storable(lines: bytes, types: ColumnType, partition_by: Container[str]) -> None:
    """Raise ResultRejected if one of these JSON rows has such a value outside the partition columns."""
    columns = types if isinstance(types, dict) else {"value": types}
    kinds_by_name = {name: set(map(kind_of, scalars_in(columns[name]))) for name in columns if name not in partition_by}
    # Searching the text is many times as fast as checking each value.
    for kinds, may_have_unstorable in _SEARCHES:
        suspects = {name: columns[name] for name, own_kinds in kinds_by_name.items() if own_kinds & kinds}
        if not suspects or not may_have_unstorable(lines):
            continue
        cells = _only_columns(lines, list(suspects))  # the match may be in a text or a timestamp
        if may_have_unstorable(cells):
            _check_columns(cells, suspects)


def _only_columns(lines: bytes, names: list[str]) -> bytes:
    """Return the rows without their other columns, or unchanged if msgspec refuses one of the names."""
    try:
        return _encode_lines(columns_decoder(msgspec.Raw, *names)(lines))
    except ValueError:
        return lines


def _check_columns(lines: bytes, columns: dict[str, ColumnType]) -> None:
    for row in decode_typed_rows(lines, columns):
        for name, column_type in columns.items():
            _check_value(name, row.get(name), column_type)


def _check_value(column: str, value: Any, column_type: ColumnType) -> None:
    if isinstance(value, str):
        _check_text(column, value, column_type)
    elif isinstance(value, list):
        for item in value:
            _check_value(column, item, _item_type(column_type))
    elif isinstance(value, dict):
        for key, item in value.items():
            _check_value(column, item, _member_type(column_type, key))


def _check_text(column: str, text: str, column_type: ColumnType) -> None:
    value = typed_value(text, column_type)
    if isinstance(value, Decimal) and not value.is_finite():
        raise ResultRejected(
            f"the column {column!r} has {value}, which a Parquet decimal cannot hold: replace it with None"
        )
    if isinstance(value, timedelta) and not _MIN_DURATION <= value <= _MAX_DURATION:
        raise ResultRejected(
            f"the column {column!r} has a duration of {value.days} days, too long for Parquet: replace it with None"
        )
    if kind_of(column_type) == "time64" and NANOSECONDS.search(text):
        raise ResultRejected(
            f"the column {column!r} has {text!r:.60}, whose nanoseconds would be lost: round it to microseconds, or "
            "declare the field as str"
        )


def _item_type(column_type: ColumnType) -> ColumnType:
    if isinstance(column_type, list):
        return column_type[0]
    if isinstance(column_type, dict):  # a tuple is stored as a list if its items have one type
        first = column_type.get("0")
        if all(item_type == first for item_type in column_type.values()):
            return first
    return None


def _member_type(column_type: ColumnType, key: str) -> ColumnType:
    if isinstance(column_type, dict):
        return column_type.get(key)
    if members := map_members(column_type):
        _, item_type = members
        return item_type
    return None
