"""Fits results to the partitions and the schema of a Parquet sink, for ordinary and direct jobs.

It only computes: the caller stores the schema, and writes the tables. Import this module only after `import_pyarrow`
has succeeded.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Callable, NamedTuple

import pyarrow

from palm.connectors.files.formats.arrow_columns import has_part
from palm.connectors.files.formats.parquet_writer import Batches, folder_tables
from palm.connectors.files.formats.result_tables import has_tables, is_tabular
from palm.connectors.files.formats.table_schema import Schema, cast_exactly, extended, fit_tables, written_schema
from palm.connectors.files.formats.unstorable import StorableCheck
from palm.connectors.files.formats.widened_columns import is_widened, restore_floats, restore_integers
from palm.connectors.files.formats.writers import encode_lines, tables_of
from palm.connectors.files.sink.earlier_floats import choose_floats, widened
from palm.connectors.files.sink.partition_tables import encode_partitions, split_results
from palm.connectors.files.sink.partitioning import Partitioner
from palm.errors import ResultRejected
from palm.named_jobs.connector import Output
from palm.named_jobs.job_types import JobTypes


class Fitted(NamedTuple):
    """The sink's new schema, and the tables to write. `partitions` is as for `group_tables`, if the sink has any.

    If the tables keep integers in a widened column, so does the schema, and `FolderSchema` restores the floats.
    """

    schema: Schema
    tables: list[Any]
    partitions: list[Any]


def fit_results(
    output: Output,
    stored: Schema | None,
    types: JobTypes,
    partitioner: Partitioner | None = None,
    *,
    earlier_floats: Schema | None = None,
    read_written: Callable[[], Batches] = tuple,
    are_own: bool = False,
) -> Fitted | None:
    """Return None if the results are empty tables. Raises ResultRejected if one does not fit unchanged.

    Args:
        stored: The sink's schema so far.
        earlier_floats: The columns in which inferred integers become floats. See `earlier_floats.py`. With None,
            widened columns never return to integers.
        read_written: Returns the rows of the job's files. Release 0.4.0 wrote them without storing a schema.
        are_own: Whether this process has encoded the tables.
    """
    fit = partial(_fit, output, types, partitioner, earlier_floats, read_written, are_own)
    if earlier_floats is None or stored is None or not any(map(is_widened, stored)):
        return fit(stored)
    of_open_file, stored = stored, restore_floats(stored)
    if of_open_file != stored:  # each change of the schema would end a worker's files
        with suppress(ResultRejected):
            return fit(of_open_file)
    try:
        return fit(stored)
    except ResultRejected as error:
        try:
            fitted = fit(restore_integers(stored))
        except ResultRejected:
            raise error from error.__cause__  # it names the types that the files have
    assert fitted is not None, "empty tables are not rejected"
    exact_floats = choose_floats(stored, None, fitted.tables)
    return _with_schema(fitted, restore_floats(fitted.schema, exact_floats))


def _fit(
    output: Output,
    types: JobTypes,
    partitioner: Partitioner | None,
    earlier_floats: Schema | None,
    read_written: Callable[[], Batches],
    are_own: bool,
    stored: Schema | None,
) -> Fitted | None:
    partitions: list[Any] = []
    partition_by = partitioner.columns if partitioner else ()
    if not has_tables(output.payloads):
        lines = encode_lines(output, "parquet")
        StorableCheck(output.types, stored, partition_by).check(lines)
        if partitioner is not None:
            lines, names = partitioner.split_lines(lines, output.types)
            partitions = [encode_partitions(names)]
            types = types.without_declared(partitioner.columns)
        written = read_written() if stored is None else ()
        fitted = Fitted(*folder_tables(stored, lines, output.types, types, written), partitions)
        if earlier_floats and (stored is None or fitted.schema != stored):
            return _widen_rows(fitted, stored, earlier_floats)
        return fitted

    if rows := [payload for payload in output.payloads if not is_tabular(payload)]:
        lines = encode_lines(replace(output, payloads=rows), "parquet")
        StorableCheck(output.types, stored, partition_by).check(lines)
    if partitioner is None:
        tables = tables_of(output, are_own=are_own)
    else:
        tables, partitions = split_results(partitioner, output)
    if not tables:
        return None
    if earlier_floats and (chosen := choose_floats(earlier_floats, stored, tables)):
        tables = [cast_exactly(table, widened(table.schema, chosen)) for table in tables]
    return Fitted(*fit_tables(stored, tables, types.arrow_types), partitions)


def _widen_rows(fitted: Fitted, stored: Schema | None, earlier_floats: Schema) -> Fitted:
    doubles = pyarrow.schema(field for field in earlier_floats if not has_part(field.type, _is_narrow_float))
    schema = widened(fitted.schema, choose_floats(doubles, stored, fitted.tables))
    if stored is not None:  # a struct may have members that are settled
        schema = extended(stored, schema)
    return _with_schema(fitted, schema)


def _with_schema(fitted: Fitted, schema: Schema) -> Fitted:
    written = written_schema(schema)
    return Fitted(schema, [cast_exactly(table, written) for table in fitted.tables], fitted.partitions)


def _is_narrow_float(arrow_type: Any) -> bool:
    """Whether only tables can have this type. A column of it would reject the numbers of all later JSON rows."""
    return arrow_type in (pyarrow.float16(), pyarrow.float32())
