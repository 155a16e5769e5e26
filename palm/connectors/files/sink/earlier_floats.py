"""The float columns that a job with `continues` inherits from the earlier jobs in its Parquet folder.

Without them, a first night of whole prices would settle the column as integers, and the job would then reject cents.
Import this module only after `import_pyarrow` has succeeded.

If a later integer in such a column is too large for a float, its file keeps `int64`, with a warning.
"""

from __future__ import annotations

from typing import Any, Iterator

import pyarrow

from palm.connectors.files.formats.arrow_columns import has_part, with_floats_of
from palm.connectors.files.formats.parquet_writer import load_schema, schema_key
from palm.connectors.files.formats.table_schema import Schema, cast_exactly
from palm.connectors.files.formats.widened_columns import with_integer_note
from palm.connectors.files.job_files import folder_of, url_in
from palm.errors import ResultRejected
from palm.named_jobs.azure_containers import without_container
from palm.named_jobs.connector import JobContext
from palm.named_jobs.continuation import continues_of
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.jobs import JobInfo, find_by_tokens
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Transaction


def inherit_floats(job: JobContext, url: str) -> Schema:
    """Return the columns with floats for the sink at `url`. The job stores them, so that they outlast the others."""
    records, key = JobRecords(job.id, RecordKind.EARLIER_FLOATS), schema_key(folder_of(url))
    fields: dict[str, Any] = {}
    with job.journal.transaction(read_only=True) as tx:
        if stored := records.get(tx, key):
            return load_schema(stored)
        for earlier in find_by_tokens(tx, job.earlier_tokens, job.journal.now()):
            for serialized in filter(None, _load_schemas(tx, earlier, url)):
                schema = load_schema(serialized)  # a provisional float has the null type here, and settles nothing
                fields |= {field.name: field for field in schema if has_part(field.type, pyarrow.types.is_floating)}
    floats = pyarrow.schema(fields.values())
    with job.journal.transaction() as tx:
        if job.check_owner is not None:
            job.check_owner(tx)
        records.put(tx, floats.serialize().to_pybytes(), key)
    return floats


def without_declared_integers(floats: Schema, job: JobContext) -> Schema:
    """Drop the columns that a type hint or the source's `types` declares as integers."""
    declared = job.types.hinted_integers() if job.types else set()
    if continues := continues_of(job.source):
        declared.update(continues.integer_columns)
    return pyarrow.schema(field for field in floats if field.name not in declared)


def choose_floats(floats: Schema, stored: Schema | None, tables: list[Any]) -> dict[str, Any]:
    """Return the earlier type of each column that the sink has not settled, if it holds the tables' integers."""
    settled = {field.name for field in stored or () if not has_part(field.type, pyarrow.types.is_null)}
    unsettled = (field for field in floats if field.name not in settled)
    return {field.name: field.type for field in unsettled if _can_widen(tables, field)}


def widened(schema: Schema, chosen: dict[str, Any]) -> Schema:
    """Apply the result of `choose_floats`."""
    fields = []
    for field in schema:
        float_type = with_floats_of(field.type, chosen.get(field.name, field.type))
        if float_type != field.type:
            field = with_integer_note(field, field.type).with_type(float_type)
        fields.append(field)
    return pyarrow.schema(fields)


def _can_widen(tables: list[Any], earlier: Any) -> bool:
    columns = [table.select([earlier.name]) for table in tables if table.schema.get_field_index(earlier.name) >= 0]
    integers = [column for column in columns if has_part(column[0].type, pyarrow.types.is_int64)]
    try:
        for column in integers:
            cast_exactly(column, widened(column.schema, {earlier.name: earlier.type}))
    except ResultRejected:
        return False
    return bool(integers)


def _load_schemas(tx: Transaction, earlier: JobInfo, url: str) -> Iterator[bytes | None]:
    """Yield the schemas that a job has inherited for the folder of `url`, and then those that it has written there."""
    folder = folder_of(url)
    yield JobRecords(earlier.id, RecordKind.EARLIER_FLOATS).get(tx, schema_key(folder))
    for description in earlier.sinks:
        sink_url = url_in(description) or url  # a subclass may hide its path
        if folder_of(sink_url) in (folder, without_container(folder)):
            yield JobRecords(earlier.id, RecordKind.PARQUET_SCHEMA).get(tx, schema_key(without_container(sink_url)))
