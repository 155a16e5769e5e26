"""Bundles the records of a file into messages: small files of the same format, or tables if the function takes those.

Ordinary and direct jobs share this module, so that both send the same chunks.
"""

from __future__ import annotations

from typing import Any, Mapping, NamedTuple, Sequence

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.interfaces import Reader
from palm.connectors.files.formats.parquet import ParquetRows, import_pyarrow
from palm.connectors.files.read_options import Format, ReadOptions
from palm.core.text.printable import encodable
from palm.named_jobs.job_types import JobTypes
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

_RecordsByLine = dict[int, bytes | Unreadable]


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
    return FORMATS[format].has_rows and types.takes_tables()


def chunk_rows(options: ReadOptions, format: Format, types: JobTypes) -> int | None:
    """Return the most records in a message, or None if each record is a message of its own."""
    if FORMATS[format].is_whole:
        return None
    if options.chunk:
        return options.chunk
    return DEFAULT_TABLE_ROWS if sends_tables(format, types) else None


def parquet_chunk_bytes(options: ReadOptions, reader: ParquetRows) -> int:
    """Return the size at which a chunk of a Parquet file ends early.

    A direct job stores only the first line of a finished chunk, so a release that changes this size needs a new mark in
    `palm.direct.chunk_marks`.
    """
    if options.chunk and reader.gives_wide_tables():
        return WIDE_CHUNK_FACTOR * CHUNK_BYTES
    return CHUNK_BYTES


# -- chunks as small files --------------------------------------------------------------------------------------------


def file_and_failures(
    records: Sequence[bytes | Unreadable], reader: Reader | None, format: Format, constants: Mapping[str, Any]
) -> list[bytes | Unreadable]:
    """Return the records that were read last as one small file, followed by those that are unreadable."""
    readable = [record for record in records if isinstance(record, bytes)]
    failures = [record for record in records if isinstance(record, Unreadable)]
    if not readable:
        return list(failures)
    if isinstance(reader, ParquetRows):  # which can hold the rows that JSON cannot
        return [parquet_file_of(reader.last_rows(len(records)), constants)]
    join = FORMATS[format].join
    assert join is not None, "the chunks of this format are made from records"
    return [join(readable), *failures]


def parquet_file_of(table: Any, constants: Mapping[str, Any]) -> bytes:
    """Return rows of a Parquet file as a small file with the same schema, and a column for each constant."""
    from palm.connectors.files.source.table_chunks import as_parquet_file, with_constants  # imports pyarrow

    return as_parquet_file(with_constants(table, constants))


# -- chunks as tables -------------------------------------------------------------------------------------------------


def chunk_of_parquet(
    table: Any, file: str, first_row: int, constants: Mapping[str, Any], types: JobTypes
) -> TableChunk:
    """Prepare rows of a Parquet file for the function, with a column for each constant."""
    from palm.connectors.files.source.table_chunks import with_constants  # imports pyarrow

    last_row = first_row + len(table) - 1
    table = _for_parameter(with_constants(table, constants), types)
    return TableChunk(table, [], [f"{encodable(file)}:{first_row}-{last_row}"])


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
    name = encodable(file)
    columns = _known_columns(reader, constants)
    by_line = dict(zip(lines, records, strict=True))
    try:
        table = _table_of_readable(by_line, columns, types)
    except ValueError:  # converting each row alone is slow, so it waits until one has failed
        by_line |= _find_unfit_rows(by_line, name, columns)
        table = _table_of_readable(by_line, columns, types)

    failures = {line: record for line, record in by_line.items() if isinstance(record, Unreadable)}
    ids = [f"{name}:{line}" for line in failures]
    if table is not None:
        ids.insert(0, f"{name}:{lines[0]}-{lines[-1]}")
    return TableChunk(table, list(failures.values()), ids)


def payload_of(table: Any) -> bytes:
    """Encode the chunk of an ordinary job. Compressing it takes less time than the journal saves."""
    size_bytes = table.nbytes
    # A small chunk would gain nothing. One with a huge row must meet the same limits as in a direct job.
    is_small = size_bytes < CHUNK_BYTES // 16
    has_huge_row = size_bytes > (WIDE_CHUNK_FACTOR + 1) * CHUNK_BYTES
    return encode_table(table, compress=not is_small and not has_huge_row)


def _known_columns(reader: Reader | None, constants: Mapping[str, Any]) -> dict[str, ColumnType]:
    """Return the types that do not depend on a chunk's values: those of the folders' columns, and of CSV."""
    columns = {name: type_of_values([value]) for name, value in constants.items()}
    if isinstance(reader, CsvRows):
        for name, declared in reader.types.items():
            columns[name] = declared or "string"
    return columns


def _table_of_readable(records: _RecordsByLine, columns: Mapping[str, ColumnType], types: JobTypes) -> Any:
    """Return None if no record is readable. Raises ValueError if one does not fit into a table."""
    from palm.connectors.files.source.table_chunks import table_of_records  # imports pyarrow

    readable = [record for record in records.values() if isinstance(record, bytes)]
    if not readable:
        return None
    return _for_parameter(table_of_records(readable, columns), types)


def _find_unfit_rows(records: _RecordsByLine, file: str, columns: Mapping[str, ColumnType]) -> _RecordsByLine:
    """Return an `Unreadable` for each record that no table can hold."""
    from palm.connectors.files.source.table_chunks import table_of_records  # imports pyarrow

    unfit: _RecordsByLine = {}
    for line, record in records.items():
        if isinstance(record, Unreadable):
            continue
        try:
            table_of_records([record], columns)
        except ValueError as error:
            unfit[line] = Unreadable(f"{file}, line {line}: cannot be a row of a table: {error}", record)
    return unfit


def _for_parameter(table: Any, types: JobTypes) -> Any:
    from palm.connectors.files.formats.empty_columns import encode_new_types
    from palm.connectors.files.source.table_chunks import for_arrow, for_pandas  # imports pyarrow

    types.add_arrow_types(encode_new_types(table, types.arrow_types))
    return for_pandas(table) if types.parameter() == "pandas" else for_arrow(table)
