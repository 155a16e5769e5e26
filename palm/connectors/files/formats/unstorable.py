"""Rejects the results with a value that its column's Parquet type cannot hold, such as NaN in a decimal column.

The writer would otherwise turn the whole column into text. A single file chooses its types only when the job ends, and
no row can fail by then, so results are checked as they arrive.
"""

from __future__ import annotations

import re
from datetime import timedelta
from decimal import Decimal
from typing import Any, Callable, Container, Iterator

import msgspec

from palm.connectors.files.formats.clock_ticks import CLOCK_KINDS, TooPrecise, to_ticks
from palm.connectors.files.formats.line_batches import columns_decoder, decode_typed_rows
from palm.errors import ResultRejected
from palm.named_jobs.row_values import typed_value
from palm.payloads.column_types import ColumnType, kind_of, map_members, scalars_in

_LONG_DURATION = re.compile(rb"P\d{9}")
_PRECISE_DURATION = re.compile(rb"\.\d{7,}+S")  # a pattern with two beginnings would be far slower than two searches

_SEARCHES: dict[str, Callable[[bytes], object]] = {
    "decimal": lambda text: b"NaN" in text or b"Infinity" in text,
    "duration": lambda text: _LONG_DURATION.search(text) or _PRECISE_DURATION.search(text),
    "time64": re.compile(rb'\.\d{9}0*+[1-9]\d*+"').search,
}
"""Kinds of columns, each with a search that matches in JSON with a value that they cannot hold."""

_MIN_DURATION = timedelta(days=-106_751_991)
_MAX_DURATION = timedelta(microseconds=2**63 - 1)
"""Microseconds must fit in 64 bits. pyarrow converts the whole days first, so a negative duration has less room."""

_encode_lines = msgspec.json.Encoder().encode_lines


class StorableCheck:
    """Checks the JSON rows of one output. `stored` is the sink's Arrow schema, or None if it has none yet."""

    def __init__(self, types: ColumnType, stored: Any = None, partition_by: Container[str] = ()) -> None:
        columns = types if isinstance(types, dict) else {"value": types}
        self._columns = {name: columns[name] for name in columns if name not in partition_by}
        self._kinds = {name: _kinds_in(column_type) for name, column_type in self._columns.items()}
        self._stored = stored

    def check(self, lines: bytes) -> None:
        """Raise ResultRejected for the first value that cannot be stored."""
        for _, error in self.find_all(lines):
            raise error

    def find_all(self, lines: bytes) -> Iterator[tuple[int, ResultRejected]]:
        """Yield the index of the line and the error for each cell that cannot be stored."""
        # Searching the text is many times as fast as checking each value.
        for kind, may_have_unstorable in _SEARCHES.items():
            names = [name for name, kinds in self._kinds.items() if kind in kinds]
            if not names or not may_have_unstorable(lines):
                continue
            names = [name for name in names if not self._is_stored_as_text(name, kind)]
            cells = _only_columns(lines, names)  # the match may be in a text or a timestamp
            if may_have_unstorable(cells):
                yield from self._find_in_columns(cells, names)

    def _find_in_columns(self, lines: bytes, names: list[str]) -> Iterator[tuple[int, ResultRejected]]:
        columns = {name: self._columns[name] for name in names}
        rows = decode_typed_rows(lines, columns)
        for name, column_type in columns.items():
            cells = [row.get(name) for row in rows]
            if _has_formatted_decimals(cells, column_type):
                continue
            for index, cell in enumerate(cells):
                try:
                    for text, text_type in _texts_in(cell, column_type):
                        _check_text(name, text, text_type)
                except ResultRejected as error:
                    yield index, error

    def _is_stored_as_text(self, name: str, kind: str) -> bool:
        if self._stored is None or name not in self._stored.names:
            return False
        stored = str(self._stored.field(name).type)
        return "string" in stored and kind not in stored


def _kinds_in(column_type: ColumnType) -> set[str]:
    return set(map(kind_of, scalars_in(column_type)))


def _only_columns(lines: bytes, names: list[str]) -> bytes:
    """Return the rows without their other columns, or unchanged if msgspec refuses one of the names."""
    try:
        return _encode_lines(columns_decoder(msgspec.Raw, *names)(lines))
    except ValueError:
        return lines


def _has_formatted_decimals(cells: list[Any], column_type: ColumnType) -> bool:
    """Whether a column that inherits a decimal type has text such as "EUR 1.50". It is then text even without NaN."""
    for text, text_type in _texts_in(cells, [column_type]):
        if kind_of(text_type) == "decimal" and isinstance(typed_value(text, text_type), str):
            return True
    return False


def _texts_in(value: Any, column_type: ColumnType) -> Iterator[tuple[str, ColumnType]]:
    """Yield the strings in a JSON value, at any depth, each with its type."""
    if isinstance(value, str):
        yield value, column_type
    elif isinstance(value, list):
        for item in value:
            yield from _texts_in(item, _item_type(column_type))
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _texts_in(item, _member_type(column_type, key))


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
    if isinstance(value, str) and kind_of(column_type) in CLOCK_KINDS:
        _check_ticks(column, value, kind_of(column_type))


def _check_ticks(column: str, text: str, kind: str) -> None:
    try:
        to_ticks(text, kind)
    except TooPrecise as error:
        raise ResultRejected(
            f"Parquet cannot hold a value of the column {column!r} ({error}): round it to microseconds, or declare the "
            "field as str"
        ) from None
    except ValueError:  # the function has formatted it, so the column is text
        pass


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
