"""Finds the columns of a file whose chunks differ from the data frame that pandas would read. It changes no chunk."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Iterable

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.interfaces import Reader
from palm.connectors.files.formats.pandas_index import PandasNotes, has_unnamed_ids
from palm.connectors.files.formats.parquet import import_pyarrow
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.csv_numbers import PANDAS_NULLS, has_leading_zeros, suggest_type
from palm.core.text.printable import encodable
from palm.named_jobs.frame_warnings import LEADING_ZEROS, MISSING_INTEGERS, NUMBERS_AS_TEXT, UNREAD_INDEX, Finding
from palm.named_jobs.job_types import JobTypes


class FrameChecks:
    """Checks the chunks of one open file of the source at `url`, for a function that takes tables.

    `text_columns` are the partition columns that other folders show to be text, as `month=01` does.
    """

    def __init__(
        self, url: str, reader: Reader, options: ReadOptions, types: JobTypes, text_columns: Iterable[str]
    ) -> None:
        self._url = encodable(url)
        self._types = types
        self._frames = types.frames
        self._notes: PandasNotes | None = None
        self._csv = _CsvColumns(self._url, reader, options, text_columns) if isinstance(reader, CsvRows) else None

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
        if self._csv is not None:
            names = [name for name in table.column_names if not self._is_settled(name)]
            self._frames.report(self._csv.find_numbers(table, names))
        self._check_any_format(table)

    def _is_settled(self, name: str) -> bool:
        return self._frames.has_found(NUMBERS_AS_TEXT, name) or self._frames.has_found(LEADING_ZEROS, name)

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
                findings.append(Finding(MISSING_INTEGERS, self._url, name, "float" if self._csv else ""))
        self._frames.report(findings)


class _CsvColumns:
    """Judges each undeclared column of a CSV file once, by the first chunk in which it has values."""

    def __init__(self, url: str, reader: CsvRows, options: ReadOptions, text_columns: Iterable[str]) -> None:
        self._url = url
        self._reader = reader
        self._declared_nulls = set(options.nulls)
        self._judged = {*options.types, *text_columns}
        self._allows_comma = options.decimal == "," or options.decimal is None and reader.delimiter == ";"

    def find_numbers(self, table: Any, names: Iterable[str]) -> list[Finding]:
        findings = []
        for name in names:
            if name not in self._judged and (finding := self._judge(name, table[name].to_pylist())):
                findings.append(finding)
        if not any(finding.type_name in ("int", "float") for finding in findings):  # booleans only complete the advice
            return [finding for finding in findings if finding.kind == LEADING_ZEROS]
        return sorted(findings, key=lambda finding: finding.kind)

    def _judge(self, name: str, column: list[str | None]) -> Finding | None:
        cells = self._distinct(column)
        if cells <= PANDAS_NULLS:
            return None
        self._judged.add(name)
        if self._type_of(cells) is None:  # text columns spare the parsing of the file's beginning
            return None
        # A chunk may be small, or come from the middle of a file that is sorted by postal code.
        cells |= self._distinct(self._first_cells.get(name, ()))
        if has_leading_zeros(cells):
            return Finding(LEADING_ZEROS, self._url, name)
        type_name = self._type_of(cells)
        if type_name is None:
            return None
        nulls = (cells & PANDAS_NULLS) - {""}
        return Finding(NUMBERS_AS_TEXT, self._url, name, type_name, tuple(sorted(nulls)))

    def _distinct(self, cells: Iterable[str | None]) -> set[str]:
        """Return the cells without padding, and "" for those that the job takes for missing."""
        return {"" if cell is None or cell in self._declared_nulls else cell.strip() for cell in set(cells)}

    def _type_of(self, cells: set[str]) -> str | None:
        values = cells - PANDAS_NULLS
        return suggest_type(values, has_missing=len(values) < len(cells), allows_comma=self._allows_comma)

    @cached_property
    def _first_cells(self) -> dict[str, tuple[str, ...]]:
        return self._reader.first_cells()
