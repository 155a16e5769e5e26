"""Writes the results of a split to the hidden directory of each sink, and collects the rows that have failed.

Every file has a name of its own attempt, with a suffix that no reader's glob matches. Only the client publishes it.
"""

from __future__ import annotations

import io
import os
import re
from functools import partial
from itertools import chain
from operator import methodcaller
from typing import Any, BinaryIO, Callable, NamedTuple, Sequence

import msgspec

from palm.connectors.files.csv_writer import CsvWriter
from palm.connectors.files.direct.allowed import AllowedFiles
from palm.connectors.files.direct.calls import FLAT, Outcome, classes_of
from palm.connectors.files.direct.flat_rows import Fields
from palm.connectors.files.direct.ranges import Rows
from palm.connectors.files.direct.splits import Answer, Failed, FailedRow, Target, WrittenFile
from palm.connectors.files.file_sink import OPENED_MARKER, file_name_for
from palm.connectors.files.writers import encode_lines, write_file
from palm.errors import BadRequest, ResultRejected
from palm.named_jobs.connector import Output
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.outbox import MAX_OUTPUT_BYTES
from palm.named_jobs.records import escape_for_storage, result_ids
from palm.named_jobs.row_values import restore_numbers
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.declared import StringForm

FILE_BYTES = 16 << 20
"""The size of the results in memory at which a file is written."""

BATCH_ROWS = 8192
"""The number of rows whose results are converted together, unless they reach `MAX_OUTPUT_BYTES` first."""

FULL_ANSWER_ENTRIES, FULL_ANSWER_BYTES = 4096, 8 << 20
"""The number of failures and files, and the size of the failures, at which a split should end early."""

_SCRATCH = re.compile(r"\.palm-\w+-\w+")
_ARROW_TYPES = {bool: "bool", int: "int64", float: "double", str: "string"}


class _Message(NamedTuple):
    rows: Rows
    number: int
    results: Sequence[bytes]


class Outputs:
    """Adds the outcomes of one split to its answer.

    Attributes:
        flat_fields: The fields of the flat results.
    """

    def __init__(self, answer: Answer, sinks: list[SinkFiles], types: JobTypes, form: StringForm) -> None:
        self.flat_fields: Fields = {}
        self._answer, self._sinks, self._types, self._form = answer, sinks, types, form
        self._is_untyped = bool(sinks) and types.has_untyped_results()
        self._blocks: list[tuple[Rows, Sequence[int], list[Any]]] = []
        """The results that wait to be converted, with the index of each one's row."""
        self._waiting_rows = self._waiting_bytes = self._failure_bytes = 0

    @property
    def is_full(self) -> bool:
        entries = len(self._answer.failures) + len(self._answer.files)
        return entries >= FULL_ANSWER_ENTRIES or self._failure_bytes >= FULL_ANSWER_BYTES

    def add(self, rows: Rows, outcomes: list[Outcome]) -> None:
        indexes: Sequence[int] = range(len(outcomes))
        results: list[Any] = outcomes
        classes = classes_of(outcomes)
        if not classes <= {tuple, bytes, list}:
            for index, outcome in enumerate(outcomes):
                if isinstance(outcome, Unreadable | Failed):
                    self._fail(rows, index, outcome)
            indexes = [index for index in indexes if isinstance(outcomes[index], tuple | bytes | list)]
            results = [outcomes[index] for index in indexes]
        self._answer.delivered += len(results)
        if not (self._sinks and results) or classes == {list} and not any(results):
            return
        self._blocks.append((rows, indexes, results))
        self._waiting_rows += len(results)
        self._waiting_bytes += rows.size_bytes
        if classes != {tuple}:
            self._waiting_bytes += sum(map(len, chain.from_iterable(one for one in results if type(one) is list)))
            self._waiting_bytes += sum(map(len, results))
        if self._waiting_rows >= BATCH_ROWS or self._waiting_bytes >= MAX_OUTPUT_BYTES:
            self._convert()

    def finish(self) -> None:
        self._convert()
        for sink in self._sinks:
            sink.flush()

    def _fail(self, rows: Rows, index: int, cause: Unreadable | Failed | dict[int, str]) -> None:
        record = rows.records[index]
        row = FailedRow(
            rows.id_of(index),
            rows.file or None,
            rows.lines[index] or None,
            record.raw if isinstance(record, Unreadable) else record,
            escape_for_storage(cause.reason) if isinstance(cause, Unreadable) else None,
            cause if isinstance(cause, Failed) else None,
            cause if isinstance(cause, dict) else {},
        )
        self._answer.failures.append(row)
        self._failure_bytes += len(row.payload) + (len(row.failed.failure) if row.failed else 0)

    def _convert(self) -> None:
        blocks, self._blocks, self._waiting_rows, self._waiting_bytes = self._blocks, [], 0, 0
        sinks, flat_rows = self._sinks, sum(ends.count(FLAT) for _, _, ends in blocks)
        for sink in sinks if blocks else ():
            sink.begin(blocks[0][0])
        if flat_rows and flat_rows == sum(len(ends) - ends.count([]) for _, _, ends in blocks):
            sinks = [sink for sink in sinks if not sink.add_flat(self.flat_fields, [rows for rows, _, _ in blocks])]
        messages = []
        for rows, indexes, ends in blocks if sinks else ():
            cells = iter(rows.result_cells)
            for index, end in zip(indexes, ends, strict=True):
                if end is FLAT:
                    end = msgspec.json.encode(dict(zip(self.flat_fields, cells, strict=False)))
                if end != []:
                    messages.append(_Message(rows, index, self._payloads_of(rows, index, end)))
        if not messages:
            return
        if self._is_untyped:
            self._types.add_results([payload for message in messages for payload in message.results])
        reasons: dict[int, dict[int, str]] = {}
        for sink in sinks:
            for number, reason in self._add_isolating(sink, messages, 0):
                reasons.setdefault(number, {})[sink.index] = reason
        for number in sorted(reasons):
            self._fail(messages[number].rows, messages[number].number, reasons[number])
        self._answer.delivered -= len(reasons)

    def _payloads_of(self, rows: Rows, index: int, result: Any) -> Sequence[bytes]:
        results: list[bytes] = [result] if type(result) is bytes else result
        if self._is_untyped and rows.file:  # as in `palm.named_jobs.sender.send_all`
            payload = rows.records[index]
            if isinstance(payload, bytes) and payload.startswith(b"{") and self._types.may_lose_digits(payload):
                return [restore_numbers(one, payload, self._types.source) for one in results]
        return results

    def _add_isolating(self, sink: SinkFiles, messages: list[_Message], first: int) -> list[tuple[int, str]]:
        """Add the results that the sink accepts. Returns the reason for each other message, numbered from `first`."""
        payloads = [payload for message in messages for payload in message.results]
        ids: list[str] = []
        if sink.target.format == "whole":
            ids = [id for rows, index, results in messages for id in result_ids(rows.id_of(index), len(results))]
        try:
            sink.add(Output("", ids, payloads, self._form, self._types.result()))
            return []
        except ResultRejected as error:
            if len(messages) == 1:
                return [(first, escape_for_storage(f"{sink.target.description} rejected a result: {error}"))]
        half = len(messages) // 2
        rejected = self._add_isolating(sink, messages[:half], first)
        return rejected + self._add_isolating(sink, messages[half:], first + half)


