"""Opens Parquet files, and writes a single one from JSON rows. `parquet_writer.py` has the schema of a folder."""

from __future__ import annotations

import os
from itertools import chain, islice
from typing import Any, BinaryIO, Iterator

from palm.connectors.files.formats.csv_writer import NewColumn, Rows
from palm.connectors.files.formats.interfaces import Content, OpenRequest, Reader
from palm.connectors.files.formats.line_batches import decode_typed_rows
from palm.connectors.files.formats.parquet import ParquetRows, import_pyarrow, read_parquet
from palm.connectors.files.storage.column_file import open_columns
from palm.connectors.files.storage.locations import compression_codec
from palm.connectors.files.storage.read_ahead import small_file_bytes
from palm.payloads.column_types import ColumnType, type_of_hint

_PARQUET_SIGNATURE = b"PAR1"
_GZIP_SIGNATURE = b"\x1f\x8b"
_SAMPLE_BATCHES = 8
"""The number of batches from which the schema of a Parquet file is guessed."""


def open_parquet(request: OpenRequest) -> Reader:
    location, name, options, stack = request.location, request.name, request.options, request.stack
    columns = open_columns(location, name, small_file_bytes(selects_columns=bool(options.select)))
    # Such a suffix usually names the codec of the pages inside the file, as in pandas' manual.
    may_be_gzip = name.lower().endswith((".gz", ".gzip"))
    file: Any = stack.enter_context(columns or location.open_for_reading(name, decompress=not may_be_gzip))
    if may_be_gzip and _is_gzip(file):
        if columns:  # it would send a request for each small read
            file = stack.enter_context(location.open_for_reading(name, decompress=False))
        file = stack.enter_context(compression_codec("gzip")(file, mode="rb"))
    fields, opened = request.row_fields(), _open_in_table(request, file)
    parquet = ParquetRows(name, file, request.types, options.chunk, options.select, fields, location.root, opened)
    request.types.add_source(None if options.chunk else parquet.types)
    return parquet


def _open_in_table(request: OpenRequest, file: Any) -> Any:
    """Return a `DeltaFile`, or None if the file does not belong to a Delta table."""
    if (snapshot := request.snapshot()) is None:
        return None
    import_pyarrow()
    from palm.connectors.files.formats.delta_file import DeltaFile  # imports pyarrow

    declared = {name: field.type for name, field in (request.types.payload() or {}).items()}
    declared |= {name: type_of_hint(hint) for name, hint in request.options.types.items()}
    cells = snapshot.files[os.fsencode(request.name)]
    return DeltaFile(file, request.options.select, snapshot.schema, cells, declared)


def has_gzip_suffix(name: str) -> bool:
    """Whether a name ends like `.parquet.gzip`, so that `is_read_as_parquet` decides the file's format."""
    return name.lower().endswith((".parquet.gzip", ".pq.gzip"))


def is_read_as_parquet(request: OpenRequest) -> bool:
    """Decide about a file for which `has_gzip_suffix` is true, if the job has no `format`."""
    options, types = request.options, request.types
    if options.unknown_suffix == "whole" and not (options.select or types.payload() or types.parameter()):
        return False  # the function takes bytes, and may parse the whole file itself
    with request.location.open_for_reading(request.name) as file:
        return file.read(len(_PARQUET_SIGNATURE)).startswith((_PARQUET_SIGNATURE, _GZIP_SIGNATURE))


def _is_gzip(file: BinaryIO) -> bool:
    is_gzip = file.read(len(_GZIP_SIGNATURE)) == _GZIP_SIGNATURE
    file.seek(0)
    return is_gzip


def write_parquet_rows(file: BinaryIO, content: Content) -> None:
    from palm.connectors.files.formats.arrow_lines import parse_lines  # imports pyarrow
    from palm.connectors.files.formats.parquet_writer import choose_schema, table_of, write_tables

    types = content.types

    def existing_batches() -> Iterator[tuple[Rows, ColumnType]]:
        if content.open_existing is not None:
            with content.open_existing() as existing:
                yield from read_parquet(existing, types)

    def tables() -> Iterator[Any]:
        for rows, existing_types in existing_batches():
            yield table_of(schema, rows, existing_types)
        for number, lines in enumerate(content.read_batches()):
            if (table := parse_lines(lines, schema, types)) is not None:
                yield table
            elif content.may_restart and number >= _SAMPLE_BATCHES:
                raise NewColumn
            else:
                yield table_of(schema, decode_typed_rows(lines, types), types)

    batches = ((decode_typed_rows(lines, types), types) for lines in content.read_batches())
    surveyed = islice(batches, _SAMPLE_BATCHES if content.may_restart else None)
    schema = choose_schema(chain(existing_batches(), surveyed), dicts=content.dicts)
    write_tables(file, schema, tables())
