"""Prepares the chunks of a file for a function whose parameter is an Arrow table or a pandas data frame.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import io
import json
import math
import re
from decimal import Decimal
from typing import Any, Mapping, Sequence

import msgspec
import pyarrow.parquet

from palm.connectors.files.formats.arrow_columns import written_type
from palm.connectors.files.formats.arrow_values import simplified
from palm.connectors.files.formats.line_batches import decode_typed_rows
from palm.connectors.files.formats.parquet_writer import choose_schema, table_of
from palm.errors import ResultRejected
from palm.named_jobs.row_values import fits_float, has_long_number, is_printed_float
from palm.payloads.column_types import ColumnType, scalars_in

_UNNAMED_INDEX = re.compile(r"__index_level_\d+__")


def with_constants(table: Any, constants: Mapping[str, Any]) -> Any:
    """Add the columns of Hive's folders, unless the file has them."""
    for name, value in constants.items():
        if name not in table.column_names:
            table = table.append_column(name, pyarrow.repeat(value, len(table)))
    return table


def as_parquet_file(table: Any) -> bytes:
    pyarrow.parquet.write_table(table, file := io.BytesIO())
    return file.getvalue()


def table_of_records(records: Sequence[bytes], types: Mapping[str, ColumnType]) -> Any:
    """Convert JSON objects to a table, by the rules for a folder of Parquet files. Raises ValueError if one has no
    such form.
    """
    try:
        lines = b"\n".join(records)
        if has_long_number(lines) and "decimal" not in scalars_in(dict(types)):
            rows = _decode_printed_floats(lines)
        else:
            rows = decode_typed_rows(lines, dict(types))
        if set(map(type, rows)) != {dict}:
            raise ValueError("it is not a JSON object")
        schema = choose_schema([(rows, dict(types))], is_final=False)
        schema = pyarrow.schema(field.with_type(written_type(field.type)) for field in schema)
        return table_of(schema, rows, dict(types))
    except (ResultRejected, RecursionError, pyarrow.ArrowException) as error:
        raise ValueError(str(error)) from error


def _number_of(text: str) -> float | Decimal:
    """Keep a float that C or R has printed with 17 digits, so that its column has one type in all chunks."""
    number = float(text)
    is_float = repr(number) == text or math.isfinite(number) and (fits_float(Decimal(text)) or is_printed_float(text))
    return number if is_float else Decimal(text)


_decode_printed_floats = msgspec.json.Decoder(float_hook=_number_of).decode_lines


def for_arrow(table: Any) -> Any:
    """Drop the file's notes for pandas, which describe all of its rows and columns rather than the function's."""
    metadata = table.schema.metadata or {}
    return table.replace_schema_metadata({key: value for key, value in metadata.items() if key != b"pandas"} or None)


def for_pandas(table: Any) -> Any:
    """Drop an unnamed index, and tell pandas to keep the integers that have nulls among them, instead of using floats.

    The notes are in pandas' own format, so servers of every release follow them.
    """
    table = table.select([index for index, name in enumerate(table.column_names) if not _UNNAMED_INDEX.fullmatch(name)])
    columns = [
        {"name": name, "field_name": name, "pandas_type": "", "numpy_type": _dtype_for(column), "metadata": None}
        for name, column in zip(table.column_names, table.columns, strict=True)
    ]
    notes = {"index_columns": [], "column_indexes": [], "columns": columns}
    return table.replace_schema_metadata({b"pandas": json.dumps(notes)})


def _dtype_for(column: Any) -> str:
    """Return the name of a pandas type. `float64` leaves the choice to pyarrow, as any type of numpy does."""
    if not any(map(_has_missing_integer, column.chunks)):
        return "float64"
    if pyarrow.types.is_integer(column.type):
        return str(column.type).replace("u", "U").replace("int", "Int")
    return "object"


def _has_missing_integer(array: Any) -> bool:
    if not pyarrow.types.is_nested(array.type):
        return bool(pyarrow.types.is_integer(array.type) and array.null_count)
    members = simplified(array).flatten()
    return any(map(_has_missing_integer, members if isinstance(members, list) else [members]))
