"""Reads the files that match a glob in the order of their names, and continues from a saved position after a restart.

A position consists of a file name, an offset in that file, and checksums. A later run uses the checksums to detect
changes to the data that was already read. The size of a position does not depend on the number of files.
"""

from __future__ import annotations

import zlib
from contextlib import ExitStack
from itertools import chain
from typing import Any, Callable, Iterator, Mapping, Sequence, cast

import msgspec

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.interfaces import OpenRequest, Reader
from palm.connectors.files.formats.line_formats import Lines, join_lines
from palm.connectors.files.formats.parquet import ParquetRows
from palm.connectors.files.formats.raw_csv import RawCsvReader
from palm.connectors.files.formats.raw_json_lines import RawJsonLinesReader
from palm.connectors.files.formats.raw_parquet import RawParquetReader
from palm.connectors.files.formats.readers import open_reader, read_records
from palm.connectors.files.read_options import Format, ReadOptions
from palm.connectors.files.source import chunks, parquet_checksum
from palm.connectors.files.source.current_files import check_not_vacuumed
from palm.connectors.files.source.empty_listing import check_empty_listing
from palm.connectors.files.source.frame_checks import FrameChecks
from palm.connectors.files.source.hashed_records import as_hashed
from palm.connectors.files.source.partitions import Partitions, add_columns
from palm.connectors.files.source.renamed_columns import check_renamed, header_of
from palm.connectors.files.source.source_surveys import SourceSurveys
from palm.connectors.files.storage.downloads import download, is_current
from palm.connectors.files.storage.locations import FileInfo, Location, error_text
from palm.connectors.files.storage.read_ahead import ReadAhead, small_file_bytes
from palm.core.text.printable import encodable
from palm.errors import ConnectorError, JobChanged
from palm.named_jobs.connector import Batch, RecordBatch
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable, raw_bytes_of
from palm.payloads.column_types import Field
from palm.wire.source_record import Record

BATCH_RECORDS = 4096
BATCH_FILES = 32
"""The maximum number of files to open for one batch. Opening a remote file takes tens of milliseconds, and the job
should not wait long for its first batch.
"""
BATCH_BYTES = 4 << 20
"""A batch of records ends as soon as its total size reaches this limit."""

AnyRawReader = RawCsvReader | RawJsonLinesReader | RawParquetReader

SAMPLE_RECORDS = 256
"""How many of a large file's first records are parsed at once, to see whether any is readable."""
MAX_RAW_RUNS = 128
"""Bounds the size of a position. The rest of a file with more unusual passages is parsed at once."""

NO_MORE_FILES = "last"
_WITH_CONVENTIONS = " c"
"""The end of a position's version, unless release 0.16.0 has begun the file. See `Conventions`."""


class Position(msgspec.Struct):
    """An offset in one file, and a summary of the files that were read before it.

    Attributes:
        version: The file's size, modification time and ETag, and a hash of the parsing options. If `version` is
            unchanged, the file offset in `mark` is still valid.
        checksum: The CRC-32 of the records that have been read from the file.
        mark: The reader's offset. At the end of a file, it is `NO_MORE_FILES` or None.
        earlier_checksum: The CRC-32 of the names and sizes of the preceding files.
        listed_at: The newest modification time among the files when they were listed.
        raw_runs: The first record and the length of each run of the file's `RawRows`. `checksum` covers their text.
    """

    file: str = ""
    version: str = ""
    records: int = 0
    checksum: int = 0
    mark: Any = None
    is_at_end: bool = True
    earlier_files: int = 0
    earlier_checksum: int = 0
    listed_at: float = 0
    raw_runs: list[list[int]] = []


