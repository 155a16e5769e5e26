"""The table of file formats, which ordinary and direct jobs both follow.

Other modules ask for a trait instead of a name. The exceptions are features of one format: Parquet's schema and row
groups, and the options of CSV.
"""

from __future__ import annotations

import posixpath
from dataclasses import dataclass
from typing import BinaryIO, Callable, Sequence

from palm.connectors.files.formats.csv_format import join_csv, open_csv, write_csv
from palm.connectors.files.formats.interfaces import Content, OpenRequest, Reader
from palm.connectors.files.formats.line_formats import join_lines, open_json_lines, open_lines, write_lines
from palm.connectors.files.formats.parquet_format import open_parquet, write_parquet_rows
from palm.connectors.files.formats.whole_format import WholeFile
from palm.connectors.files.read_options import Format


@dataclass(frozen=True, slots=True, kw_only=True)
class FileFormat:
    """The description of one format.

    Attributes:
        open: Returns a file's reader. Raises BadRequest if the file as a whole is not in this format.
        write: Writes a file of records. It is None if each file is one message or result.
        join: Bundles records into a small file, for `chunk=`. It is None if chunks are not made from records.
        has_rows: Whether records are JSON with fields, which can form tables and partitions.
        has_columns: Whether every record must be an object, whose fields are the file's columns.
        has_header: Whether a file's first line names its columns.
        has_text_cells: Whether all values are stored as text.
        has_types: Whether the writer converts each value by its column's type, whichever encoding it has in JSON.
    """

    suffixes: tuple[str, ...] = ()
    open: Callable[[OpenRequest], Reader]
    write: Callable[[BinaryIO, Content], None] | None
    join: Callable[[Sequence[bytes]], bytes] | None
    has_rows: bool = False
    has_columns: bool = False
    has_header: bool = False
    has_text_cells: bool = False
    has_types: bool = False

    @property
    def is_whole(self) -> bool:
        """Whether each file is one message or result."""
        return self.write is None


FORMATS: dict[Format, FileFormat] = {
    "csv": FileFormat(
        suffixes=(".csv", ".tsv"),
        open=open_csv,
        write=write_csv,
        join=join_csv,
        has_rows=True,
        has_columns=True,
        has_header=True,
        has_text_cells=True,
    ),
    "jsonl": FileFormat(
        suffixes=(".jsonl", ".ndjson"),
        open=open_json_lines,
        write=write_lines,
        join=join_lines,
        has_rows=True,
    ),
    "parquet": FileFormat(
        suffixes=(".parquet", ".pq"),
        open=open_parquet,
        write=write_parquet_rows,
        join=None,
        has_rows=True,
        has_columns=True,
        has_types=True,
    ),
    "lines": FileFormat(suffixes=(".txt", ".log"), open=open_lines, write=write_lines, join=join_lines),
    "whole": FileFormat(open=WholeFile, write=None, join=None),
}

_BY_SUFFIX = {suffix: name for name, format in FORMATS.items() for suffix in format.suffixes}


def format_of(name: str) -> Format | None:
    return _BY_SUFFIX.get(posixpath.splitext(name)[1].lower())
