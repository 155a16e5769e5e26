"""The parts of a single Parquet file whose rows come from tables. Each is an Arrow stream, which keeps every type.

They are named like the parts with JSON Lines. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import io
from itertools import chain
from typing import Any, BinaryIO, Iterator, Sequence

import pyarrow.parquet

from palm.connectors.files.formats.line_batches import Opener, typed_batches
from palm.connectors.files.formats.parquet_batches import BatchReader
from palm.connectors.files.formats.parquet_writer import choose_schema, table_of, write_tables
from palm.connectors.files.formats.table_schema import Schema, cast_exactly, fit_tables, written_schema
from palm.errors import ConnectorError, ResultRejected
from palm.payloads.column_types import ColumnType
from palm.payloads.table_codec import STREAM_PREFIX

_BATCH_ROWS = 4096


def write_part(file: BinaryIO, tables: Sequence[Any]) -> None:
    """Write tables that have the same schema."""
    with pyarrow.ipc.new_stream(file, tables[0].schema) as writer:
        for table in tables:
            writer.write_table(table)


def merge_parts(
    open_file: Opener, schema: Schema, parts: Sequence[Opener], open_existing: Opener | None, types: ColumnType
) -> None:
    """Write the rows of an existing file and of the parts. `schema` holds all the tables among them."""
    while True:  # repeats only if results that were not tables add a column
        try:
            with open_file() as file:
                return _write_merged(file, schema, parts, open_existing, types)
        except _SchemaGrew as grown:
            schema = grown.schema


def _write_merged(
    file: BinaryIO, schema: Schema, parts: Sequence[Opener], open_existing: Opener | None, types: ColumnType
) -> None:
    written = written_schema(schema)

    def fitted(table: Any) -> Any:
        if table.schema == written:
            return cast_exactly(table, written)
        try:
            grown, [table] = fit_tables(schema, [table])
        except ResultRejected as error:
            raise ConnectorError(f"the job has both tables and other results, and {error}") from error
        if grown != schema:
            raise _SchemaGrew(grown)
        return table

    tables = chain(_existing_tables(open_existing), *(_tables_of_part(part, types) for part in parts))
    write_tables(file, written, map(fitted, tables))


class _SchemaGrew(Exception):
    """The merge must start again with a wider schema."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema


def _existing_tables(open_existing: Opener | None) -> Iterator[Any]:
    if open_existing is not None:
        with open_existing() as existing:
            for batch in BatchReader(pyarrow.parquet.ParquetFile(existing, pre_buffer=False), _BATCH_ROWS):
                yield pyarrow.Table.from_batches([batch])


def _tables_of_part(part: Opener, types: ColumnType) -> Iterator[Any]:
    with part() as file:
        content = file.read()
    if content.startswith(STREAM_PREFIX):
        yield pyarrow.ipc.open_stream(content, options=pyarrow.ipc.IpcReadOptions(use_threads=False)).read_all()
        return
    for rows, _ in typed_batches([lambda: io.BytesIO(content)], types):
        yield table_of(written_schema(choose_schema([(rows, types)], is_final=False)), rows, types)
