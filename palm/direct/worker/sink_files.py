"""Writes the results of an attempt to the hidden directory of one sink.

Every file has a name of its own attempt, with a suffix that no reader's glob matches. Only the client publishes it.
"""

from __future__ import annotations

import io
import re
from functools import partial
from operator import methodcaller
from typing import Any, BinaryIO, Callable, Iterable, Iterator

from palm.connectors.files.formats.csv_format import column_names
from palm.connectors.files.formats.csv_writer import CsvWriter
from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.interfaces import Content
from palm.connectors.files.formats.line_batches import batches_of_lines
from palm.connectors.files.formats.result_tables import has_tables
from palm.connectors.files.formats.unstorable import StorableCheck
from palm.connectors.files.formats.writers import encode_lines, write_file
from palm.connectors.files.sink.folder_layout import file_name_for
from palm.connectors.files.sink.index_check import IndexCheck
from palm.connectors.files.sink.partitioning import Partitioner
from palm.direct.messages import Answer, Target
from palm.direct.splits import WrittenFile
from palm.direct.worker.attempt_files import AttemptFiles, NewFile
from palm.direct.worker.file_access import FileAccess
from palm.direct.worker.partition_buffer import PartitionBuffer
from palm.direct.worker.ranges import Rows
from palm.errors import BadRequest
from palm.named_jobs.connector import Output
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import ColumnType
from palm.payloads.flat_types import Fields

FILE_BYTES = 16 << 20
"""The size of the results in memory at which a file is written."""

TABLE_FILE_FACTOR = 4
"""How many times as large a file of returned tables is. They are so quick to write that the fixed cost of a file, for
its encodings, dictionaries and sync, would be a tenth of the job.
"""

LARGE_BUFFER_BYTES = 64 << 20
LARGE_BUFFER_UPLOADS = 10
"""How many partitions of a large buffer are uploaded at once. Each upload holds its file in memory."""

_SCRATCH = re.compile(r"\.palm-\w+-\w+")