class FileSource:
    """The implementation of `Files` as a source. It keeps the current file open between calls to `read`."""

    def __init__(
        self,
        location: Location,
        options: ReadOptions,
        types: JobTypes,
        hinted_fields: Callable[[], Mapping[str, Field]],
        listing: list[FileInfo],
    ) -> None:
        self.may_return_raw_rows = False
        """Whether the batches go straight to the job, and not through a user's code."""
        self._types = types
        self._hinted_fields = hinted_fields
        self._location = location
        self._options = options
        self._partitions = Partitions([])
        self._surveys = SourceSurveys(location, listing, options, types)
        self._old_file = ""
        """The name of the file that release 0.16.0 has begun, if any."""
        self._constants: dict[str, Any] = {}
        """The partition columns of the current file."""
        self._stack = ExitStack()
        self._unused_listing: list[FileInfo] | None = listing
        self._files: list[FileInfo] = []
        self._read_ahead: ReadAhead[bytes] | None = None
        self._next_file = 0
        """The index of the next file to open."""
        self._current = Position()
        self._returned_position: Any = ()
        """The position that `read` last returned. If `read` is called with a different position, the source lists and
        opens the files again.
        """
        self._reader: Reader | None = None
        self._chunks: chunks.ChunkReader | None = None
        self._lines: list[Sequence[Any]] = []
        """The lines of the records that were read last, for each block."""
        self._format: Format = "whole"
        self._raw: AnyRawReader | None = None
        """Set if the current file may be read as `RawRows`."""
        self._has_readable_record = False

    def read(self, position: Any) -> Batch | None:
        returned, self._returned_position = self._returned_position, ()
        try:
            batch = None
            if position != returned:
                self._read_ahead = None
                self._surveys.begin(has_begun=position is not None)
                batch = self._restore(position)
            batch = batch or self._next_batch()
            self._surveys.save()
        except (JobChanged, ConnectorError):
            raise
        except Exception as error:  # every filesystem and decompressor has its own exceptions
            name = f"{self._current.file} in {self._location.url}" if self._current.file else self._location.url
            name = self._location.url if self._current.file == self._location.pattern else name
            raise ConnectorError(f"{name} cannot be read: {error_text(error)}") from error
        self._returned_position = batch.position if batch else position
        return batch

    @property
    def last_file(self) -> str:
        return encodable(self._files[-1].name) if self._files else ""

    def close(self) -> None:
        self._read_ahead = None
        self._location.downloaded = {}
        self._stack.close()

    def _next_batch(self) -> Batch | None:
        """Read the next batch. With the `chunk` option, the batch bundles several records into one message. Otherwise
        the batch has one message per record, and may span several files. If a whole file is sent as one message, the
        file's name is the message id.
        """
        payloads: list[bytes | Unreadable] = []
        ids: list[str] = []
        origins: dict[int, Record] = {}
        free_bytes = BATCH_BYTES
        for _ in range(BATCH_FILES):
            if self._current.is_at_end and not self._open_next():
                break
            is_whole = FORMATS[self._format].is_whole
            if payloads and is_whole != bool(ids):
                break
            if chunk_rows := chunks.chunk_rows(self._options, self._format, self._types):
                if payloads:
                    break
                return self._next_chunk(chunk_rows)
            if FORMATS[self._format].has_rows:
                self._types.warn_of_rows_as_text()
            count = BATCH_RECORDS - len(payloads)
            if self._raw is not None and not self._has_readable_record:
                count = min(count, SAMPLE_RECORDS)
            elif self._raw is not None and len(self._current.raw_runs) < MAX_RAW_RUNS:
                if payloads:
                    break
                if batch := self._next_raw_rows(self._raw):
                    return batch
                count = self._raw.unread_lines or count
            records, size = self._read_records(2, 1 << 62) if is_whole else self._read_records(count, free_bytes)
            self._has_readable_record = self._has_readable_record or bytes in map(type, records)
            origins.update(self._origins(len(payloads)))
            payloads += records
            ids += [encodable(self._current.file)] if is_whole else []
            free_bytes -= size
            if free_bytes <= 0 or len(payloads) >= BATCH_RECORDS:
                break
        else:
            return RecordBatch(payloads, self._position(), ids or None, origins)
        return RecordBatch(payloads, self._position(), ids or None, origins) if payloads else None

    def _next_raw_rows(self, reader: AnyRawReader) -> Batch | None:
        rows, current = reader.read(), self._current
        if rows is None:
            return None
        runs, first = current.raw_runs, current.records
        if runs and sum(runs[-1]) == first:
            runs, first = runs[:-1], runs[-1][0]
        current.records += len(rows)
        current.raw_runs = [*runs, [first, current.records - first]]  # a new list, because positions share the old one
        current.checksum = zlib.crc32(rows.text, current.checksum)
        origins = {0: Record(file=encodable(current.file), line=rows.line)}
        return RecordBatch(cast(Sequence[bytes], rows), self._position(), None, origins)  # the job's reader knows them

    def _next_chunk(self, chunk_rows: int) -> Batch:
        """Read one message with several records, and one for each record among them that is unreadable."""
        assert self._chunks is not None, "a file is open"
        chunk = self._chunks.read(chunk_rows, self._read_block, self._read_parquet_chunk, chunks.payload_of)
        file = encodable(self._current.file)
        origins = {0: Record(file=file, line=chunk.line)} if chunk.messages else {}
        if len(chunk.messages) > 1:  # only the first message is known to begin on the chunk's first line
            origins[1] = Record(file=file)
        return RecordBatch(chunk.messages, self._position(), chunk.ids or None, origins)

    def _read_block(self, count: int, free_bytes: int) -> Block:
        records, _ = self._read_records(count, free_bytes)
        return Block(list(chain.from_iterable(self._lines)), records)

    def _read_parquet_chunk(self, reader: ParquetRows, chunk_rows: int, stop_row: int | None = None) -> Any:
        current = self._current
        table = reader.read_chunk(chunk_rows, chunks.parquet_chunk_bytes(self._options, reader), stop_row)
        if table is not None:
            current.checksum = parquet_checksum.continued(current.checksum, current.records, table)
            current.records += len(table)
        current.is_at_end = table is None or current.records == reader.row_count
        return table

    def _read_records(self, count: int, free_bytes: int) -> tuple[list[bytes | Unreadable], int]:
        """Return up to `count` records of the current file, and their size."""
        records: list[bytes | Unreadable] = []
        size, checksum, crc32 = 0, self._current.checksum, zlib.crc32
        reader, self._lines = self._reader, []
        assert reader is not None, "a file is open"
        for block, block_bytes in read_records(reader, count, free_bytes):
            self._current.is_at_end = not block.records
            self._lines.append(block.lines)
            records += block.records
            size += block_bytes
            for value in raw_bytes_of(as_hashed(reader, block)):
                checksum = crc32(value, checksum + 1)
        self._current.records += len(records)
        self._current.checksum = checksum
        return (add_columns(records, self._constants, self._options.select) if self._constants else records), size

    def _origins(self, first_index: int) -> Iterator[tuple[int, Record]]:
        """Yield the entries of `RecordBatch.records` for the records that were read last."""
        name = encodable(self._current.file)
        next_line = None
        for lines in self._lines:
            is_consecutive = len(lines) > 1 and lines[-1] - lines[0] == len(lines) - 1
            for index, line in enumerate(lines[:1] if is_consecutive else lines, first_index):
                if line != next_line or line is None:
                    yield index, Record(file=name, line=line)
                next_line = line and (lines[-1] if is_consecutive else line) + 1
            first_index += len(lines)

    def _position(self) -> Any:
        if self._current.is_at_end or self._reader is None:
            self._current.mark = NO_MORE_FILES if self._next_file == len(self._files) else None
        else:
            self._current.mark = self._reader.tell()
        position = msgspec.structs.asdict(self._current)
        if not self._current.raw_runs:  # release 0.16.0 can then continue the job
            del position["raw_runs"]
        return position

    def _open_next(self, *, use_hints: bool = True) -> bool:
        if self._next_file == len(self._files):
            return False
        file, current = self._files[self._next_file], self._current
        current.earlier_checksum = files_checksum(
            self._files[current.earlier_files : self._next_file], current.earlier_checksum
        )
        current.earlier_files = self._next_file
        self._next_file += 1
        current.file, current.version, current.records, current.checksum, current.is_at_end = (
            file.name,
            self._version(file) + ("" if file.name == self._old_file else _WITH_CONVENTIONS),
            0,
            0,
            False,
        )
        current.raw_runs, self._has_readable_record = [], False
        self._stack.close()
        self._prepare_file(self._next_file - 1)
        fields = self._hinted_fields if use_hints else dict
        conventions = None if file.name == self._old_file else self._surveys.conventions
        request = OpenRequest(
            self._location,
            file.name,
            self._options,
            self._types,
            fields,
            self._stack,
            None,
            conventions,
            self._surveys.survey,
        )
        self._reader, self._format = open_reader(request)
        self._constants = self._partitions.columns_of(request, self._format, getattr(self._reader, "header", ()))
        if use_hints and (header := header_of(request, self._reader, self._constants)):
            self._surveys.choose_first(header)
            check_renamed(request, self._reader, header)
            self._surveys.headers.add([header])
        checks = FrameChecks(self._location.url, self._reader, self._types)
        self._chunks = chunks.ChunkReader(
            file.name, self._reader, self._format, self._options, self._constants, self._types, checks
        )
        self._raw = None
        if self.may_return_raw_rows and not self._constants:
            self._raw = (
                RawCsvReader.of(request, self._reader)
                or RawJsonLinesReader.of(request, self._reader)
                or RawParquetReader.of(request, self._reader)
            )
        return True

    def _prepare_file(self, index: int) -> None:
        """Give the location the content of a file that is about to be opened, if it has been read ahead."""
        location, file = self._location, self._files[index]
        location.downloaded = {}
        if self._read_ahead is None:
            max_bytes = small_file_bytes(selects_columns=bool(self._options.select))
            self._read_ahead = ReadAhead(location, self._files, self._download, max_bytes)
        taken = self._read_ahead.take(index)
        if taken is not None and (taken.is_fresh or is_current(location, file)):
            location.downloaded = {file.name: taken.value}

    def _download(self, file: FileInfo) -> bytes:
        return download(self._location, file, 0, file.size or 0)

    def _version(self, file: FileInfo) -> str:
        return f"{content_version(file)} {zlib.crc32(ascii(self._options).encode())}"

    def _restore(self, position: Any) -> Batch | None:
        """List the files and seek to `position`. If the file that `position` points into has been deleted, return a
        batch with one `Unreadable` record that reports the deletion.
        """
        self._current, self._reader = Position(), None
        files = self._location.list_input() if self._unused_listing is None else self._unused_listing
        self._files, self._unused_listing = files, None
        saved = self._load_position(position)
        check_not_vacuumed(self._location, files, lambda name: (name, True) > (saved.file, saved.is_at_end))
        if not files:
            self._check_empty_listing(saved, is_new=position is None, is_done=saved.mark == NO_MORE_FILES)
        self._partitions = Partitions([file.name for file in files])
        earlier = [file for file in files if file.name < saved.file]
        self._check_earlier(earlier, saved)
        self._next_file = len(earlier)
        listed_at = max([saved.listed_at, *(file.changed_at for file in files)])
        self._current = msgspec.structs.replace(
            saved,
            is_at_end=True,
            earlier_files=len(earlier),
            earlier_checksum=files_checksum(earlier),
            listed_at=listed_at,
        )
        if self._next_file < len(files) and files[self._next_file].name == saved.file:
            self._continue_file(saved)
        elif not saved.is_at_end:
            removed = Unreadable(f"{saved.file} was removed after its first {saved.records} records had been read")
            return Batch([removed], self._position())
        return None

    def _load_position(self, stored: Any) -> Position:
        """Decode a position of any release. The job cannot upgrade it, because another source may have wrapped it."""
        position = Position(**stored or {})
        if self._location.is_http:  # 0.3.0 stored the name with its query string
            position.file = position.file.partition("?")[0]
        return position

    def _check_empty_listing(self, saved: Position, *, is_new: bool, is_done: bool) -> None:
        progress = None if is_done else f"the job has read {self._location.url} only up to {saved.file}"
        check_empty_listing(self._location, saved.file, is_new=is_new, progress=progress)

    def _check_earlier(self, earlier: list[FileInfo], saved: Position) -> None:
        if files_checksum(earlier) == saved.earlier_checksum:
            return
        newer = [file.name for file in earlier if file.changed_at > saved.listed_at]
        if newer or len(earlier) >= saved.earlier_files:  # otherwise, finished files were only removed
            raise JobChanged(
                f"{', '.join(newer[:3]) or 'a file'} in {self._location.url} was added or changed after the job had "
                f"read up to {saved.file}: undo that, or give new files names that sort later"
            )

    def _continue_file(self, saved: Position) -> None:
        is_unchanged = saved.version.removesuffix(_WITH_CONVENTIONS) == self._version(self._files[self._next_file])
        if is_unchanged and saved.is_at_end:
            self._next_file += 1
            return
        if saved.records and not saved.version.endswith(_WITH_CONVENTIONS):
            self._old_file = saved.file
            is_unchanged &= self._options.encoding is None  # that release may have overruled the option
        self._open_next()
        if is_unchanged and saved.mark is not None and self._reader is not None:
            self._reader.seek(saved.mark)
            self._current.records, self._current.checksum = saved.records, saved.checksum
            self._current.raw_runs = saved.raw_runs
            return
        if not self._skip_to(saved) and not self._matches_without_hints(saved):
            raise JobChanged(
                f"the first {saved.records} records of {self._location.root}{saved.file} have changed since the job "
                f"read them: restore the file, and the options with which it was read"
            )
        if FORMATS[self._format].is_whole and saved.records:
            self._current.is_at_end = True

    def _skip_to(self, saved: Position) -> bool:
        """Skip the records that an earlier run has read, and return whether they are the same."""
        for first, count in saved.raw_runs:
            self._skip_records(first)
            self._skip_raw_rows(first + count)
        self._current.raw_runs = saved.raw_runs
        self._skip_records(parquet_checksum.json_rows_in(saved.checksum, saved.records))
        reader = self._reader
        while self._current.records < saved.records and not self._current.is_at_end and isinstance(reader, ParquetRows):
            self._read_parquet_chunk(reader, BATCH_RECORDS, saved.records)
        return (self._current.records, self._current.checksum) == (saved.records, saved.checksum)

    def _skip_records(self, stop: int) -> None:
        while self._current.records < stop and not self._current.is_at_end:
            self._read_records(min(stop - self._current.records, BATCH_RECORDS), BATCH_BYTES)

    def _skip_raw_rows(self, stop: int) -> None:
        current, reader = self._current, self._reader
        while current.records < stop and not current.is_at_end and isinstance(reader, CsvRows | Lines | ParquetRows):
            count, text = _read_text(reader, min(stop - current.records, BATCH_RECORDS))
            current.checksum = zlib.crc32(text, current.checksum)
            current.records += count
            current.is_at_end = not count

    def _matches_without_hints(self, saved: Position) -> bool:
        """Like `_skip_to`, for records that the earlier run sent as strings, before the function had its type hints."""
        self._next_file -= 1
        self._open_next(use_hints=False)
        is_same = self._skip_to(saved)
        self._next_file -= 1
        self._open_next()
        self._skip_to(saved)
        return is_same


def _read_text(reader: CsvRows | Lines | ParquetRows, count: int) -> tuple[int, bytes]:
    """Read up to `count` records. Returns their number, and the text that they have as `RawRows`."""
    if isinstance(reader, CsvRows):
        lines = reader.text.read_lines(count, BATCH_BYTES)
        return len(lines), "".join(lines).encode(errors="surrogatepass")
    records = reader.read(count, BATCH_BYTES).records
    return len(records), join_lines(raw_bytes_of(records))


def content_version(file: FileInfo) -> str:
    """Return the part of a position's version that does not depend on the options."""
    return f"{file.size} {file.changed_at}{file.etag}"


def files_checksum(files: list[FileInfo], checksum: int = 0) -> int:
    for file in files:
        checksum = zlib.crc32(ascii((file.name, file.size)).encode(), checksum)
    return checksum
