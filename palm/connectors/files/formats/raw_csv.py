"""Cuts a CSV file into `RawRows`, and parses them later, in any process, as the file's own reader would have."""

from __future__ import annotations

import io
from dataclasses import replace
from typing import Any, NoReturn, Sequence

import msgspec
from msgspec import Struct

from palm.connectors.files.formats.checked_records import checked_records
from palm.connectors.files.formats.conventions import Conventions, SurveyNeeded
from palm.connectors.files.formats.csv_rows import CsvRows, FileDecisions
from palm.connectors.files.formats.interfaces import OpenRequest, Reader
from palm.connectors.files.formats.portable import Conclusions, can_encode, decode_options, encode_options
from palm.connectors.files.formats.text import TextFile
from palm.core.limits import MAX_JSON_RATIO
from palm.core.route import Stage
from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field, FunctionColumns

MAX_CHARS, MAX_ROWS = 1 << 18, 8192
"""About the most that is read at once. Its columns then suit a CPU's cache."""

MAX_IDLE_PARSERS = 8
"""Enough for the files of several jobs. Creating a parser takes as long as parsing hundreds of rows."""


class Layout(Struct, frozen=True, kw_only=True):
    """Everything that decides how a file's lines are read. Journals store it, so a new field needs a default.

    Attributes:
        options: The result of `encode_options`, with the file's delimiter and the names of its columns.
        fields: Those of the function's fields that the file has.
        separators: The decimal separators of the job's other files.
        source_types: `JobTypes.source`.
    """

    file: bytes
    options: dict[str, Any]
    fields: dict[str, Field]
    conclusions: Conclusions
    separators: list[str]
    source_types: Any
    max_payload_bytes: int


class RawCsvReader:
    """Reads those passages of an open file that need not be parsed at once."""

    def __init__(self, request: OpenRequest, reader: CsvRows) -> None:
        self._request = request
        self._reader = reader

    @classmethod
    def of(cls, request: OpenRequest, reader: Reader) -> RawCsvReader | None:
        """Return None unless the job takes raw rows, and the file is large enough to gain from them."""
        if not request.types.max_raw_payload_bytes or not isinstance(reader, CsvRows):
            return None
        is_small = reader.text.is_sample_complete
        return None if is_small or not can_encode(request.options) else cls(request, reader)

    @property
    def unread_lines(self) -> int:
        """The number of lines that `read` has left to the file's reader."""
        return self._reader.text.unread_lines

    def read(self) -> RawRows | None:
        """Return None if the file's reader must read the next rows."""
        reader = self._reader
        line = reader.text.line_number + 1
        text = reader.read_unparsed(min(MAX_CHARS, MAX_ROWS * reader.line_chars))
        return RawRows(self._layout(), line, reader.text.line_number + 1 - line, text.encode()) if text else None

    def _layout(self) -> bytes:
        request, options = self._request, self._reader.settings()
        hinted = request.hinted_fields()
        layout = Layout(
            file=request.name.encode(errors="surrogatepass"),
            options=encode_options(replace(options, nulls=sorted(options.nulls))),
            fields={name: hinted[name] for name in options.columns or () if name in hinted},
            conclusions=Conclusions.of(self._reader.decisions),
            separators=sorted(request.conventions.separators if request.conventions else ()),
            source_types=request.types.source,
            max_payload_bytes=request.types.max_raw_payload_bytes,
        )
        return msgspec.msgpack.encode(layout)


class _Parser:
    """Parses the raw rows that have one layout. Only one thread at a time may use it."""

    def __init__(self, encoded_layout: bytes) -> None:
        layout = msgspec.msgpack.decode(encoded_layout, type=Layout)
        self._options = decode_options(layout.options)
        self._max_bytes = layout.max_payload_bytes
        self._types = JobTypes((Stage("", ""),), lambda _: FunctionColumns(layout.fields))
        self._types.source = layout.source_types
        layout.conclusions.add_to(decisions := FileDecisions())
        self._rows = CsvRows(
            TextFile(layout.file.decode(errors="surrogatepass"), io.BytesIO(), b"", None, any_newline=True),
            self._options,
            layout.fields,
            is_tsv=False,
            reopen=_refuse_survey,
            decisions=decisions,
            conventions=Conventions(separators=set(layout.separators), has_all_separators=True),
        )

    def parse(self, rows: RawRows) -> Sequence[bytes | Unreadable]:
        _, records = self._rows.parse_unparsed(rows.text.decode(), rows.line, self._max_bytes // MAX_JSON_RATIO)
        assert len(records) == len(rows), "each line is a record"
        return checked_records(records, self._max_bytes, self._types, self._options.types)


_idle_parsers: dict[bytes, _Parser] = {}
"""The recent parsers by their layout. A thread takes one out while it uses it."""


def parse_raw_rows(rows: RawRows) -> Sequence[bytes | Unreadable]:
    """Return a record for each line, as `ColumnRows` if all of them are plain."""
    parser = _idle_parsers.pop(rows.layout, None) or _Parser(rows.layout)
    records = parser.parse(rows)
    if len(_idle_parsers) >= MAX_IDLE_PARSERS:
        _idle_parsers.clear()
    _idle_parsers[rows.layout] = parser
    return records


def _refuse_survey() -> NoReturn:
    raise SurveyNeeded("spellings")
