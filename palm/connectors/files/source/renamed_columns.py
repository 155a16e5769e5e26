"""Refuses a file in which a column seems to have been renamed, so that its field would silently get its default."""

from __future__ import annotations

from typing import Iterable

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.headers import FileHeader, listed_columns, loose_name, simplified_name
from palm.connectors.files.formats.interfaces import OpenRequest, Reader
from palm.connectors.files.formats.line_formats import Lines
from palm.connectors.files.formats.parquet import ParquetRows
from palm.core.text.printable import encodable
from palm.errors import BadRequest


def header_of(request: OpenRequest, reader: Reader, constants: Iterable[str]) -> FileHeader | None:
    """Describe an open file, whose folders fill `constants`. Returns None if it has no header to compare."""
    is_csv = isinstance(reader, CsvRows)
    if not isinstance(reader, CsvRows | ParquetRows | Lines) or not reader.header:
        return None
    if not is_csv and request.conventions is None:
        return None
    known = set(map(loose_name, [*(request.types.payload() or ()), *request.options.types]))
    filled = [*(name for name in reader.header if loose_name(name) in known), *constants]
    return FileHeader(encodable(request.name), reader.header, tuple(map(simplified_name, filled)), is_csv)


def check_renamed(request: OpenRequest, reader: Reader, header: FileHeader) -> None:
    """Raise BadRequest if a file lacks a field that the first file has filled, and has a new, unused column."""
    conventions, fields = request.conventions, request.types.fields_to_fill()
    filled = set(map(loose_name, header.filled))
    unfilled = set(map(loose_name, fields)) - filled
    unused = [name for name in header.columns if loose_name(name) not in filled]
    if conventions is None or not unfilled or not unused:
        return
    if conventions.first_header is None:
        request.survey_files("first header")
    first = conventions.first_header
    if first is None or first.file == header.file:
        return
    in_first = {loose_name(name): name for name in first.columns}
    required = {loose_name(name) for name, field in fields.items() if not field.has_default}
    if required.intersection(map(loose_name, header.columns)).difference(in_first, map(loose_name, first.filled)):
        return  # the two files have different classes of a union
    added = [name for name in unused if loose_name(name) not in in_first]
    lost = {form: name for form, name in in_first.items() if form in unfilled}
    if added and lost and isinstance(reader, Lines) and reader.fields:
        for key in reader.fields.all_keys():  # its header is only a sample, and rows may omit a key
            if lost.pop(loose_name(key), None) and not lost:
                break
    if added and lost:
        raise BadRequest(
            f"it lacks {listed_columns(lost.values())} of the job's first file, {first.file!r}, and has "
            f"{listed_columns(added)} instead, which the function does not use. If a column was renamed, restore its "
            "name in the file. To accept the file as it is, add each new column as an optional field to the "
            "function's payload, and run the job again"
        )
