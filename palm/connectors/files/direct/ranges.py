"""Reads the messages of a range of a file, with the same readers and results as an ordinary job."""

from __future__ import annotations

from bisect import bisect_left
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Iterator, Sequence

from palm.connectors.files.block import Block, ColumnRows
from palm.connectors.files.csv_rows import CsvRows
from palm.connectors.files.direct.splits import FileRange, Position, Request, decode_options
from palm.connectors.files.file_source import BATCH_BYTES, as_chunk
from palm.connectors.files.locations import Location, split_compression
from palm.connectors.files.parquet import ParquetRows
from palm.connectors.files.partitions import Partitions, add_columns
from palm.connectors.files.readers import open_reader
from palm.core.text.printable import encodable
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.records import encode_payloads
from palm.named_jobs.unreadable import Unreadable

BLOCK_ROWS, BLOCK_CHARS = 2048, 1 << 18
"""The rows that pass to the function at once, or their text if they are read by column. Both suit a CPU's cache."""

DEADLINE_ROWS = 64
"""The same if rows have a deadline, because it also counts the time that they wait behind the others of their block."""

_MAX_JSON_RATIO = 6
"""The most bytes that a character takes in JSON."""


@dataclass(slots=True)
class Rows:
    """Consecutive messages of a range.

    Attributes:
        lines: The line on which each begins, or 0 for a whole file. A chunk shares its line with its unreadable rows.
        id_prefix: The id of a message is this and its line. It is None if the file's name is the id.
        offsets: The bytes before the first message, and up to the last.
        runs_to_end: Whether it would be slow to continue from `mark`, as in a compressed file.
        result_cells: The fields of all flat results, in one list. Tuples would slow the garbage collector.
    """

    range: FileRange
    lines: Sequence[int]
    records: Sequence[bytes | Unreadable]
    id_prefix: str | None
    mark: Any
    offsets: tuple[int, int]
    runs_to_end: bool
    result_cells: list[Any] = field(default_factory=list)

    @property
    def file(self) -> str:
        return encodable(self.range.file)

    @property
    def size_bytes(self) -> int:
        """The size of rows that are held by column. It stands for that of their results, which is slow to measure."""
        return self.records.chars if isinstance(self.records, ColumnRows) else 0

    def id_of(self, index: int) -> str:
        line = self.lines[index]
        number = index - bisect_left(self.lines, line)
        return self.file if self.id_prefix is None else f"{self.id_prefix}{line}" + f"+{number}" * bool(number)

    def position_of(self, index: int) -> Position:
        start, stop = self.offsets
        return Position(self.lines[index], self.mark, start + (stop - start) * index // len(self.lines))


class RangeReader:
    """An open file. `stack` closes it."""

    def __init__(self, location: Location, one: FileRange, request: Request, types: JobTypes, stack: ExitStack) -> None:
        self.location, self.range = location, one
        self.options = options = decode_options(request.options)
        self._request = request
        self._types = types
        self._block_chars = BLOCK_CHARS // 4 + 1

        def hinted_fields() -> Any:
            return types.payload() or {}

        self.reader, self.format = open_reader(location, one.file, options, types, hinted_fields, stack)
        partitions = Partitions([], request.text_columns)
        self._constants = partitions.columns_of(one.file, self.format, options, hinted_fields)
        is_compressed = split_compression(one.file)[1] is not None
        self.runs_to_end = is_compressed or location.is_http or self.format == "whole"
        if one.start.mark is not None:
            self.reader.seek(one.start.mark)

    def blocks(self, *, as_columns: bool = False) -> Iterator[Rows]:
        """Yield the range's messages. With `as_columns`, the records of plain CSV rows are `ColumnRows`."""
        one, mark = self.range, self.range.start.mark
        id_prefix = None if self.format == "whole" else f"{self._request.prefix}{encodable(one.file)}:"
        done = set(one.done)
        while True:
            mark = self.reader.tell() or mark
            lines, records = self._read_chunk() if self.options.chunk and id_prefix else self._read_rows(as_columns)
            if not lines:
                return
            offsets = self._offset_of(mark), self._offset_of(self.reader.tell() or mark)
            first = bisect_left(lines, one.start.line)
            stop = len(lines) if one.stop_line is None else bisect_left(lines, one.stop_line)
            is_last = stop < len(lines)
            if first or is_last:
                lines, records = lines[first:stop], records[first:stop]
            if done and not done.isdisjoint(lines):
                records = [record for line, record in zip(lines, records, strict=True) if line not in done]
                lines = [line for line in lines if line not in done]
            if lines:
                yield Rows(one, lines, self._checked(records), id_prefix, mark, offsets, self.runs_to_end)
            if is_last:
                return

    def _offset_of(self, mark: Any) -> int:
        one, offset = self.range, 0
        if isinstance(self.reader, ParquetRows):
            offset = int(one.version.partition(" ")[0]) * (mark or 0) // max(1, self.reader.row_count)
        elif mark is not None:
            offset = int(mark[1], 16) % 2**64  # the higher bits are the state of the decoder
        return one.start.offset if self.runs_to_end else max(one.start.offset, min(offset, one.stop_offset))

    def _read_rows(self, as_columns: bool) -> Block:
        if as_columns and isinstance(self.reader, CsvRows) and not self._constants:
            block = self.reader.read_columns(self._block_chars, self._request.max_payload_bytes // _MAX_JSON_RATIO)
            # One unusual row sends its whole block through JSON, so blocks stay small where there are many.
            is_plain = isinstance(block.records, ColumnRows)
            self._block_chars = min(2 * self._block_chars, BLOCK_CHARS) if is_plain else BLOCK_CHARS // 32 + 1
            return block
        return self._read_records(BLOCK_ROWS if self._request.deadline_s is None else DEADLINE_ROWS)

    def _read_chunk(self) -> Block:
        assert self.options.chunk, "the job reads chunks"
        lines, records = self._read_records(self.options.chunk)
        messages = as_chunk(list(records), self.reader, self.format, self._constants)
        return Block(list(lines[:1]) * len(messages), messages)

    def _read_records(self, count: int) -> Block:
        """Read like `FileSource`, so that chunks end at the same rows."""
        lines, records, size = list[Any](), list[bytes | Unreadable](), 0
        while len(records) < count and size < BATCH_BYTES:
            block = self.reader.read(count - len(records), BATCH_BYTES - size)
            if not block.lines:
                break
            lines += [0] if self.format == "whole" else block.lines
            records += block.records
            size += sum([len(one.raw if isinstance(one, Unreadable) else one) for one in block.records])
        return Block(lines, add_columns(records, self._constants) if self._constants else records)

    def _checked(self, records: Sequence[bytes | Unreadable]) -> Sequence[bytes | Unreadable]:
        """Check and adapt records as `palm.named_jobs.reader.Reader` does."""
        if isinstance(records, ColumnRows):
            return records
        payloads, _, reasons = encode_payloads(records, self._request.max_payload_bytes)
        reasons = self._types.find_nanoseconds(payloads) | self._types.adapt(records, payloads) | reasons
        checked = list[bytes | Unreadable](payloads)
        for index, reason in reasons.items():
            checked[index] = Unreadable(reason, payloads[index])
        return checked
