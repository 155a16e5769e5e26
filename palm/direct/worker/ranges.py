"""Reads the messages of a range of a file, with the same readers and results as an ordinary job."""

from __future__ import annotations

from bisect import bisect_left
from contextlib import ExitStack
from functools import partial
from typing import Any, Iterator, Mapping, Sequence

from msgspec import Struct, field

from palm.connectors.files.formats.block import Block, ColumnRows
from palm.connectors.files.formats.checked_records import checked_records
from palm.connectors.files.formats.conventions import Survey, SurveyNeeded
from palm.connectors.files.formats.csv_rows import CsvRows, FileDecisions
from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.interfaces import OpenRequest
from palm.connectors.files.formats.parquet import ParquetRows
from palm.connectors.files.formats.parquet_format import has_gzip_suffix
from palm.connectors.files.formats.readers import open_reader, read_records
from palm.connectors.files.formats.text import byte_offset_of
from palm.connectors.files.source import chunks
from palm.connectors.files.source.file_source import BATCH_BYTES
from palm.connectors.files.source.frame_checks import FrameChecks
from palm.connectors.files.source.partitions import Partitions, add_columns
from palm.connectors.files.source.renamed_columns import check_renamed, header_of
from palm.connectors.files.storage.locations import Location, split_compression
from palm.core.limits import MAX_JSON_RATIO
from palm.core.text.printable import encodable
from palm.direct import chunk_marks
from palm.direct.messages import SplitRequest
from palm.direct.splits import FileRange, Position
from palm.direct.worker.block_size import BlockSize
from palm.direct.worker.problems import Refused
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field
from palm.payloads.table_codec import UnencodedTable, encode_table

BLOCK_ROWS, BLOCK_CHARS = 2048, 1 << 18
"""The most rows that pass to the function at once, or their text if it is read by column. Both suit a CPU's cache."""

COLUMN_ROWS = 4096
"""About the most rows that are read by column. However short they are, their results or failures may be large."""

UNREADABLE_ROWS = 256
"""The fewest rows that are read by column after a block without a valid row. Only calls make `BlockSize` grow."""

DEADLINE_ROWS = 64
"""The most rows if they have a deadline, because it also counts their wait behind the others of their block."""