class SinkFiles:
    """Writes the files of one attempt for one sink. Raises OSError unless it sees the client's hidden directory."""

    def __init__(self, index: int, target: Target, allowed: AllowedFiles, types: JobTypes, answer: Answer) -> None:
        self.index, self.target, self._types, self._answer = index, target, types, answer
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
            for id in output.ids:
                file_name_for(self.location.pattern, id)
            for id, payload in output:
                name = self.write(methodcaller("write", payload), self.location.pattern.replace("{id}", id))
                self._answer.files.append(WrittenFile(self.index, name, id))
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

        schema = pyarrow.schema([(name, _ARROW_TYPES[cls]) for name, (cls, _) in fields.items()])
        if self._schema is not None and not schema.equals(self._schema, check_metadata=True):
            return False
        self._schema = schema
        columns = [
            pyarrow.chunked_array([rows.result_cells[index :: len(fields)] for rows in blocks], arrow_type)
            for index, arrow_type in enumerate(schema.types)
        ]
        table = pyarrow.Table.from_arrays(columns, schema=schema)
        self._append([table], table.nbytes)
        return True

    def flush(self) -> None:
        pieces, self._pieces, self._size_bytes = self._pieces, [], 0
        if pieces:
            assert self._first_rows is not None, "`begin` comes first"
            name = self.write(partial(self._write_pieces, pieces), self.location.pattern if self._is_folder else "")
            schema = self._schema.serialize().to_pybytes() if self._is_parquet_folder else None
            id = file_id(self._first_rows, len(self._answer.files), name)
            self._answer.files.append(WrittenFile(self.index, name, id, schema))

    def write(self, write: Callable[[BinaryIO], object], compress_as: str = "") -> str:
        """Write a new file in the hidden directory, and return its name there."""
        self._check_scratch()  # a worker that was frozen must not create the directory of a finished job again
        name, scratch = f"{os.urandom(8).hex()}.attempt", self.target.scratch
        with self.location.open_for_writing(f"{scratch}/{name}", scratch, compress_as=compress_as) as file:
            write(file)
        return name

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
