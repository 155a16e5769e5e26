"""Collects tables into the row groups of a Parquet file.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import re
from typing import Any, Iterable, Iterator

import pyarrow

_ROW_GROUP_ROWS, _ROW_GROUP_BYTES = 1 << 16, 16 << 20
_NARROW_INDEXES = re.compile(r"indices=u?int(8|16)\b")


def row_groups(schema: Any, tables: Iterable[Any]) -> Iterator[Any]:
    """Yield the rows of the tables in groups of a useful size.

    A row group has one dictionary for each column. If that outgrows the column's indexes, such as the int8 of pandas'
    categories, pyarrow writes a file that it cannot read. Such a group therefore ends early.
    """
    narrow = {field.name: set[Any]() for field in schema if _NARROW_INDEXES.search(str(field.type))}
    if narrow:
        tables = (pyarrow.Table.from_batches([batch]) for table in tables for batch in table.to_batches() if len(batch))
    group: list[Any] = []
    rows = size_bytes = 0
    for table in tables:
        if narrow and not _add_values(narrow, table) and group:
            yield pyarrow.concat_tables(group)
            group, rows, size_bytes = [], 0, 0
            narrow = {name: set() for name in narrow}
            _add_values(narrow, table)
        group.append(table)
        rows += len(table)
        if rows < _ROW_GROUP_ROWS:  # measuring a wide table is slow
            size_bytes += table.nbytes
        if size_bytes >= _ROW_GROUP_BYTES or rows >= _ROW_GROUP_ROWS:
            yield pyarrow.concat_tables(group)
            group, rows, size_bytes = [], 0, 0
            narrow = {name: set() for name in narrow}
    if group:
        yield pyarrow.concat_tables(group)


def _add_values(known: dict[str, set[Any]], table: Any) -> bool:
    """Add the dictionaries of a table that has one batch. Returns whether their indexes surely have room for all."""
    has_room = True
    for name, values in known.items():
        [column] = table[name].chunks
        if pyarrow.types.is_dictionary(column.type):
            values.update(column.dictionary.to_pylist())
            has_room &= len(values) <= 2 ** (column.type.index_type.bit_width - 1)
        else:  # the dictionary is nested
            has_room = False
    return has_room
