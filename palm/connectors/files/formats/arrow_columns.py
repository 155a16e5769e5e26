"""The Arrow types of Parquet columns, and the changes that let one type serve all files of a folder.

`column_survey` chooses such a type for JSON values, and `arrow_arrays` converts the values to it. Import these modules
only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Callable
from uuid import UUID

import pyarrow

ArrowType = Any
ArrowField = Any

READABLE_DIGITS = 38
"""The digits of a decimal that all readers keep."""

TEXT_MARK = b"palm:text"
"""The metadata key of a column that holds values of any type as text. Its value is `json` or `mixed`."""

ZONE_UNKNOWN = pyarrow.timestamp("s")
"""Stands for a timestamp column that has had no value, and whose hint does not say whether it has a time zone."""

KIND_OF_CLASS: dict[type, str] = {
    bool: "bool", int: "int64", float: "double", Decimal: "decimal", str: "string", bytes: "binary", date: "date32",
    time: "time64", datetime: "timestamp", timedelta: "duration", UUID: "uuid", list: "list", dict: "struct",
}  # fmt: skip

TYPE_OF_KIND = {
    "bool": pyarrow.bool_(), "string": pyarrow.string(), "binary": pyarrow.binary(), "date32": pyarrow.date32(),
    "time64": pyarrow.time64("us"), "duration": pyarrow.duration("us"),
    "uuid": pyarrow.uuid() if hasattr(pyarrow, "uuid") else pyarrow.string(),
}  # fmt: skip
"""The kinds whose type does not depend on their values."""


def is_number(arrow_type: ArrowType) -> bool:
    types = pyarrow.types
    return bool(types.is_integer(arrow_type) or types.is_floating(arrow_type) or types.is_decimal(arrow_type))


def is_json_text(field: ArrowField) -> bool:
    return str(field.type) == "extension<arrow.json>" or text_mark_of(field) == b"json"


def text_mark_of(field: ArrowField) -> bytes | None:
    return (field.metadata or {}).get(TEXT_MARK)


def encode_type(arrow_type: ArrowType) -> bytes:
    return b64encode(pyarrow.schema({"": arrow_type}).serialize())  # some readers accept only text as metadata


def decode_type(encoded: bytes) -> ArrowType:
    return pyarrow.ipc.read_schema(pyarrow.py_buffer(b64decode(encoded)))[0].type


def completed(known: ArrowType, found: ArrowType) -> ArrowType:
    """Return the type `known`, with the parts that have had no value so far taken from `found`."""
    if pyarrow.types.is_null(known):
        return found
    if known == ZONE_UNKNOWN and pyarrow.types.is_timestamp(found):
        return found
    return _combine_members(known, found, completed)


def with_floats_of(found: ArrowType, earlier: ArrowType) -> ArrowType:
    """Replace the integers of `found` that are floats in `earlier`. Only int64 counts, because no other is inferred."""
    if pyarrow.types.is_int64(found) and pyarrow.types.is_floating(earlier):
        return earlier
    return _combine_members(found, earlier, with_floats_of)


def has_part(arrow_type: ArrowType, matches: Callable[[ArrowType], bool]) -> bool:
    """Whether the type itself, or one of its members at any depth, matches."""
    members = (arrow_type.field(index).type for index in range(arrow_type.num_fields))
    return matches(arrow_type) or any(has_part(member, matches) for member in members)


def written_type(arrow_type: ArrowType) -> ArrowType:
    """Return the type to write, in which the timestamps that have had no value so far have no zone."""
    if arrow_type == ZONE_UNKNOWN:
        return pyarrow.timestamp("us")
    return _with_members(arrow_type, lambda member: written_type(member.type))


def has_seconds(schema: Any) -> bool:
    """Whether `written_type` or `with_milliseconds` may change a type of the schema. It is much faster than those."""
    return str(ZONE_UNKNOWN) in " ".join(map(str, schema.types))


def with_milliseconds(arrow_type: ArrowType) -> ArrowType:
    """Replace timestamps in seconds, as Parquet would. In a stored schema, that unit means an unknown zone."""
    if arrow_type == ZONE_UNKNOWN:
        return pyarrow.timestamp("ms")
    return _with_members(arrow_type, lambda member: with_milliseconds(member.type))


def with_wide_indexes(arrow_type: ArrowType) -> ArrowType:
    """Give dictionaries room for the values of other tables."""
    if pyarrow.types.is_dictionary(arrow_type) and arrow_type.index_type.bit_width < 32:
        return pyarrow.dictionary(pyarrow.int32(), arrow_type.value_type, arrow_type.ordered)
    return _with_members(arrow_type, lambda member: with_wide_indexes(member.type))


def with_wide_decimals(arrow_type: ArrowType) -> ArrowType:
    """Give decimals room for the values of other tables."""
    if pyarrow.types.is_decimal128(arrow_type):
        return pyarrow.decimal128(READABLE_DIGITS, arrow_type.scale)
    return _with_members(arrow_type, lambda member: with_wide_decimals(member.type))


def _is_list(arrow_type: ArrowType) -> bool:
    return isinstance(arrow_type, pyarrow.ListType | pyarrow.LargeListType | pyarrow.FixedSizeListType)


def _combine_members(
    own: ArrowType, other: ArrowType, combine: Callable[[ArrowType, ArrowType], ArrowType]
) -> ArrowType:
    """Return `own`, with each member's type combined with that of the same member of `other`."""
    if pyarrow.types.is_map(own) and pyarrow.types.is_map(other):
        return _with_members(own, lambda member: combine(member.type, other.item_type))
    if _is_list(own) and _is_list(other):
        return _with_members(own, lambda member: combine(member.type, other.value_type))
    if pyarrow.types.is_struct(own) and pyarrow.types.is_struct(other):
        others = {field.name: field.type for field in other}
        return _with_members(own, lambda member: combine(member.type, others.get(member.name, member.type)))
    return own


def _with_members(arrow_type: ArrowType, type_for: Callable[[ArrowField], ArrowType]) -> ArrowType:
    """Return a type with new types for the fields of a struct, the items of a list or the values of a map."""
    if pyarrow.types.is_struct(arrow_type):
        return pyarrow.struct([member.with_type(type_for(member)) for member in arrow_type])
    if pyarrow.types.is_map(arrow_type):
        item = arrow_type.item_field
        return pyarrow.map_(arrow_type.key_field, item.with_type(type_for(item)), arrow_type.keys_sorted)
    if not _is_list(arrow_type):
        return arrow_type
    item = arrow_type.value_field.with_type(type_for(arrow_type.value_field))
    if pyarrow.types.is_large_list(arrow_type):
        return pyarrow.large_list(item)
    return pyarrow.list_(item, getattr(arrow_type, "list_size", -1))
