"""Serializes results as CSV, JSON Lines, Parquet or plain lines, and writes them to an open file."""

from __future__ import annotations

import shutil
from collections import deque
from dataclasses import replace
from itertools import chain, groupby, islice
from typing import Any, BinaryIO, Container, Iterable, Iterator, Sequence

import msgspec

from palm.connectors.files.formats.csv_writer import CsvWriter, NewColumn, Rows, decode_rows, decoder_for
from palm.connectors.files.formats.line_batches import Opener as Opener
from palm.connectors.files.formats.line_batches import batches_of_lines, decode_typed_rows, typed_batches
from palm.connectors.files.formats.parquet import read_parquet
from palm.connectors.files.formats.result_tables import has_tables, is_tabular, lines_of, tables_in
from palm.connectors.files.read_options import Format
from palm.errors import ResultRejected
from palm.named_jobs.connector import Output
from palm.named_jobs.row_values import decode_result, recode_row
from palm.payloads.column_types import ColumnType, scalars_in
from palm.payloads.declared import StringForm
from palm.payloads.marks import remove_marks

_SAMPLE_BATCHES = 8
"""The number of batches from which the schema of a Parquet file is guessed."""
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
    if format == "lines":
        return b"\n".join([*payloads, b""])
    try:
        deque(map(_decode_object, payloads), maxlen=0)
        b"".join(payloads).decode()
    except (ValueError, RecursionError):
        if has_tables(payloads):
            return _encode_with_tables(output, format, partition_by)
        payloads = [_as_json(payload, output.form, format) for payload in payloads]
    if format != "parquet" and (foreign := foreign_columns(output.types)):
        columns = {name: (column_type, None) for name, column_type in foreign.items()}
        payloads = [recode_row(payload, columns) for payload in payloads]
    text = b"".join(payloads)  # searching it is much faster than counting the line breaks of the result
    if b"\r" in text or b"\t" in text or b"\n" in text:
        # Line breaks in JSON can only be whitespace, so delete them. Encoding the value again could round numbers.
        return b"".join(remove_marks(payload).translate(None, b"\r\n") + b"\n" for payload in payloads)
    return b"\n".join([*payloads, b""])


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
    return payload if format == "jsonl" or isinstance(value, dict) else b'{"value":%b}' % payload


def write_file(
    file: BinaryIO,
    format: Format,
    parts: Sequence[Opener],
    *,
    types: ColumnType,
    csv: CsvWriter,
    open_existing: Opener | None = None,
    may_restart: bool = False,
    dicts: Container[str] = (),
    columns: Sequence[str] = (),
) -> None:
    """Write an output file that contains the records of an existing file (if `open_existing` is given), followed by the
    records in `parts`.

    `open_existing` must be in the output format, and each part must contain lines from `encode_lines`. CSV and Parquet
    files get a column for every field that occurs in any record. `dicts` are the fields with the hint `dict`. A CSV
    file begins with `columns`, even if no record has them.

    With `may_restart`, the file is written in one pass, with the columns and types of its first rows. If a later row
    may not fit them, NewColumn is raised, and the caller must discard the file.
    """
    if format == "parquet":
        _write_parquet(file, parts, types, open_existing, may_restart, dicts)
    elif format != "csv":
        for part in [open_existing, *parts] if open_existing else parts:
            with part() as lines:
                shutil.copyfileobj(lines, file)
    elif names := column_names(
        islice(batches_of_lines(parts), 1 if may_restart else None), [*_existing_columns(csv, open_existing), *columns]
    ):
        file.write(csv.format_header(names).encode())
        if open_existing is not None:
            with open_existing() as existing:
                for rows in csv.read_back(existing):
                    file.write(csv.format_rows(names, rows).encode())
        for batch in batches_of_lines(parts):
            file.write(csv.format_lines(names, batch))
    elif may_restart:
        raise NewColumn


def _write_parquet(
    file: BinaryIO,
    parts: Sequence[Opener],
    types: ColumnType,
    open_existing: Opener | None,
    may_restart: bool,
    dicts: Container[str],
) -> None:
    from palm.connectors.files.formats.arrow_lines import parse_lines  # imports pyarrow
    from palm.connectors.files.formats.parquet_writer import choose_schema, table_of, write_tables

    def existing_batches() -> Iterator[tuple[Rows, ColumnType]]:
        if open_existing is not None:
            with open_existing() as existing:
                yield from read_parquet(existing, types)

    def tables() -> Iterator[Any]:
        for rows, existing_types in existing_batches():
            yield table_of(schema, rows, existing_types)
        for number, lines in enumerate(batches_of_lines(parts)):
            if (table := parse_lines(lines, schema, types)) is not None:
                yield table
            elif may_restart and number >= _SAMPLE_BATCHES:
                raise NewColumn
            else:
                yield table_of(schema, decode_typed_rows(lines, types), types)

    surveyed = islice(typed_batches(parts, types), _SAMPLE_BATCHES if may_restart else None)
    schema = choose_schema(chain(existing_batches(), surveyed), dicts=dicts)
    write_tables(file, schema, tables())


def _existing_columns(csv: CsvWriter, open_existing: Opener | None) -> list[str]:
    if open_existing is None:
        return []
    with open_existing() as existing:
        return list(dict.fromkeys(chain.from_iterable(next(csv.read_back(existing), []))))


def column_names(batches: Iterable[bytes], known: Sequence[str]) -> list[str]:
    """Return `known`, followed by the other fields of these JSON Lines in the order in which they first appear."""
    names = dict.fromkeys(known)
    for lines in batches:
        names = names or dict.fromkeys(decode_rows(lines[: lines.index(b"\n")])[0])
        try:  # much faster than decoding the rows
            decoder_for(tuple(names)).decode_lines(lines)
        except ValueError:
            names |= dict.fromkeys(chain.from_iterable(decode_rows(lines)))
    return list(names)
