"""Gives a column without values a provisional type in Parquet: that of the source's column with the same name.

Readers convert every file of a folder to the schema of the first, which fails if that has the null type. A sink's own
schema still has the null type, so that the first values settle the column, and notes the provisional type in the
field's metadata. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import io
from typing import Any, Container, Mapping

import pyarrow.parquet

from palm.connectors.files.formats.arrow_columns import (
    ArrowField,
    ArrowType,
    decode_type,
    encode_type,
    is_number,
    with_milliseconds,
    with_wide_decimals,
    with_wide_indexes,
)

_PROVISIONAL = b"palm:provisional"
"""The metadata key for the encoded type. A file keeps it, so that a replacement knows that the type is not binding."""

_EMPTY_FLOAT = {b"palm:empty": b"float"}
"""The metadata of `empty_float_field`. It reaches neither a sink's schema nor a file."""


def encode_new_types(table: Any, known: Container[str]) -> dict[str, bytes]:
    """Return the types of those columns of a source's chunk that have one, and are not `known`."""
    fields = [table.field(index) for index, name in enumerate(table.column_names) if name not in known]
    typed = [field for field in map(as_written, fields) if not pyarrow.types.is_null(field.type)]
    return {field.name: encode_type(field.type) for field in typed}


def empty_float_field(name: str) -> ArrowField:
    """Return the field for a data frame's column that has only NaN, which pandas also uses for missing text."""
    return pyarrow.field(name, pyarrow.null(), metadata=_EMPTY_FLOAT)


def with_provisional_type(field: ArrowField, source_types: Mapping[str, bytes]) -> ArrowField:
    """Return the field for a column that is new in a sink's schema."""
    was_float = field.metadata == _EMPTY_FLOAT
    if was_float:
        field = field.remove_metadata()
    if not pyarrow.types.is_null(field.type) or field.name not in source_types:
        return field
    arrow_type = _type_in_results(decode_type(source_types[field.name]))
    if was_float and is_number(arrow_type):  # the function may divide integers, and readers would round its results
        arrow_type = pyarrow.float64()
    if _is_text(arrow_type):  # functions often parse text, and readers would turn the later numbers back into text
        return field
    if not _can_hold_nulls(arrow_type):
        return field
    return field.with_metadata({_PROVISIONAL: encode_type(arrow_type)})


def is_provisional(field: ArrowField) -> bool:
    return _PROVISIONAL in (field.metadata or {})


def as_written(field: ArrowField) -> ArrowField:
    """Return the form that a field of a sink's schema has in a file."""
    if not is_provisional(field):
        return field
    if pyarrow.types.is_null(field.type):
        return field.with_type(decode_type(field.metadata[_PROVISIONAL]))
    return field.remove_metadata()  # the function has passed on the note of an input file


def unsettled(schema: Any) -> Any:
    """Reverse `as_written` for the schema of a file."""
    return pyarrow.schema(field.with_type(pyarrow.null()) if is_provisional(field) else field for field in schema)


def _type_in_results(source_type: ArrowType) -> ArrowType:
    """Make the changes that the column's later values undergo in a data frame."""
    if pyarrow.types.is_fixed_size_list(source_type) or pyarrow.types.is_large_list(source_type):
        source_type = pyarrow.list_(source_type.value_type)
    return with_milliseconds(with_wide_decimals(with_wide_indexes(source_type)))


def _is_text(arrow_type: ArrowType) -> bool:
    if pyarrow.types.is_dictionary(arrow_type):
        arrow_type = arrow_type.value_type
    return str(arrow_type) in ("string", "large_string", "string_view")


def _can_hold_nulls(arrow_type: ArrowType) -> bool:
    """pyarrow cannot write or read the nulls of some nested types, depending on its version."""
    try:
        pyarrow.parquet.write_table(pyarrow.table({"x": pyarrow.nulls(1, arrow_type)}), file := io.BytesIO())
        pyarrow.parquet.ParquetFile(pyarrow.BufferReader(file.getvalue()), pre_buffer=False).read(use_threads=False)
    except (pyarrow.ArrowException, OSError):
        return False
    return True
