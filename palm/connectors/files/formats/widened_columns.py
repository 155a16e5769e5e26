"""Notes in a sink's schema which float columns began as integers. See `sink/earlier_floats.py`.

If a later integer is too large for such a column, its file gets the integer type, while the sink keeps the floats.
Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from typing import Any, Container

from palm.connectors.files.formats.arrow_columns import ArrowField, ArrowType, completed, decode_type, encode_type

_INTEGER_TYPE = b"palm:integers"
"""The metadata key for the encoded type that the column had before it was widened."""

_FLOAT_TYPE = b"palm:floats"
"""The key for the sink's type, in a result of `restore_integers`."""


def is_widened(field: ArrowField) -> bool:
    return _INTEGER_TYPE in (field.metadata or {})


def integer_type_of(field: ArrowField) -> ArrowType:
    """Return the type that the field would have without widening."""
    if not is_widened(field):
        return field.type
    return completed(decode_type(field.metadata[_INTEGER_TYPE]), field.type)


def with_integer_note(field: ArrowField, found: ArrowType) -> ArrowField:
    """Note the integers of `found` in a field that has not yet got the floats for them."""
    integer_type = completed(integer_type_of(field), found)
    return _with_note(field, _INTEGER_TYPE, integer_type)


def without_notes(field: ArrowField) -> ArrowField:
    return _without_keys(field, _INTEGER_TYPE, _FLOAT_TYPE) if is_widened(field) else field


def restore_integers(schema: Any) -> Any:
    """Return the schema for a file that has integers in the widened columns."""
    for index, field in enumerate(schema):
        if is_widened(field):
            noted = _with_note(field, _FLOAT_TYPE, field.type)
            schema = schema.set(index, noted.with_type(integer_type_of(field)))
    return schema


def restore_floats(schema: Any, columns: Container[str] | None = None) -> Any:
    """Reverse `restore_integers`, by default for all columns."""
    for index, field in enumerate(schema):
        encoded = (field.metadata or {}).get(_FLOAT_TYPE)
        if encoded and (columns is None or field.name in columns):
            float_type = completed(decode_type(encoded), field.type)
            schema = schema.set(index, _without_keys(field, _FLOAT_TYPE).with_type(float_type))
    return schema


def _with_note(field: ArrowField, key: bytes, arrow_type: ArrowType) -> ArrowField:
    return field.with_metadata((field.metadata or {}) | {key: encode_type(arrow_type)})


def _without_keys(field: ArrowField, *keys: bytes) -> ArrowField:
    return field.with_metadata({key: value for key, value in field.metadata.items() if key not in keys})