class Rows(Struct):
    """Consecutive messages of a range.

    Attributes:
        lines: The line on which each begins, or 0 for a whole file. A chunk shares its line with its unreadable rows.
        id_prefix: The id of a message is this and its line. It is None if the file's name is the id.
        mark: The reader's offset at or before the first message.
        offsets: The bytes before the first message, and up to the last.
        runs_to_end: Whether it would be slow to continue from `mark`, as in a compressed file.
        result_cells: The fields of all flat results, in one list. Tuples would slow the garbage collector.
        is_placeholder: Whether the rows could not be read, so that the turn must end before them.
        ids: The id of each message, for a table and its unreadable rows.
        bundled_rows: The number of a chunk's rows, without the first.
    """

    range: FileRange
    lines: Sequence[int]
    records: Sequence[bytes | Unreadable]
    id_prefix: str | None
    mark: Any
    offsets: tuple[int, int]
    runs_to_end: bool
    result_cells: list[Any] = field(default_factory=list)
    is_chunk: bool = False
    ids: Sequence[str] = ()
    bundled_rows: int = 0
    is_placeholder: bool = False

    @classmethod
    def placeholder(cls, file_range: FileRange, start: Position) -> Rows:
        offsets = start.offset, start.offset
        return cls(file_range, [start.line], [b""], None, start.mark, offsets, False, is_placeholder=True)

    @property
    def file(self) -> str:
        return encodable(self.range.file)

    @property
    def size_bytes(self) -> int:
        """The size of rows that are held by column. It stands for that of their results, which is slow to measure."""
        return self.records.chars if isinstance(self.records, ColumnRows) else 0

    def id_of(self, index: int) -> str:
        if self.ids:
            return self.ids[index]
        if self.id_prefix is None:
            return self.file
        line = self.lines[index]
        earlier_on_line = index - bisect_left(self.lines, line)
        if earlier_on_line:
            return f"{self.id_prefix}{line}+{earlier_on_line}"
        return f"{self.id_prefix}{line}"

    def position_of(self, index: int) -> Position:
        start, stop = self.offsets
        return Position(self.lines[index], self.mark, start + (stop - start) * index // len(self.lines))


class RangeReader:
    """An open file of `file_bytes` bytes. `stack` closes it.

    Attributes:
        header: The names of the file's columns, if they are to be compared with those of other files.
        needed_survey: The survey for whose lack `blocks` has ended with a placeholder, if any.
        chunk_rows: The most records in a message, or None if each is a message of its own.
        has_new_chunks: Whether the range follows the rules of `palm.direct.chunk_marks`.
    """

    def __init__(
        self,
        location: Location,
        file_range: FileRange,
        file_bytes: int,
        request: SplitRequest,
        types: JobTypes,
        stack: ExitStack,
        decisions: FileDecisions | None = None,
    ) -> None:
        self.needed_survey: Survey | None = None
        self.location = location
        self.range = file_range
        self.options = request.read_options()
        self._file_bytes = file_bytes
        self._request = request
        self._types = types
        self._min_column_rows = 1
        self._block_chars = BLOCK_CHARS // 4 + 1
        name = file_range.file
        conventions = None if file_range.name in request.old_files else request.conventions
        self._opening = OpenRequest(
            location, name, self.options, types, self._hinted_fields, stack, decisions, conventions
        )
        self.reader, self.format = open_reader(self._opening)
        partitions = Partitions([], request.text_columns)
        self._constants = partitions.columns_of(self._opening, self.format, getattr(self.reader, "header", ()))
        self.header = header_of(self._opening, self.reader, self._constants)
        checks = FrameChecks(location.url, self.reader, types)
        self._chunks = chunks.ChunkReader(name, self.reader, self.format, self.options, self._constants, types, checks)
        _, compression = split_compression(name)
        self.runs_to_end = compression is not None or location.is_http or FORMATS[self.format].is_whole
        self.chunk_rows = chunks.chunk_rows(self.options, self.format, types)
        self.has_new_chunks = self._choose_chunks()
        if (mark := chunk_marks.unwrapped(file_range.start.mark)) is not None:
            self.reader.seek(mark)
        if isinstance(self.reader, ParquetRows) and file_range.stop_line is not None:
            self.reader.expected_stop_row = file_range.stop_line - 1

    def blocks(
        self, *, as_columns: bool = False, block_size: BlockSize | None = None, max_bytes: int = BATCH_BYTES
    ) -> Iterator[Rows]:
        """Yield the range's messages. With `as_columns`, the records of plain CSV rows are `ColumnRows`, and a table
        is an `UnencodedTable`. `block_size` and `max_bytes` limit the blocks.
        """
        id_prefix = None
        if not FORMATS[self.format].is_whole:
            id_prefix = f"{self._request.prefix}{encodable(self.range.file)}:"
        done = set(self.range.done)
        mark = chunk_marks.unwrapped(self.range.start.mark)
        last_line = bundled_rows = 0
        ids: Sequence[str] = ()
        while True:
            mark = self.reader.tell() or mark
            try:
                if self.chunk_rows:
                    chunk = self._read_chunk(self.chunk_rows, as_columns)
                    block = Block([chunk.line] * len(chunk.messages), chunk.messages)
                    bundled_rows, ids = max(0, chunk.row_count - 1), chunk.ids
                elif as_columns and isinstance(self.reader, CsvRows) and not self._constants:
                    block = self._read_columns(self.reader, self._count_after(last_line, block_size, COLUMN_ROWS))
                else:
                    block = self._read_records(self._count_after(last_line, block_size, BLOCK_ROWS), max_bytes)
            except SurveyNeeded as needed:
                yield from self._unread_rest(last_line, mark, needed.survey)
                return
            if not block.lines:
                return
            last_line = block.lines[-1]
            offsets = self._offset_of(mark), self._offset_of(self.reader.tell() or mark)
            lines, records = _without_lines(self._within_range(block), done)
            if lines:
                records, stored_mark = self._checked(records), self.stored_mark(mark)
                rows = Rows(self.range, lines, records, id_prefix, stored_mark, offsets, self.runs_to_end)
                rows.is_chunk, rows.ids, rows.bundled_rows = bool(self.chunk_rows), ids, bundled_rows
                yield rows
            if self._has_passed_stop(block):
                return

    def check_header(self) -> None:
        """Raise BadRequest if a column has been renamed, or SurveyNeeded if that depends on the job's first file."""
        if self.header is not None and self.range.number > 0:
            check_renamed(self._opening, self.reader, self.header)

    def stored_mark(self, mark: Any) -> Any:
        """Return the `Position.mark` for one of the reader's offsets."""
        if mark is None and self.format == "parquet" and has_gzip_suffix(self.range.file):
            # To a function that takes bytes, the file is one message. Its worker must fail, and not skip the range.
            mark = 0
        return chunk_marks.wrapped(mark) if self.has_new_chunks else mark

    def _choose_chunks(self) -> bool:
        """Return whether to follow the new rules. A range that has been cut or begun keeps those that it has."""
        has_default_size = self.chunk_rows is not None and not self.options.chunk
        has_parquet_chunks = self.chunk_rows is not None and self.format == "parquet"
        if self.range.is_whole_file:
            return has_default_size or has_parquet_chunks
        is_new = chunk_marks.has_new_chunks(self.range)
        if not self.options.chunk and is_new != has_default_size:
            raise Refused(
                f"the job has begun to read {encodable(self.range.file)} as {'tables' if is_new else 'rows'}, which "
                f"the function {self._request.functions[0]!r} does not take: start a new job (the old output "
                "stays)"
            )
        return is_new

    def _has_passed_stop(self, block: Block) -> bool:
        if self.range.stop_line is None:
            return False
        if isinstance(self.reader, ParquetRows):  # which knows where its next chunk would begin
            return bool(self.reader.tell() + 1 >= self.range.stop_line)
        return bool(block.lines[-1] >= self.range.stop_line)

    def _count_after(self, last_line: int, block_size: BlockSize | None, max_rows: int) -> int:
        """Return how many records to read next."""
        lines_to_skip = self.range.start.line - 1 - last_line
        if last_line and lines_to_skip > 0:
            return min(lines_to_skip, BLOCK_ROWS)
        count = max_rows if self._request.deadline_s is None else DEADLINE_ROWS
        if block_size is not None:
            count = block_size.next_rows(count)
        if self.range.stop_line is not None:  # the bytes after the range are another worker's to download
            count = min(count, self.range.stop_line - max(last_line, self.range.start.line - 1))
        return max(1, count)

    def _unread_rest(self, last_line: int, mark: Any, survey: Survey) -> Iterator[Rows]:
        """Yield a placeholder for the rows after `last_line`, unless the range has none."""
        line = max(last_line + 1, self.range.start.line)
        while line in self.range.done:
            line += 1
        if self.range.stop_line is None or line < self.range.stop_line:
            self.needed_survey = survey
            yield Rows.placeholder(self.range, Position(line, self.stored_mark(mark), self._offset_of(mark)))

    def _hinted_fields(self) -> Mapping[str, Field]:
        return self._types.payload() or {}

    def _within_range(self, block: Block) -> Block:
        lines, records = block
        first = bisect_left(lines, self.range.start.line)
        stop = len(lines)
        if self.range.stop_line is not None:
            stop = bisect_left(lines, self.range.stop_line)
        if first == 0 and stop == len(lines):
            return block
        return Block(lines[first:stop], records[first:stop])

    def _offset_of(self, mark: Any) -> int:
        """Estimate how many bytes of the file precede one of the reader's offsets."""
        start_offset = self.range.start.offset
        if self.runs_to_end or mark is None:
            return start_offset
        if isinstance(self.reader, ParquetRows):
            offset = self._file_bytes * mark // max(1, self.reader.row_count)
        else:
            offset = byte_offset_of(mark)
        return max(start_offset, min(offset, self.range.stop_offset))

    def _read_columns(self, reader: CsvRows, count: int) -> Block:
        chars = min(self._block_chars, max(count, self._min_column_rows) * reader.line_chars)
        block = reader.read_columns(chars, self._request.max_payload_bytes // MAX_JSON_RATIO)
        self._min_column_rows = 1
        if isinstance(block.records, ColumnRows):
            self._block_chars = min(2 * self._block_chars, BLOCK_CHARS)
        else:  # one unusual row sends its whole block through JSON, so blocks stay small where there are many
            self._block_chars = BLOCK_CHARS // 32 + 1
            if all(isinstance(record, Unreadable) for record in block.records):
                self._min_column_rows = UNREADABLE_ROWS
        return block

    def _read_chunk(self, chunk_rows: int, is_unencoded: bool) -> chunks.Chunk:
        encode = partial(self._payload_of, is_unencoded=is_unencoded)
        return self._chunks.read(chunk_rows, self._read_records, self._read_parquet_chunk, encode)

    def _read_parquet_chunk(self, reader: ParquetRows, chunk_rows: int) -> Any:
        if self.has_new_chunks:
            return reader.read_chunk(chunk_rows, chunks.parquet_chunk_bytes(self.options, reader))
        count = len(self._read_records(chunk_rows, BATCH_BYTES).lines)
        return reader.last_rows(count) if count else None

    def _payload_of(self, table: Any, is_unencoded: bool) -> bytes:
        # Only its encoding shows whether a large table exceeds the limit, as it would in an ordinary job.
        if is_unencoded and len(payload := UnencodedTable.of(table)) < self._request.max_payload_bytes * 3 // 4:
            return payload
        return encode_table(table)

    def _read_records(self, count: int, max_bytes: int) -> Block:
        lines: list[int] = []
        records: list[bytes | Unreadable] = []
        for block, _ in read_records(self.reader, count, max_bytes):
            lines += [0] * len(block.lines) if FORMATS[self.format].is_whole else block.lines
            records += block.records
        if self._constants:
            records = add_columns(records, self._constants, self.options.select)
        if lines and lines == list(consecutive := range(lines[0], lines[0] + len(lines))):
            return Block(consecutive, records)  # their messages can share their metadata
        return Block(lines, records)

    def _checked(self, records: Sequence[bytes | Unreadable]) -> Sequence[bytes | Unreadable]:
        """Replace each record that the function cannot receive with the reason."""
        if not isinstance(records, ColumnRows) and isinstance(records[0], UnencodedTable):
            return records
        return checked_records(records, self._request.max_payload_bytes, self._types, self.options.types)


def _without_lines(block: Block, unwanted: set[int]) -> Block:
    if not unwanted or unwanted.isdisjoint(block.lines):
        return block
    indexes = [index for index, line in enumerate(block.lines) if line not in unwanted]
    return Block([block.lines[index] for index in indexes], [block.records[index] for index in indexes])
