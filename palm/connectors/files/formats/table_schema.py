"""Fits the tables that a function has returned to the one schema of a Parquet sink, without changing any value.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from typing import Any, Iterable, Mapping

import pyarrow.compute
import pyarrow.parquet
from pyarrow import types

from palm.connectors.files.formats.arrow_columns import completed, has_part, has_seconds, is_number, written_type
from palm.connectors.files.formats.arrow_values import simplified
from palm.connectors.files.formats.empty_columns import as_written, is_provisional, with_provisional_type
from palm.connectors.files.formats.periods import frequency_of
from palm.connectors.files.formats.widened_columns import integer_type_of, is_widened, with_integer_note, without_notes
from palm.errors import ResultRejected

Schema = Any

_EXACT_INTEGERS = {pyarrow.float16(): 2**11, pyarrow.float32(): 2**24, pyarrow.float64(): 2**53}
"""For each float, the number from which it may be a rounded integer."""


def fit_tables(
    stored: Schema | None, tables: list[Any], source_types: Mapping[str, bytes] | None = None
) -> tuple[Schema, list[Any]]:
    """Return the sink's schema with the new columns of these tables, and the tables as they are to be written.

    `source_types` is `JobTypes.arrow_types`. Raises ResultRejected if a value would change, or Parquet has no type for
    a column.
    """
    schema = stored
    for table in tables:
        schema = extended(table.schema if schema is None else schema, table.schema)
    schema = _allowing_nulls(schema, tables)
    if stored is None or schema != stored:
        _check_writable(schema)
        for index in range(len(stored or ()), len(schema)):
            schema = schema.set(index, with_provisional_type(schema[index], source_types or {}))
    differs_in_files = has_seconds(schema) or any(is_provisional(field) or is_widened(field) for field in schema)
    written = written_schema(schema) if differs_in_files else schema
    return schema, [cast_exactly(table, written) for table in tables]


def extended(schema: Schema, other: Schema) -> Schema:
    """Return `schema` with the columns that only `other` has, and with its types for what has been empty so far."""
    if schema == other:
        return schema
    for field in other:
        if (index := schema.get_field_index(field.name)) < 0:
            schema = schema.append(field.with_nullable(True))
        elif types.is_null(field.type):  # a provisional type stays that of the earlier files
            continue
        elif types.is_null(known := schema[index].type):
            schema = schema.set(index, field.with_nullable(True))
        elif known != field.type and not is_number(known):  # `set` copies the schema, which is slow if that is wide
            own = schema[index]
            if is_widened(field) and has_part(known, types.is_null):
                own = with_integer_note(own, integer_type_of(field))
            schema = schema.set(index, own.with_type(completed(known, field.type)))
    return schema


def allowing_nulls_of(schema: Schema, other: Schema) -> Schema:
    """Return `schema`, in which a column may be null if it may be null or is missing in `other`."""
    required = {field.name for field in other if not field.nullable}
    return pyarrow.schema(field.with_nullable(field.nullable or field.name not in required) for field in schema)


def written_schema(schema: Schema) -> Schema:
    fields = map(without_notes, schema)
    return pyarrow.schema(as_written(field.with_type(written_type(field.type))) for field in fields)


def cast_exactly(table: Any, schema: Schema) -> Any:
    """Return the table with this schema, and nulls in the columns that it lacks. Raises ResultRejected if a value
    would change.
    """
    if table.schema.equals(schema, check_metadata=True):
        return table
    present, columns = set(table.column_names), []
    for field in schema:
        column = table[field.name] if field.name in present else pyarrow.nulls(len(table))
        if column.null_count == len(column):
            column = pyarrow.nulls(len(column), field.type)
        elif frequency_of(table.field(field.name)) not in (None, frequency_of(field)):  # a cast keeps only the numbers
            raise ResultRejected(
                f"the column {field.name!r} must have periods of one frequency in all results, or in none: cast the "
                "column to one type in the function"
            )
        elif column.type != field.type:
            column = pyarrow.chunked_array([_cast_column(piece, field) for piece in column.chunks], field.type)
        columns.append(column)
    return pyarrow.Table.from_arrays(columns, schema=schema)


def _allowing_nulls(schema: Schema, tables: Iterable[Any]) -> Schema:
    for index, field in enumerate(schema):
        is_required = not field.nullable
        if is_required and any(
            field.name not in table.schema.names or table[field.name].null_count for table in tables
        ):
            schema = schema.set(index, field.with_nullable(True))
    return schema


def _check_writable(schema: Schema) -> None:
    for field in schema:
        try:
            empty = pyarrow.Table.from_batches([], pyarrow.schema([field]))
            pyarrow.parquet.write_table(empty, pyarrow.MockOutputStream())
        except pyarrow.ArrowException as error:
            raise ResultRejected(
                f"Parquet has no type for the column {field.name!r}, which is {field.type}: cast it in the function"
            ) from error


def _cast_column(array: Any, field: Any) -> Any:
    try:
        if types.is_int64(array.type) and types.is_float64(field.type):
            return array.cast(field.type)  # pyarrow's own check is enough here
        source = array.dictionary_decode() if types.is_dictionary(array.type) else array
        if _is_same(source, converted := source.cast(field.type)):
            return converted
    except pyarrow.ArrowException:
        pass
    raise ResultRejected(
        f"the column {field.name!r} has the type {field.type} in the earlier results, which cannot hold these values "
        f"of {array.type} unchanged: cast the column to one type in the function. To change the column's type, start "
        "a new job in a new folder"
    )


def _is_same(before: Any, after: Any) -> bool:
    """Whether a cast has kept every value. pyarrow's own check lets it round floats, parse text and drop fields."""
    if before.type == after.type or before.null_count == len(before):
        return True
    before, after = simplified(before), simplified(after)
    if _family_of(before.type) != _family_of(after.type):
        return False
    if types.is_struct(before.type):
        members = dict(zip([field.name for field in after.type], after.flatten(), strict=True))
        pairs = zip([field.name for field in before.type], before.flatten(), strict=True)
        return all(name in members and _is_same(member, members[name]) for name, member in pairs)
    if types.is_nested(before.type):
        return _is_same(before.flatten(), after.flatten())
    if types.is_floating(before.type) and not types.is_floating(after.type):
        largest = pyarrow.compute.max(pyarrow.compute.abs(before.cast("double"))).as_py()
        if largest >= _EXACT_INTEGERS[before.type]:
            return False
    restored = after.cast(before.type)
    if not types.is_floating(before.type):
        return bool(restored.equals(before))
    before, restored = before.cast("double"), restored.cast("double")
    is_kept = pyarrow.compute.or_(pyarrow.compute.equal(before, restored), pyarrow.compute.is_nan(before))
    return bool(pyarrow.compute.all(is_kept).as_py())


def _family_of(arrow_type: Any) -> str:
    """Return a name that types share if their values mean the same kind of thing."""
    if is_number(arrow_type):
        return "number"
    if types.is_timestamp(arrow_type):
        return "instant" if arrow_type.tz else "local time"
    name = str(arrow_type)
    return next((family for family in _FAMILIES if family in name.partition("<")[0]), name)


_FAMILIES = ("struct", "list", "string", "binary", "date", "time", "duration")
