"""Reads the index of a data frame from pandas' metadata in an Arrow table, to find out whether losing it matters."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from palm.connectors.files.formats.parquet import import_pyarrow

MAX_FILTER_RATIO = 10
"""A filter leaves row numbers as an unnamed index. Integers count as ids if they exceed the number of rows by this
factor. A wrong guess only adds or omits a warning.
"""


class PandasNotes(NamedTuple):
    """The parts of pandas' metadata that the warnings need.

    Attributes:
        named_levels: The columns that hold a level of the index that has a name.
        unnamed_levels: The columns that hold the other levels.
        named_ranges: The name of a `RangeIndex`, which has no column.
        unnamed_ranges: The values of a `RangeIndex` without a name. pandas turns consecutive ids into one.
        nullable_integers: The columns that had a type such as `Int64`.
    """

    named_levels: list[str]
    unnamed_levels: list[str]
    named_ranges: list[str]
    unnamed_ranges: list[range]
    nullable_integers: list[str]

    @classmethod
    def of(cls, schema: Any) -> PandasNotes:
        """Metadata that is missing or invalid gives empty lists."""
        try:
            return cls._parse(schema.pandas_metadata)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
            return cls([], [], [], [], [])

    @classmethod
    def _parse(cls, metadata: Any) -> PandasNotes:
        notes = cls([], [], [], [], [])
        for level in metadata["index_columns"]:
            if isinstance(level, str):
                is_unnamed = level.startswith("__index_level_")
                (notes.unnamed_levels if is_unnamed else notes.named_levels).append(level)
            elif level["name"] is not None:
                notes.named_ranges.append(str(level["name"]))
            else:
                notes.unnamed_ranges.append(range(level["start"], level["stop"], level["step"]))
        for column in metadata["columns"]:
            dtype = column["numpy_type"]
            if dtype.startswith(("Int", "UInt")) or dtype.endswith("[pyarrow]"):
                notes.nullable_integers.append(column["name"])
        return notes


def has_unnamed_ids(table: Any, notes: PandasNotes, rows: int) -> bool:
    """Whether an unnamed level of the index holds more than row numbers, and no column has the same values.

    `rows` is the size of the data frame that the table comes from, or 0 if that is unknown.
    """
    columns = dict(zip(table.column_names, table.columns, strict=True))
    levels = [columns.pop(name) for name in notes.unnamed_levels if name in columns]
    ranges = [values[: len(table)] for values in notes.unnamed_ranges if values.start]
    with suppress(OverflowError):
        levels += map(import_pyarrow().chunked_array, ([values] for values in ranges if values))
    uncopied = [level for level in levels if not any(map(level.equals, columns.values()))]
    return not all(_are_row_numbers(level, rows) for level in uncopied)


def _are_row_numbers(level: Any, rows: int) -> bool:
    if not import_pyarrow().types.is_integer(level.type):
        return False
    limit = MAX_FILTER_RATIO * max(rows, len(level))
    return not rows or all(number is None or 0 <= number < limit for number in level.to_pylist())
