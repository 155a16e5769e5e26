"""Bundles the records of a file into messages: small files of the same format, or tables if the function takes those.

Ordinary and direct jobs share this module, so that both send the same chunks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Callable, Mapping, NamedTuple, Sequence

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.interfaces import Reader
from palm.connectors.files.formats.parquet import ParquetRows, import_pyarrow
from palm.connectors.files.read_options import Format, ReadOptions
from palm.connectors.files.source.frame_checks import FrameChecks
from palm.connectors.files.source.partitions import in_selected_order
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


class Chunk(NamedTuple):
    """The messages for some consecutive records. There are none at the end of a file.

    Attributes:
        messages: A small file or a table with the readable records, if there are any, and then the other records.
        line: The line or row on which the first record begins.
        row_count: The number of the readable records.
        ids: For a table parameter, the id of each message, which names the file and the lines.
    """

    messages: Sequence[bytes | Unreadable] = ()
    line: int = 0
    row_count: int = 0
    ids: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class ChunkReader:
    """Reads the chunks of one open file. `constants` are the columns of its folders."""

    file: str
    reader: Reader
    format: Format
    options: ReadOptions
    constants: Mapping[str, Any]
    types: JobTypes
    checks: FrameChecks

    def read(
        self,
        rows: int,
        read_records: Callable[[int, int], Block],
        read_table: Callable[[ParquetRows, int], Any],
        encode: Callable[[Any], bytes],
    ) -> Chunk:
        """Read up to `rows` records. The caller's functions move the reader, because each kind of job has its own
        position to keep.

        Args:
            read_records: Takes a count and a size in bytes, and returns records that have the constants.
            read_table: Returns up to so many rows of a Parquet file, or None at its end.
            encode: Turns a table into a payload.
        """
        if isinstance(self.reader, ParquetRows):
            first_row = self.reader.tell() + 1
            table = read_table(self.reader, rows)
            return Chunk() if table is None else self._of_parquet(table, first_row, self.reader.row_count, encode)
        block = read_records(rows, CHUNK_BYTES)
        if not block.records:
            return Chunk()
        return self._as_table(block, encode) if sends_tables(self.format, self.types) else self._as_file(block)

    def _of_parquet(self, table: Any, first_row: int, file_rows: int, encode: Callable[[Any], bytes]) -> Chunk:
        from palm.connectors.files.source.table_chunks import as_parquet_file, with_constants  # imports pyarrow

        table = in_selected_order(table, self.constants, self.options.select)
        if not sends_tables(self.format, self.types):
            return Chunk([as_parquet_file(with_constants(table, self.constants))], first_row, len(table))
        self.checks.check_parquet(table, file_rows)
        id = f"{encodable(self.file)}:{first_row}-{first_row + len(table) - 1}"
        table = _for_parameter(with_constants(table, self.constants), self.types)
        return Chunk([encode(table)], first_row, len(table), [id])

    def _as_file(self, block: Block) -> Chunk:
        join = FORMATS[self.format].join
        assert join is not None, "the chunks of this format are made from records"
        readable = [record for record in block.records if isinstance(record, bytes)]
        failures = [record for record in block.records if isinstance(record, Unreadable)]
        files = [join(readable)] if readable else []
        return Chunk([*files, *failures], block.lines[0], len(readable))

    def _as_table(self, block: Block, encode: Callable[[Any], bytes]) -> Chunk:
        import_pyarrow()
        name, lines = encodable(self.file), block.lines
        columns = _known_columns(self.reader, self.constants)
        by_line = dict(zip(lines, block.records, strict=True))
        try:
            table = _table_of_readable(by_line, columns, self.types)
        except ValueError:  # converting each row alone is slow, so it waits until one has failed
            by_line |= _find_unfit_rows(by_line, name, columns)
            table = _table_of_readable(by_line, columns, self.types)
        self.checks.check_text(table)

        failures = {f"{name}:{line}": record for line, record in by_line.items() if isinstance(record, Unreadable)}
        if table is None:
            return Chunk(list(failures.values()), lines[0], 0, list(failures))
        ids = [f"{name}:{lines[0]}-{lines[-1]}", *failures]
        return Chunk([encode(table), *failures.values()], lines[0], len(table), ids)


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


def payload_of(table: Any) -> bytes:
    """Encode the chunk of an ordinary job. Compressing it takes less time than the journal saves."""
    size_bytes = table.nbytes
    # A small chunk would gain nothing. One with a huge row must meet the same limits as in a direct job.
    is_small = size_bytes < CHUNK_BYTES // 16
    has_huge_row = size_bytes > (WIDE_CHUNK_FACTOR + 1) * CHUNK_BYTES
    return encode_table(table, compress=not is_small and not has_huge_row)


def _known_columns(reader: Reader, constants: Mapping[str, Any]) -> dict[str, ColumnType]:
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
