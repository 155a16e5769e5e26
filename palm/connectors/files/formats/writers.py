"""Serializes results as CSV, JSON Lines, Parquet or plain lines, and writes them to an open file."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from itertools import groupby
from typing import Any, BinaryIO, Sequence

import msgspec

from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.interfaces import Content
from palm.connectors.files.formats.result_tables import has_tables, is_tabular, lines_of, tables_in
from palm.connectors.files.read_options import Format
from palm.errors import ResultRejected
from palm.named_jobs.connector import Output
from palm.named_jobs.row_values import decode_result, recode_row
from palm.payloads.column_types import ColumnType, scalars_in
from palm.payloads.declared import StringForm
from palm.payloads.marks import remove_marks

_FOREIGN_ENCODINGS = {
    "binary[postgres]",
    "binary[utf8]",
    "binary[hex]",
    "duration[postgres]",
    "bool[int]",
    "json[text]",
}
"""The types that are rewritten, so that every sink has the same JSON whatever the job's source and function."""

_decode_object = msgspec.json.Decoder(msgspec.defstruct("AnyObject", [])).decode


def encode_lines(output: Output, format: Format, partition_by: Sequence[str] = ()) -> bytes:
    """Encode results as one line each, for `write_file`. Raises ResultRejected if a result does not fit the format."""
    payloads = output.payloads
    if not FORMATS[format].has_rows:
        return b"\n".join([*payloads, b""])
    try:
        deque(map(_decode_object, payloads), maxlen=0)
        b"".join(payloads).decode()
    except (ValueError, RecursionError):
        if has_tables(payloads):
            return _encode_with_tables(output, format, partition_by)
        payloads = [_as_json(payload, output.form, format) for payload in payloads]
    if not FORMATS[format].has_types and (foreign := foreign_columns(output.types)):
        columns = {name: (column_type, None) for name, column_type in foreign.items()}
        payloads = [recode_row(payload, columns) for payload in payloads]
    text = b"".join(payloads)  # searching it is much faster than counting the line breaks of the result
    if b"\r" in text or b"\n" in text:
        # Line breaks in JSON can only be whitespace, so delete them. Encoding the value again could round numbers.
        return b"".join(remove_marks(payload).translate(None, b"\r\n") + b"\n" for payload in payloads)
    return remove_marks(b"\n".join([*payloads, b""]))


def _encode_with_tables(output: Output, format: Format, partition_by: Sequence[str]) -> bytes:
    pieces = []
    for are_tables, group in groupby(output.payloads, is_tabular):
        if are_tables:
            pieces += [lines_of(table, format, partition_by) for table in tables_in(list(group))]
        else:
            pieces.append(encode_lines(replace(output, payloads=list(group)), format))
    return b"".join(pieces)


def tables_of(output: Output, *, are_own: bool = False) -> list[Any]:
    """Return results of which some are tables or arrays as Arrow tables, for a Parquet file. None of them is empty."""
    from palm.connectors.files.formats.parquet_writer import folder_tables  # imports pyarrow

    tables = list(tables_in([payload for payload in output.payloads if is_tabular(payload)], are_own=are_own))
    if others := [payload for payload in output.payloads if not is_tabular(payload)]:
        tables += folder_tables(None, encode_lines(replace(output, payloads=others), "parquet"), output.types, None)[1]
    return tables


def foreign_columns(types: ColumnType) -> dict[str, ColumnType]:
    """Return the columns that the source or a function encodes in its own way, and that sinks must rewrite."""
    columns = types.items() if isinstance(types, dict) else ()
    return {name: column_type for name, column_type in columns if scalars_in(column_type) & _FOREIGN_ENCODINGS}


def _as_json(payload: bytes, form: StringForm, format: Format) -> bytes:
    value = decode_result(payload, form)
    if isinstance(value, bytes):
        raise ResultRejected(f"a {format} file cannot hold the result {payload!r:.60}, which is neither JSON nor text")
    payload = msgspec.json.encode(value) if isinstance(value, str) else payload
    if FORMATS[format].has_columns and not isinstance(value, dict):
        return b'{"value":%b}' % payload
    return payload


def write_file(file: BinaryIO, format: Format, content: Content) -> None:
    write = FORMATS[format].write
    assert write is not None, "a whole file has the bytes of its result"
    write(file, content)
