"""Divides Arrow tables among Hive's folders. Python code runs for each partition, and never for each row.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import starmap
from typing import Any, Iterator, NamedTuple, Sequence

import pyarrow.compute

from palm.connectors.files.formats.arrow_columns import with_wide_indexes
from palm.connectors.files.formats.parquet_writer import folder_tables
from palm.connectors.files.formats.result_tables import is_tabular, tables_in
from palm.connectors.files.formats.writers import encode_lines
from palm.connectors.files.sink.partitioning import Partitioner
from palm.errors import ResultRejected
from palm.named_jobs.connector import Output


class PartitionedTable(NamedTuple):
    """A table without the partition columns, and a dictionary array with the partition of each row."""

    table: Any
    partitions: Any


def split_table(partitioner: Partitioner, table: Any) -> PartitionedTable:
    """Raises ResultRejected if any row has no partition."""
    columns = [_encoded_column(partitioner, table, name) for name in partitioner.columns]
    rest = table.drop_columns(partitioner.columns)
    if any("dictionary" in str(arrow_type) for arrow_type in rest.schema.types):
        # Grouping the rows of several tables unites their dictionaries.
        rest = rest.cast(pyarrow.schema(field.with_type(with_wide_indexes(field.type)) for field in rest.schema))
    partitioner.check_other_columns(rest.num_columns)
    indexes, keys = columns[0].indices, [(value,) for value in _values_of(columns[0], partitioner.columns[0])]
    for name, column in zip(partitioner.columns[1:], columns[1:], strict=True):
        values = _values_of(column, name)
        scaled = pyarrow.compute.multiply(indexes.cast(pyarrow.int64()), len(values))
        pairs = pyarrow.compute.add(scaled, column.indices).dictionary_encode()
        numbers = [divmod(number, len(values)) for number in pairs.dictionary.to_pylist()]
        indexes, keys = pairs.indices, [(*keys[earlier], values[own]) for earlier, own in numbers]
    # None and the empty string share a folder, so the names are encoded once more.
    names = encode_partitions(list(starmap(partitioner.partition_of, keys)))
    return PartitionedTable(rest, names.take(indexes))


def split_results(partitioner: Partitioner, output: Output) -> tuple[list[Any], list[Any]]:
    """Like `tables_of`, but return the tables without the partition columns, and then the partitions of each."""
    tabular = [payload for payload in output.payloads if is_tabular(payload)]
    pairs = [split_table(partitioner, table) for table in tables_in(tabular)]
    if others := [payload for payload in output.payloads if not is_tabular(payload)]:
        lines, names = partitioner.split_lines(encode_lines(replace(output, payloads=others), "parquet"), output.types)
        table = pyarrow.concat_tables(folder_tables(None, lines, output.types, None)[1])
        pairs.append(PartitionedTable(table, encode_partitions(names)))
    return [pair.table for pair in pairs], [pair.partitions for pair in pairs]


def encode_partitions(partitions: Sequence[str]) -> Any:
    """Return the dictionary array for `PartitionedTable.partitions`."""
    return pyarrow.array(partitions, pyarrow.string()).dictionary_encode()


def group_tables(tables: Sequence[Any], partitions: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield each partition with its rows, in their order.

    The tables have the same schema, and the dictionary arrays `partitions` have an entry for each of their rows.
    """
    if not tables:
        return
    encoded = pyarrow.chunked_array(partitions).unify_dictionaries().combine_chunks()
    order = pyarrow.compute.sort_indices(encoded.indices)
    table, names, start = pyarrow.concat_tables(tables).take(order), encoded.dictionary.to_pylist(), 0
    counts = encoded.indices.value_counts()
    for index, count in sorted(zip(counts.field(0).to_pylist(), counts.field(1).to_pylist(), strict=True)):
        yield names[index], table.slice(start, count)
        start += count


def _encoded_column(partitioner: Partitioner, table: Any, name: str) -> Any:
    if table.schema.get_field_index(name) < 0:
        raise partitioner.missing_column(name)
    column = table[name]
    try:
        if pyarrow.types.is_dictionary(column.type):  # its dictionary may have values that no row has
            column = column.cast(column.type.value_type)
        if pyarrow.types.is_null(column.type) or str(column.type) == "string_view":
            column = column.cast(pyarrow.string())
        if str(column.type) == "extension<arrow.uuid>":
            column = pyarrow.chunked_array([[value and str(value) for value in column.to_pylist()]], pyarrow.string())
        return column.combine_chunks().dictionary_encode(null_encoding="encode")
    except pyarrow.ArrowException as error:
        raise _wrong_type(name, column.type) from error


def _values_of(encoded: Any, name: str) -> list[Any]:
    try:
        return list(encoded.dictionary.to_pylist())
    except (ValueError, OverflowError) as error:  # Python has no such date or text
        raise _wrong_type(name, encoded.dictionary.type) from error


def _wrong_type(name: str, arrow_type: Any) -> ResultRejected:
    return ResultRejected(
        f"the column {name!r} has values of the type {arrow_type} that partition_by cannot use: it needs text, "
        "integers, booleans or dates"
    )
