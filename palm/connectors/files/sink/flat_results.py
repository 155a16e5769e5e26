"""Takes the fields of flat results to a Parquet folder by column, without JSON.

The tables are those that `fit_results` would give. Results that could change the schema, or be rejected, are left to
it. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from enum import Enum
from itertools import chain
from typing import Any, Iterable
from uuid import UUID

import msgspec
import pyarrow

from palm.connectors.files.formats.arrow_arrays import are_within_scale, uuid_array, zone_flags
from palm.connectors.files.formats.arrow_buffers import array_of, plain_array
from palm.connectors.files.formats.arrow_columns import TYPE_OF_KIND, ZONE_UNKNOWN, ArrowType, written_type
from palm.connectors.files.formats.table_schema import Schema
from palm.connectors.files.sink.fitting import Fitted
from palm.connectors.files.sink.partition_tables import split_table
from palm.connectors.files.sink.partitioning import Partitioner
from palm.errors import ResultRejected
from palm.payloads.column_types import ColumnType, kind_of
from palm.payloads.flat_types import Fields, FlatType

_FIXED_TYPES = TYPE_OF_KIND | {"int64": pyarrow.int64(), "double": pyarrow.float64()}
"""The column types that need no survey of flat values."""

_PARTITION_TYPES = ("bool", "int64", "double", "string", "date32")


def fit_flat_results(
    fields: Fields,
    columns: dict[str, list[Any]],
    stored: Schema | None,
    types: ColumnType,
    partitioner: Partitioner | None,
) -> Fitted | None:
    """Return None if the results must go through JSON. Their values must have passed the checks of their fields."""
    if not isinstance(types, dict) or list(types) != list(fields):
        return None
    partition_by = partitioner.columns if partitioner else ()
    if not all(types.get(name) in _PARTITION_TYPES for name in partition_by):
        return None
    written = {name: types[name] for name in fields if name not in partition_by}
    schema = _fixed_schema(written) if stored is None else stored
    if schema is None or not has_flat_columns(schema, written):
        return None
    arrays = {}
    try:
        for name, field in fields.items():
            arrow_type = schema.field(name).type if name in written else _FIXED_TYPES[str(types[name])]
            arrays[name] = _to_array(columns[name], field, types[name], arrow_type)
        if partitioner is None:
            return Fitted(schema, [pyarrow.table(arrays)], [])
        table, partitions = split_table(partitioner, pyarrow.table(arrays))
    except (ValueError, ArithmeticError, ResultRejected):  # for example, pyarrow refuses a decimal that is too large
        return None
    return Fitted(schema, [table], [partitions])


def has_flat_columns(schema: Schema, types: dict[str, ColumnType]) -> bool:
    """Whether the schema has just these columns, each with a type that some flat values would leave as it is."""
    if schema.names != list(types) or schema.metadata or any(field.metadata or not field.nullable for field in schema):
        return False
    return all(_fits((), types[field.name], field.type) for field in schema)


def _fixed_schema(types: dict[str, ColumnType]) -> Schema | None:
    if not all(str(column_type) in _FIXED_TYPES for column_type in types.values()):
        return None
    return pyarrow.schema({name: _FIXED_TYPES[str(column_type)] for name, column_type in types.items()})


def _fits(values: Iterable[Any], column_type: ColumnType, arrow_type: ArrowType) -> bool:
    """Whether the values leave the column's type as it is, and pyarrow either stores them unchanged or raises."""
    if isinstance(column_type, list):
        items = chain.from_iterable(filter(None, values))
        return pyarrow.types.is_list(arrow_type) and _fits(items, column_type[0], arrow_type.value_type)
    if arrow_type == ZONE_UNKNOWN:
        return column_type == "timestamp" and not any(values)
    if kind_of(column_type) == "timestamp" and pyarrow.types.is_timestamp(arrow_type):
        return arrow_type.unit in ("us", "ns") and zone_flags(filter(None, values)) <= {bool(arrow_type.tz)}
    if kind_of(column_type) == "decimal":
        return pyarrow.types.is_decimal(arrow_type) and are_within_scale(values, arrow_type.scale)
    if column_type == "uuid" and arrow_type == pyarrow.string():  # in a list, or with an old pyarrow
        return True
    return bool(arrow_type == _FIXED_TYPES.get(str(column_type)))


def _to_array(values: list[Any], field: FlatType, column_type: ColumnType, arrow_type: ArrowType) -> Any:
    """Convert values for a column that has passed `has_flat_columns`. Raises ValueError unless they fit."""
    if issubclass(field.scalar_class, Enum | UUID):
        values = msgspec.to_builtins(values)
    if (array := plain_array(values, arrow_type, is_optional=field.is_optional)) is not None:
        return array
    if not _fits(values, column_type, arrow_type):
        raise ValueError("the values would change the column's type")
    if field.cls is UUID:
        return uuid_array(array_of(values, pyarrow.string()), written_type(arrow_type))
    return pyarrow.array(values, written_type(arrow_type))
