"""Turns the tables and arrays that a function has returned into rows for a CSV, JSON Lines or Parquet file.

They are recognized by their first bytes, which are never valid UTF-8, so no JSON or text can be mistaken for them.
"""

from __future__ import annotations

from itertools import groupby
from typing import Any, Iterator, Sequence

import msgspec

from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.parquet import import_pyarrow, json_rows
from palm.connectors.files.read_options import Format
from palm.errors import BadRequest, ResultRejected
from palm.payloads.numpy_codec import NPY_PREFIX, array_codec
from palm.payloads.table_codec import STREAM_PREFIX, read_own_table, table_codec
from palm.payloads.values import BadPayload, check_finite

_LINES_ROWS = 1024
"""The number of rows that become Python objects at once."""

_encode_lines = msgspec.json.Encoder(enc_hook=lambda value: value.isoformat()).encode_lines


def is_tabular(payload: bytes) -> bool:
    return payload.startswith((STREAM_PREFIX, NPY_PREFIX))


def has_tables(payloads: Sequence[bytes]) -> bool:
    """Whether any result is a table or an array."""
    return any(map(is_tabular, payloads))


def tables_in(payloads: Sequence[bytes], *, are_own: bool = False) -> Iterator[Any]:
    """Yield the rows of tables and arrays, in tables that are not empty. An array is a row with a list in the column
    `value`. `are_own` says that this process has encoded them. Raises ResultRejected if a result has no such form.
    """
    try:
        arrow = import_pyarrow()
        decode = read_own_table if are_own else table_codec(arrow.Table).decode
        for header, group in groupby(payloads, _array_header):
            alike = list(group)
            tables = [_table_of_arrays(arrow, alike)] if header else map(decode, alike)
            yield from (_without_notes(arrow, table) for table in tables if len(table))
    except (BadPayload, BadRequest, ImportError) as error:
        raise ResultRejected(f"a table or array cannot be turned into rows: {error}") from error


def lines_of(table: Any, format: Format, partition_by: Sequence[str] = ()) -> bytes:
    """Encode a table as JSON Lines, with the values that the rows of a Parquet source have. Raises ResultRejected if
    JSON cannot hold one. CSV gets NaN and infinity as text, and both formats get periods as text.
    """
    from palm.connectors.files.formats.periods import period_formatters  # imports pyarrow

    # Existing folders are named after a period's number, and a replacement would miss them under another name.
    formatters = period_formatters(field for field in table.schema if field.name not in partition_by)
    pieces = []
    for batch in table.to_batches(_LINES_ROWS):
        try:
            rows = json_rows(batch, spell_out_floats=FORMATS[format].has_text_cells)
            for name, format_periods in formatters.items():
                for row in rows:
                    row[name] = format_periods(row[name])
            pieces.append(lines := _encode_lines(rows))
            for row in rows if b"null" in lines else ():
                check_finite(row, str)
        except (ValueError, TypeError, OverflowError, AttributeError, NotImplementedError) as error:
            raise ResultRejected(
                f"a {format} file cannot hold a value of the table ({error}): replace it, or write a Parquet file"
            ) from error
    return b"".join(pieces)


def _array_header(payload: bytes) -> tuple[bytes, int] | None:
    """Return a value that arrays share if they have the same type and shape, or None for a table."""
    if not payload.startswith(NPY_PREFIX):
        return None
    return payload[: payload.find(b"\n", 12)], len(payload)  # the version and the length may contain a line break


def _table_of_arrays(arrow: Any, payloads: list[bytes]) -> Any:
    import numpy

    first = array_codec().decode(payloads[0])
    data = b"".join(payload[len(payload) - first.nbytes :] for payload in payloads)
    try:
        values = numpy.frombuffer(data, first.dtype)
        if not first.flags.c_contiguous:
            values = numpy.concatenate([array_codec().decode(payload).ravel() for payload in payloads])
        column = arrow.array(values.astype(first.dtype.newbyteorder("="), copy=False))
    except (ValueError, arrow.ArrowException) as error:
        raise BadPayload(f"Arrow has no type for {first.dtype}: convert the array with astype()") from error
    for axis in reversed(range(first.ndim)):
        count = len(payloads) * int(numpy.prod(first.shape[:axis]))
        column = arrow.ListArray.from_arrays(numpy.arange(count + 1) * first.shape[axis], column)
    return arrow.table({"value": column})


def _without_notes(arrow: Any, table: Any) -> Any:
    """Drop an unnamed index, and the schema's metadata, which may describe the columns of the function's input."""
    from palm.connectors.files.formats.arrow_columns import has_seconds, with_milliseconds  # imports pyarrow

    try:
        notes = table.schema.pandas_metadata or {}
        indexes = notes.get("index_columns", [])
        unnamed = {column["field_name"] for column in notes.get("columns", []) if column["name"] is None}
        named_ranges = [index for index in indexes if isinstance(index, dict) and index["name"] is not None]
        for index in named_ranges:  # pyarrow stores only the bounds of such an index
            values = range(index["start"], index["stop"], index["step"])
            if len(values) == len(table) and str(index["name"]) not in table.column_names:
                table = table.append_column(str(index["name"]), arrow.array(values))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise BadPayload(f"its metadata for pandas is invalid: {error!r}") from error
    if unnamed:
        table = table.drop_columns([name for name in table.column_names if name in unnamed and name in indexes])
    if not table.num_columns or len(set(table.column_names)) < table.num_columns:
        raise BadPayload(f"its columns are {table.column_names!s:.200}: give it at least one, each with its own name")
    if notes:
        table = _with_open_types(arrow, table)
    if has_seconds(table.schema):
        table = table.cast(arrow.schema(field.with_type(with_milliseconds(field.type)) for field in table.schema))
    return table.replace_schema_metadata()


def _with_open_types(arrow: Any, table: Any) -> Any:
    """Undo the choices that pandas makes from the values of one frame, which the next frame may not fit."""
    from palm.connectors.files.formats.arrow_columns import with_wide_decimals, with_wide_indexes  # imports pyarrow
    from palm.connectors.files.formats.empty_columns import empty_float_field

    fields, columns = list(table.schema), table.columns
    for index, (field, column) in enumerate(zip(fields, columns, strict=True)):
        if field.type == arrow.float64() and column.null_count == len(column):  # NaN stands for any missing value
            fields[index], columns[index] = empty_float_field(field.name), arrow.nulls(len(column))
        elif (wide := with_wide_decimals(with_wide_indexes(field.type))) != field.type:
            fields[index], columns[index] = field.with_type(wide), column.cast(wide)
    schema = arrow.schema(fields)
    return table if schema == table.schema else arrow.Table.from_arrays(columns, schema=schema)
