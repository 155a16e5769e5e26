"""Finds the columns of a file whose chunks differ from the data frame that pandas would read. It changes no chunk."""

from __future__ import annotations

from typing import Any

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.interfaces import Reader
from palm.connectors.files.formats.pandas_index import PandasNotes, has_unnamed_ids
from palm.connectors.files.formats.parquet import import_pyarrow
from palm.core.text.printable import encodable
from palm.named_jobs.frame_warnings import MISSING_INTEGERS, UNREAD_INDEX, Finding
from palm.named_jobs.job_types import JobTypes


class FrameChecks:
    """Checks the chunks of one open file of the source at `url`, for a function that takes tables."""

    def __init__(self, url: str, reader: Reader, types: JobTypes) -> None:
        self._url = encodable(url)
        self._types = types
        self._frames = types.frames
        self._notes: PandasNotes | None = None
        self._is_csv = isinstance(reader, CsvRows)

    def check_parquet(self, table: Any, file_rows: int) -> None:
        """Check rows that still have their file's metadata."""
        if self._types.parameter() != "pandas":
            return
        if self._notes is None:
            self._notes = PandasNotes.of(table.schema)
            self._check_index(table, self._notes, file_rows)
        self._check_any_format(table)

    def check_text(self, table: Any) -> None:
        """Check rows of CSV or JSON Lines. `table` is None if no row was readable."""
        if table is None or self._types.parameter() != "pandas":
            return
        self._check_any_format(table)

    def _check_index(self, table: Any, notes: PandasNotes, file_rows: int) -> None:
        self._frames.index_names |= frozenset(notes.named_levels)
        lost = [name for name in notes.named_ranges if name not in table.column_names]
        if has_unnamed_ids(table, notes, file_rows):
            lost.append("")
        self._frames.report(Finding(UNREAD_INDEX, self._url, name) for name in lost)

    def _check_any_format(self, table: Any) -> None:
        self._frames.max_chunk_rows = max(self._frames.max_chunk_rows, len(table))
        is_integer = import_pyarrow().types.is_integer
        nullable_in_pandas = self._notes.nullable_integers if self._notes else ()
        findings = []
        for name, column in zip(table.column_names, table.columns, strict=True):
            if column.null_count and is_integer(column.type) and name not in nullable_in_pandas:
                findings.append(Finding(MISSING_INTEGERS, self._url, name, "float" if self._is_csv else ""))
        self._frames.report(findings)
