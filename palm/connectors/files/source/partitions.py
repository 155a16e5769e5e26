"""Reads the columns that Spark, Hive and pyarrow keep in the names of folders, as in `sales/country=DE/0.parquet`."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, Iterable, Mapping, Sequence

import msgspec

from palm.connectors.files.formats.csv_cells import OMITTED, CellParser, missing_words_for
from palm.connectors.files.formats.folder_cells import cells_in
from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.headers import match_names
from palm.connectors.files.formats.interfaces import OpenRequest
from palm.connectors.files.read_options import Format
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field, type_of_hint

_INTEGER = re.compile(r"0|-?[1-9]\d{0,17}")


class Partitions:
    """The partition columns of a list of files. A column whose values are all plain integers has the type int, except
    in the rows of CSV files.

    Attributes:
        columns: The columns that have a value in any of the files.
        text_columns: The columns that are text.
    """

    def __init__(self, names: Sequence[str], text_columns: Iterable[str] = ()) -> None:
        """`text_columns` are those that other files have shown to be text."""
        cells = {cell for name in names for cell in cells_in(name).items()}
        self.columns = {column for column, cell in cells if cell is not None}
        self.text_columns = {column for column, cell in cells if cell is not None and not _INTEGER.fullmatch(cell)}
        self.text_columns.update(text_columns)

    def columns_of(self, request: OpenRequest, format: Format, header: Sequence[str] = ()) -> dict[str, Any]:
        """Return the value of each partition column for one file. Only formats with rows have any.

        A folder above the glob's first wildcard counts only if the function or an option names its column, and the
        file's `header` does not.
        """
        options, conventions = request.options, request.conventions
        cells = {} if request.snapshot() else cells_in(request.name)  # a `DeltaFile` has its partition columns
        above = {} if conventions is None else cells_in(request.location.root)
        if not FORMATS[format].has_rows or not (cells or above):
            return {}
        fields = request.hinted_fields()
        known = {*fields, *options.types} if conventions is not None else set()
        in_file = match_names(header, known) if above else []
        has_numbers = conventions is not None and conventions.types is not None and request.types.takes_tables()
        columns: dict[str, Any] = {}
        for folder, cell in (above | cells).items():
            [column] = match_names([folder], known if request.types.fields_to_fill() else known - {*fields})
            is_wanted = folder in cells or column in (options.select or known) and column not in in_file
            if not is_wanted or options.select and folder not in options.select:
                continue
            # An incremental job keeps a column's type even if a later folder does not fit. "007" must not become 7.
            is_integer = folder not in self.text_columns and _INTEGER.fullmatch(cell or "0")
            is_text = FORMATS[format].has_text_cells and not has_numbers or not is_integer
            field = Field("string" if is_text else "int64", True)
            if column in options.types:
                field = Field(type_of_hint(options.types[column]), True)
            elif (hinted := fields.get(column)) and hinted.type:
                field = hinted
            nulls = () if conventions is None else missing_words_for(field)
            columns[column] = cell
            with suppress(ValueError):  # the function rejects the text, and names the column
                columns[column] = cell and CellParser(column, field, None, ".", nulls=nulls).parse(cell)
        return {column: value for column, value in columns.items() if value is not OMITTED}


def add_columns(
    records: list[bytes | Unreadable], columns: dict[str, Any], select: Sequence[str] | None
) -> list[bytes | Unreadable]:
    """Add columns to each record that is a JSON object and does not have them. `select` gives their order."""
    decode, extended = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode, []
    order = None
    for record in records:
        if isinstance(record, bytes) and record.lstrip().startswith(b"{"):
            row = decode(record)
            row = row | columns | row
            if select:
                order = order or match_names(select, row)  # the columns may have the names of their fields by now
                row = {name: row[name] for name in order if name in row}
            record = msgspec.json.encode(row)
        extended.append(record)
    return extended


def in_selected_order(table: Any, constants: Mapping[str, Any], select: Sequence[str] | None) -> Any:
    """Add the partition columns to a table at their places in `select`, if the job has that option."""
    from palm.connectors.files.source.table_chunks import with_constants  # imports pyarrow

    if not select or not constants:
        return table
    table = with_constants(table, constants)
    return table.select(sorted(table.column_names, key=select.index))
