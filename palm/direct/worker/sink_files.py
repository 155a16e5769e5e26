"""Writes the results of an attempt to the hidden directory of one sink.

Every file has a name of its own attempt, with a suffix that no reader's glob matches. Only the client publishes it.
"""

from __future__ import annotations

import io
import os
import re
from functools import partial
from operator import methodcaller
from typing import Any, BinaryIO, Callable

from palm.connectors.files.csv_writer import CsvWriter
from palm.connectors.files.file_sink import OPENED_MARKER, file_name_for
from palm.connectors.files.writers import encode_lines, write_file
from palm.direct.messages import Answer, Target
from palm.direct.splits import WrittenFile
from palm.direct.worker.allowed import AllowedFiles
from palm.direct.worker.flat_rows import Fields
from palm.direct.worker.ranges import Rows
from palm.errors import BadRequest
from palm.named_jobs.connector import Output
from palm.named_jobs.job_types import JobTypes

FILE_BYTES = 16 << 20
"""The size of the results in memory at which a file is written."""

_SCRATCH = re.compile(r"\.palm-\w+-\w+")
_ARROW_TYPES = {bool: "bool", int: "int64", float: "double", str: "string"}


class SinkFiles:
    """Writes the files of one attempt for one sink. Raises OSError unless it sees the client's hidden directory."""

    def __init__(self, index: int, target: Target, allowed: AllowedFiles, types: JobTypes, answer: Answer) -> None:
        self.index = index
        self.target = target
        self._types = types
        self._answer = answer
        self.location = allowed.locate(target.url, is_output=True)
        if not _SCRATCH.fullmatch(target.scratch):
            raise BadRequest(f"{target.scratch!r:.80} is not the hidden directory of a job")
        allowed.check_name(target.url, self.location, target.scratch)
        self._check_scratch()
        self._is_folder = "{id}" in self.location.pattern
        self._is_parquet_folder = self._is_folder and target.format == "parquet"
        self._schema: Any = None
        if target.schema is not None:
            from palm.connectors.files.parquet_writer import load_schema  # imports pyarrow

            self._schema = load_schema(target.schema)
        self._pieces: list[Any] = []
        """The lines or Arrow tables of the next file."""
        self._size_bytes = 0
        self._first_rows: Rows | None = None

    def begin(self, rows: Rows) -> None:
        """Say which rows the next results come from. A file is named after its first row."""
        if not self._pieces:
            self._first_rows = rows

    def add(self, output: Output) -> None:
        """Raises ResultRejected, and adds nothing, if a result does not fit."""
        if self.target.format == "whole":
            self._write_whole_files(output)
            return
        lines = encode_lines(output, self.target.format)
        if not self._is_parquet_folder:
            self._append([lines], len(lines))
            return
        from palm.connectors.files.parquet_writer import folder_tables  # imports pyarrow

        schema, tables = folder_tables(self._schema, lines, output.types, self._types)
        if self._schema is not None and schema != self._schema:
            self.flush()
        self._schema = schema
        self._append(tables, sum(table.nbytes for table in tables))

    def add_flat(self, fields: Fields, blocks: list[Rows]) -> bool:
        """Add flat results without JSON, if they have exactly the columns of a Parquet folder. Returns whether so."""
        if not self._is_parquet_folder:
            return False
        import pyarrow

        schema = pyarrow.schema([(name, _ARROW_TYPES[field.cls]) for name, field in fields.items()])
        if self._schema is not None and not schema.equals(self._schema, check_metadata=True):
            return False
        self._schema = schema
        columns = []
        for index, arrow_type in enumerate(schema.types):
            cells = [rows.result_cells[index :: len(fields)] for rows in blocks]
            columns.append(pyarrow.chunked_array(cells, arrow_type))
        table = pyarrow.Table.from_arrays(columns, schema=schema)
        self._append([table], table.nbytes)
        return True

    def flush(self) -> None:
        pieces = self._pieces
        if not pieces:
            return
        assert self._first_rows is not None, "`begin` comes first"
        self._pieces = []
        self._size_bytes = 0
        compress_as = self.location.pattern if self._is_folder else ""  # the client compresses a single file
        name = self.write(partial(self._write_pieces, pieces), compress_as)
        schema = self._schema.serialize().to_pybytes() if self._is_parquet_folder else None
        id = file_id(self._first_rows, len(self._answer.files), name)
        self._answer.files.append(WrittenFile(self.index, name, id, schema))

    def write(self, write: Callable[[BinaryIO], object], compress_as: str = "") -> str:
        """Write a new file in the hidden directory, and return its name there."""
        self._check_scratch()  # a worker that was frozen must not create the directory of a finished job again
        name = f"{os.urandom(8).hex()}.attempt"
        scratch = self.target.scratch
        with self.location.open_for_writing(f"{scratch}/{name}", scratch, compress_as=compress_as) as file:
            write(file)
        return name

    def _write_whole_files(self, output: Output) -> None:
        pattern = self.location.pattern
        for id in output.ids:
            file_name_for(pattern, id)  # rejects an id before any file is written
        for id, payload in output:
            name = self.write(methodcaller("write", payload), pattern.replace("{id}", id))
            self._answer.files.append(WrittenFile(self.index, name, id))

    def _check_scratch(self) -> None:
        if not self.location.exists(f"{self.target.scratch}/{OPENED_MARKER}"):
            raise FileNotFoundError(
                f"the worker does not see the directory that the client has created for {self.location.url}: use a "
                "disk or bucket that they share"
            )

    def _append(self, pieces: list[Any], size_bytes: int) -> None:
        self._pieces += pieces
        self._size_bytes += size_bytes
        if self._size_bytes >= FILE_BYTES:
            self.flush()

    def _write_pieces(self, pieces: list[Any], file: BinaryIO) -> None:
        if self._is_parquet_folder:
            from palm.connectors.files.parquet_writer import write_tables  # imports pyarrow

            write_tables(file, pieces[0].schema, pieces)
        elif self._is_folder:
            csv = CsvWriter(self.target.delimiter, spreadsheet=self.target.spreadsheet)
            parts = [partial(io.BytesIO, lines) for lines in pieces]
            write_file(file, self.target.format, parts, types=self._types.result(), csv=csv)
        else:  # the client merges these lines, like its own parts
            file.writelines(pieces)


def file_id(first_rows: Rows, number: int, name: str) -> str:
    """Return a unique id for an attempt's file. Ids sort in the order of the input."""
    return f"{first_rows.range.number:07}-{first_rows.lines[0]:011}-{number:04}-{name[:8]}"
