"""Converts the flat results of a block to an Arrow table on its worker, and joins such tables in the client.

They give the same file as the results' JSON would. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from typing import Any, Sequence

import pyarrow

from palm.connectors.files.formats.parquet_writer import load_schema
from palm.connectors.files.formats.table_schema import Schema, written_schema
from palm.connectors.files.sink.fitting import Fitted
from palm.connectors.files.sink.flat_results import fit_flat_results
from palm.payloads.column_types import ColumnType
from palm.payloads.flat_types import Fields


def encode_stream(fields: Fields, cells: list[Any], schema: bytes, types: ColumnType) -> bytes | None:
    """Return the results as an Arrow stream, or None if they could change the folder's schema, or be rejected."""
    columns = {name: cells[index :: len(fields)] for index, name in enumerate(fields)}
    fitted = fit_flat_results(fields, columns, load_schema(schema), types, None)
    if fitted is None:
        return None
    [table], stream = fitted.tables, pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(stream, table.schema) as writer:
        writer.write_table(table)
    return bytes(stream.getvalue().to_pybytes())


def with_streams(
    fitted: Fitted | None, result_count: int, streams: Sequence[tuple[int, bytes]], stored: Schema | None
) -> Fitted | None:
    """Insert each stream before the fitted result that has its index. Returns None unless all have one schema.

    The streams' values leave their schema as it is, so a survey of all results would have chosen the same.
    """
    schema = stored if fitted is None else fitted.schema
    if schema is None or fitted is not None and sum(map(len, fitted.tables)) != result_count:
        return None
    rows = pyarrow.concat_tables(fitted.tables) if fitted else pyarrow.Table.from_batches([], schema)
    tables, start = [], 0
    for index, stream in streams:
        tables += [rows.slice(start, index - start), pyarrow.ipc.open_stream(stream).read_all()]
        start = index
    tables = [table for table in (*tables, rows.slice(start)) if len(table)]
    written = written_schema(schema)
    has_one_schema = all(table.schema.equals(written, check_metadata=True) for table in tables)
    return Fitted(schema, tables, []) if has_one_schema else None
