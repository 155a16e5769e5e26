"""Bundles the records of a file into messages: small files of the same format, or tables if the function takes those.

Ordinary and direct jobs share this module, so that both send the same chunks.
"""

from __future__ import annotations

import csv
import io
from typing import Any, Mapping, NamedTuple, Sequence

import msgspec

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.parquet import ParquetRows, import_pyarrow
from palm.connectors.files.formats.readers import Reader
from palm.connectors.files.read_options import Format, ReadOptions
from palm.core.text.printable import encodable
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.row_values import as_text
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, type_of_values
from palm.payloads.table_codec import encode_table

DEFAULT_TABLE_ROWS = 2048
"""The chunk size for a table parameter. A result then has room for a vector of 4,000 float32 values in each row."""

CHUNK_BYTES = 4 << 20
"""A chunk ends as soon as its records have this size."""

WIDE_CHUNK_FACTOR = 4
"""How many times as large a chunk of a wide table may be if the user has chosen its number of rows.

A chunk has a fixed cost for each column, which would otherwise be a seventh of such a job. A narrow table would gain
little, and its result is often many times its size, as when texts get vectors.
"""

ROW_FORMATS = ("csv", "jsonl", "parquet")


class TableChunk(NamedTuple):
    """The messages for a table parameter.

    Attributes:
        table: The rows that are readable, or None if there are none.
        failures: The other records.
        ids: The id of the table, if there is one, and then that of each failure. They name the file and the lines.
    """

    table: Any
    failures: list[Unreadable]
    ids: list[str]


def sends_tables(format: Format, types: JobTypes) -> bool:
    return format in ROW_FORMATS and types.takes_tables()


def chunk_rows(options: ReadOptions, format: Format, types: JobTypes) -> int | None:
    """Return the most records in a message, or None if each record is a message of its own."""
    if format == "whole":
        return None
    return options.chunk or (DEFAULT_TABLE_ROWS if sends_tables(format, types) else None)


def parquet_chunk_bytes(options: ReadOptions, reader: ParquetRows) -> int:
    """Return the size at which a chunk of a Parquet file ends early.

    A direct job stores only the first line of a finished chunk, so a release that changes this size needs a new mark in
    `palm.direct.chunk_marks`.
    """
    if options.chunk and reader.gives_wide_tables():
        return WIDE_CHUNK_FACTOR * CHUNK_BYTES
    return CHUNK_BYTES


def as_chunk(
    records: list[bytes | Unreadable], reader: Reader | None, format: Format, constants: Mapping[str, Any]
) -> list[bytes | Unreadable]:
    """Return the records that were read last as one small file, followed by those that are unreadable."""
    failures: list[bytes | Unreadable] = [record for record in records if isinstance(record, Unreadable)]
    if len(failures) == len(records):
        return failures
    if isinstance(reader, ParquetRows):
        return [parquet_file_of(reader.last_rows(len(records)), constants)]
    readable = [record for record in records if isinstance(record, bytes)]
    if format != "csv":
        return [b"\n".join([*readable, b""]), *failures]
    rows, text = list(map(msgspec.json.decode, readable)), io.StringIO()
    names = list({name: None for row in rows for name in row})
    csv.writer(text).writerows([names, *([as_text(row.get(name)) for name in names] for row in rows)])
    return [text.getvalue().encode(), *failures]


def parquet_file_of(table: Any, constants: Mapping[str, Any]) -> bytes:
    """Return rows of a Parquet file as a small file with the same schema, and a column for each constant."""
    from palm.connectors.files.source.table_chunks import as_parquet_file, with_constants  # imports pyarrow

    return as_parquet_file(with_constants(table, constants))


def chunk_of_parquet(
    table: Any, file: str, first_row: int, constants: Mapping[str, Any], types: JobTypes
) -> TableChunk:
    from palm.connectors.files.source.table_chunks import with_constants  # imports pyarrow

    id = f"{encodable(file)}:{first_row}-{first_row + len(table) - 1}"
    return TableChunk(_for_parameter(with_constants(table, constants), types), [], [id])


def chunk_of_text(
    records: Sequence[bytes | Unreadable],
    file: str,
    lines: Sequence[int],
    reader: Reader | None,
    constants: Mapping[str, Any],
    types: JobTypes,
) -> TableChunk:
    """Convert rows of CSV or JSON Lines, which have the columns of `constants` already."""
    import_pyarrow()
    from palm.connectors.files.source.table_chunks import table_of_records  # imports pyarrow

    name, by_line = encodable(file), dict(zip(lines, records, strict=True))
    columns: dict[str, ColumnType] = {column: type_of_values([value]) for column, value in constants.items()}
    if isinstance(reader, CsvRows):
        columns |= {column: found or "string" for column, found in reader.types.items()}

    def convert_readable() -> Any:
        readable = [record for record in by_line.values() if isinstance(record, bytes)]
        return _for_parameter(table_of_records(readable, columns), types) if readable else None

    try:
        table = convert_readable()
    except ValueError:
        for line, record in by_line.items():
            try:
                if isinstance(record, bytes):
                    table_of_records([record], columns)
            except ValueError as error:
                assert isinstance(record, bytes), "only these are converted"
                by_line[line] = Unreadable(f"{name}, line {line}: cannot be a row of a table: {error}", record)
        table = convert_readable()
    failures = {line: record for line, record in by_line.items() if isinstance(record, Unreadable)}
    ids = [] if table is None else [f"{name}:{lines[0]}-{lines[-1]}"]
    return TableChunk(table, list(failures.values()), ids + [f"{name}:{line}" for line in failures])


def payload_of(table: Any) -> bytes:
    """Encode the chunk of an ordinary job. Compressing it takes less time than the journal saves."""
    size_bytes = table.nbytes
    # A small chunk would gain nothing. One with a huge row must meet the same limits as in a direct job.
    is_small = size_bytes < CHUNK_BYTES // 16
    has_huge_row = size_bytes > (WIDE_CHUNK_FACTOR + 1) * CHUNK_BYTES
    return encode_table(table, compress=not is_small and not has_huge_row)


def _for_parameter(table: Any, types: JobTypes) -> Any:
    from palm.connectors.files.source.table_chunks import for_arrow, for_pandas  # imports pyarrow

    return for_pandas(table) if types.parameter() == "pandas" else for_arrow(table)