class SinkFiles:
    """Writes the files of one attempt for one sink. Raises OSError unless it sees the client's hidden directory."""

    def __init__(self, index: int, target: Target, access: FileAccess, types: JobTypes, answer: Answer) -> None:
        self.index = index
        self.target = target
        self._types = types
        self._answer = answer
        self.location = access.locate_sink(index, target.url)
        if not _SCRATCH.fullmatch(target.scratch):
            raise BadRequest(f"{target.scratch!r:.80} is not the hidden directory of a job")
        access.check_name(target.url, self.location, target.scratch)
        self._files = AttemptFiles(self.location, target.scratch)
        self._index_check = IndexCheck(self.location.url, target.format, types)
        self._is_folder = "{id}" in self.location.pattern
        self.is_parquet_folder = self._is_folder and target.format == "parquet"
        self._has_table_files = self.is_parquet_folder and types.returns_tables()
        self._file_bytes = FILE_BYTES
        if self._has_table_files:
            self._file_bytes *= TABLE_FILE_FACTOR
        self._schema = _load_schema(target.schema)
        self._earlier_floats = _load_schema(target.earlier_floats)
        self._partitioner = None
        if target.partition_by:
            self._partitioner = Partitioner(target.partition_by, self.location, target.format)
        self._pieces: list[Any] = []
        """The lines or the Arrow tables of the next file, unless the sink has partitions."""
        self._size_bytes = 0
        self._buffer: PartitionBuffer | None = None
        """The results of the next files, if the sink has partitions."""
        self._header: list[str] = []
        self._first_rows: Rows | None = None
        self._whole_files: list[NewFile] = []
        """The results that wait to be written together, if each gets a file."""

    @property
    def has_settled_schema(self) -> bool:
        """Whether the results so far have given each column of the Parquet folder its final type."""
        from palm.connectors.files.formats.table_schema import written_schema  # imports pyarrow

        return self._schema is not None and self._schema.equals(written_schema(self._schema), check_metadata=True)

    def begin(self, rows: Rows) -> None:
        """Say which rows the next results come from. A file is named after its first row."""
        if not self._pieces and self._buffer is None:
            self._first_rows = rows

    def add(self, output: Output) -> None:
        """Raises ResultRejected, and adds nothing, if a result does not fit."""
        if FORMATS[self.target.format].is_whole:
            self._add_whole_files(output)
        elif self.is_parquet_folder or self.target.format == "parquet" and has_tables(output.payloads):
            self._add_as_tables(output)
        elif lines := encode_lines(output, self.target.format, self.target.partition_by):  # empty tables have none
            if self.target.format == "parquet":
                StorableCheck(output.types).check(lines)
            self._add_lines(lines, output.types)
        self._index_check.check(output.payloads)

    def add_flat(self, fields: Fields, blocks: list[Rows]) -> bool:
        """Add flat results without JSON, if they have exactly the columns of a Parquet folder. Returns whether so."""
        if not self.is_parquet_folder:
            return False
        from palm.connectors.files.sink.flat_results import fit_flat_results  # imports pyarrow

        columns: dict[str, list[Any]] = {name: [] for name in fields}
        for rows in blocks:
            for index, column in enumerate(columns.values()):
                column += rows.result_cells[index :: len(fields)]
        fitted = fit_flat_results(fields, columns, self._schema, self._types.result(), self._partitioner)
        if fitted is not None:
            self._add_tables(*fitted)
        return fitted is not None

    def flush(self) -> None:
        self._files.create(self._whole_files)
        self._whole_files = []
        pieces, buffer = self._pieces, self._buffer
        self._pieces = []
        self._size_bytes = 0
        self._buffer = None
        are_tables = self.is_parquet_folder or bool(pieces) and not isinstance(pieces[0], bytes)
        names: dict[str, str] = {}
        if buffer is not None:
            names = self._write_partitions(buffer)
        elif pieces:
            names = {"": self._write_pieces(pieces, are_tables=are_tables)}
        for number, (partition, name) in enumerate(names.items(), 1):
            assert self._first_rows is not None, "`begin` comes first"
            id = file_id(self._first_rows, len(self._answer.files), name)
            is_last = number == len(names)  # it carries the schema that they share
            schema = self._schema.serialize().to_pybytes() if are_tables and is_last else None
            self._answer.files.append(WrittenFile(self.index, name, id, schema, partition))

    def write(self, write: Callable[[BinaryIO], object], compress_as: str = "") -> str:
        """Write a new file in the hidden directory, and return its name there."""
        name = self._files.new_name()
        self._files.create([NewFile(name, write, compress_as)])
        return name

    def sync(self) -> None:
        """Wait until all files are on disk, as they must be before the answer names them."""
        self._files.sync()

    # -- collecting ---------------------------------------------------------------------------------------------------

    def _add_whole_files(self, output: Output) -> None:
        pattern = self.location.pattern
        for id in output.ids:
            file_name_for(pattern, id)  # rejects an id before any file is added
        for id, payload in output:
            name = self._files.new_name()
            self._whole_files.append(NewFile(name, methodcaller("write", payload), pattern.replace("{id}", id)))
            self._size_bytes += len(payload)
            self._answer.files.append(WrittenFile(self.index, name, id))
        # Large results arrive one or two at a time, which would be too few uploads at once.
        if len(self._whole_files) >= self.location.max_requests or self._size_bytes >= self._file_bytes:
            self.flush()

    def _add_lines(self, lines: bytes, types: ColumnType) -> None:
        if self._partitioner is None:
            self._append([lines], len(lines))
            return
        partitioned = self._partitioner.split_lines(lines, types)
        if FORMATS[self.target.format].has_header:
            self._header = column_names([partitioned.lines], self._header)
        buffer = self._open_buffer()
        buffer.add_lines(partitioned)
        if buffer.is_full:
            self.flush()

    def _add_as_tables(self, output: Output) -> None:
        from palm.connectors.files.sink.fitting import fit_results  # imports pyarrow

        fitted = fit_results(
            output,
            self._schema,
            self._types,
            self._partitioner,
            earlier_floats=self._earlier_floats,
            are_own=self._types.returns_tables(),
        )
        if fitted is not None:
            self._add_tables(*fitted)

    def _add_tables(self, schema: Any, tables: list[Any], partitions: list[Any]) -> None:
        """Add tables that fit the sink's new `schema`. `partitions` is as for `group_tables`, if the sink has any."""
        if self._schema is not None and schema != self._schema:
            self.flush()
        self._schema = schema
        if self._partitioner is None:
            # `nbytes` is much slower, and differs only for slices, which these are not.
            self._append(tables, sum(table.get_total_buffer_size() for table in tables))
            return
        buffer = self._open_buffer()
        buffer.add_tables(tables, partitions)
        if buffer.is_full:
            self.flush()

    def _open_buffer(self) -> PartitionBuffer:
        if self._buffer is None:
            self._buffer = PartitionBuffer()
        return self._buffer

    def _append(self, pieces: list[Any], size_bytes: int) -> None:
        if self._pieces and type(pieces[0]) is not type(self._pieces[0]):  # a part has either lines or tables
            self.flush()
        self._pieces += pieces
        self._size_bytes += size_bytes
        if self._size_bytes >= self._file_bytes:
            self.flush()

    # -- writing ------------------------------------------------------------------------------------------------------

    def _write_partitions(self, buffer: PartitionBuffer) -> dict[str, str]:
        """Write a file for each partition, and return its name by its partition."""
        read = buffer.read_tables if self.is_parquet_folder else buffer.read_lines
        files = {}
        for partition in buffer.seal():
            write = partial(self._write_records, partial(read, partition))
            files[partition] = NewFile(self._files.new_name(), write, self.location.pattern)
        max_at_once = LARGE_BUFFER_UPLOADS if buffer.size_bytes > LARGE_BUFFER_BYTES else self.location.max_requests
        self._files.create(list(files.values()), max_at_once)
        buffer.close()
        return {partition: file.name for partition, file in files.items()}

    def _write_pieces(self, pieces: list[Any], *, are_tables: bool) -> str:
        if self._has_table_files:
            import pyarrow

            pieces = [pyarrow.concat_tables(pieces)]  # for one row group, which builds each dictionary only once
        if self._is_folder:
            return self.write(partial(self._write_records, lambda: pieces), self.location.pattern)
        # The client merges these parts like its own, and compresses the single file.
        if are_tables:
            from palm.connectors.files.sink.table_parts import write_part  # imports pyarrow

            return self.write(partial(write_part, tables=pieces))
        return self.write(methodcaller("writelines", pieces))

    def _write_records(self, read_pieces: Callable[[], Iterable[Any]], file: BinaryIO) -> None:
        if self.is_parquet_folder:
            from palm.connectors.files.formats.parquet_writer import write_tables  # imports pyarrow
            from palm.connectors.files.formats.table_schema import written_schema

            write_tables(file, written_schema(self._schema), read_pieces())
            return
        content = Content(
            read_batches=lambda: _batches_of(read_pieces()),
            types=self._types.result(),
            csv=CsvWriter(
                self.target.delimiter, spreadsheet=None if self.target.is_spreadsheet_unset else self.target.spreadsheet
            ),
            dicts=self._types.dict_columns(),
            columns=self._header,
            has_all_columns=bool(self._header),
        )
        write_file(file, self.target.format, content)


def _load_schema(serialized: bytes | None) -> Any:
    if serialized is None:
        return None
    from palm.connectors.files.formats.parquet_writer import load_schema  # imports pyarrow

    return load_schema(serialized)


def _batches_of(pieces: Iterable[bytes]) -> Iterator[bytes]:
    for lines in pieces:
        yield from batches_of_lines([partial(io.BytesIO, lines)])


def file_id(first_rows: Rows, number: int, name: str) -> str:
    """Return a unique id for an attempt's file. Ids sort in the order of the input."""
    return f"{first_rows.range.number:07}-{first_rows.lines[0]:011}-{number:04}-{name[:8]}"
