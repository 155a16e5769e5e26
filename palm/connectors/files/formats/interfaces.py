"""The arguments and results of every format's reader and writer. `format_table.py` lists the formats."""

from __future__ import annotations

import os
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Callable, Container, Iterable, Mapping, NamedTuple, Protocol, Sequence

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.conventions import Conventions, Survey, leave_to_client
from palm.connectors.files.formats.csv_rows import FileDecisions
from palm.connectors.files.formats.csv_writer import CsvWriter
from palm.connectors.files.formats.line_batches import Opener
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.table_folders import Snapshot
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import ColumnType, Field


class Reader(Protocol):
    """The records of one file."""

    def read(self, count: int, size_bytes: int) -> Block:
        """Return up to `count` records, and stop early once they have about `size_bytes`. There are none only at the
        end of the file.
        """
        ...

    def tell(self) -> Any:
        """Return the offset just after the last record that was read, as a JSON value. Returns None if `seek` cannot go
        back to that offset.
        """
        ...

    def seek(self, offset: Any) -> None:
        """Continue from an offset that `tell` returned for the same, unchanged file. Call this before `read`."""
        ...


class OpenRequest(NamedTuple):
    """A file to open for parsing.

    Attributes:
        types: The job's types, to which the reader adds those of the file's columns.
        hinted_fields: Returns the fields that the receiving function expects.
        stack: Closes the file.
        decisions: The conclusions about a CSV file that its readers share.
        conventions: Those about the job's files, or None for a file that release 0.16.0 has begun.
        survey_files: Completes one of the `conventions`, or raises SurveyNeeded.
    """

    location: Location
    name: str
    options: ReadOptions
    types: JobTypes
    hinted_fields: Callable[[], Mapping[str, Field]]
    stack: ExitStack
    decisions: FileDecisions | None = None
    conventions: Conventions | None = None
    survey_files: Callable[[Survey], None] = leave_to_client

    def snapshot(self) -> Snapshot | None:
        """Return the version of the Delta table to which the file belongs, if any."""
        snapshots = self.conventions.snapshots if self.conventions else ()
        return next((snapshot for snapshot in snapshots if os.fsencode(self.name) in snapshot.files), None)

    def row_fields(self) -> Mapping[str, Field]:
        """Return the fields to which a reader of Parquet or JSON Lines fits its rows."""
        if self.conventions is None or self.options.chunk or not self.types.fields_to_fill():
            return {}
        return self.hinted_fields()


@dataclass(frozen=True, slots=True, kw_only=True)
class Content:
    """The records of an output file. A format with columns has one for every field that occurs in any record.

    Attributes:
        read_batches: Yields the records from their start, as batches of lines from `encode_lines`.
        open_existing: Opens a file of the same format, whose records come first.
        may_restart: Whether to write in one pass, with the columns and types of the first rows. If a later row may not
            fit them, the writer raises NewColumn, and its caller must discard the file.
        dicts: The fields with the hint `dict`.
        columns: The names with which a header begins, even if no record has them.
        has_all_columns: Whether no record has any other field.
    """

    read_batches: Callable[[], Iterable[bytes]]
    types: ColumnType
    csv: CsvWriter
    open_existing: Opener | None = None
    may_restart: bool = False
    dicts: Container[str] = ()
    columns: Sequence[str] = ()
    has_all_columns: bool = False
