"""Gives the new files of a replacement the schema of the old Parquet files that stay in other partitions.

Readers convert every file to the schema of the first, and may round its numbers to do so. Import this module only after
`import_pyarrow` has succeeded.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import Callable, Sequence

import pyarrow.parquet

from palm.connectors.files.formats.parquet_writer import write_tables
from palm.connectors.files.formats.table_schema import Schema, cast_exactly, extended
from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.locations import Location
from palm.errors import ConnectorError, ResultRejected


def match_kept_schema(
    location: Location, scratch: str, staged: Sequence[str], kept: Sequence[str], list_own: Callable[[], Sequence[str]]
) -> None:
    """Rewrite the staged files that differ from those that stay. Raises ConnectorError if a value would change.

    `list_own` returns the files of the job's earlier runs, which may have got the schema of old files that are gone.
    """
    of_others = _first_schema(location, kept)
    old = _first_schema(location, list_own()) if of_others is None else of_others
    if old is None:
        return
    schemas = for_each(location, partial(_schema_of, location), staged)
    old_types = _types_of(old)
    changed: dict[str, None] = {}
    for name, schema in zip(staged, schemas, strict=True):
        shared = pyarrow.schema(field.with_nullable(True) for field in extended(old, schema))
        if _types_of(shared) != _types_of(schema):
            _rewrite(location, scratch, name, shared)
        changed |= {field.name: None for field in shared if old_types.get(field.name) != field.type}
    if changed and of_others is not None:  # `FolderSchema` reports how the job's own files differ
        logging.getLogger("palm.client").warning(
            "the other partitions of %s lack the column %s or its type: read the folder with an option that merges "
            "schemas, such as DuckDB's union_by_name",
            location.url,
            " and ".join(map(repr, changed)),
        )


def _first_schema(location: Location, names: Sequence[str]) -> Schema | None:
    for name in names:
        with suppress(FileNotFoundError):  # a later job has replaced it
            return _schema_of(location, name)
    return None


def _schema_of(location: Location, name: str) -> Schema:
    with location.open_for_reading(name) as file:
        return pyarrow.parquet.read_schema(file)


def _types_of(schema: Schema) -> dict[str, object]:
    return {field.name: field.type for field in schema}


def _rewrite(location: Location, scratch: str, name: str, schema: Schema) -> None:
    try:
        with location.open_for_writing(name, scratch, compress_as=name) as new, location.open_for_reading(name) as file:
            reader = pyarrow.parquet.ParquetFile(file)
            groups = (reader.read_row_group(index, use_threads=False) for index in range(reader.num_row_groups))
            write_tables(new, schema, (cast_exactly(group, schema) for group in groups))
    except ResultRejected as error:
        raise ConnectorError(
            f"the new rows do not fit the partitions of {location.url} that stay, so the old output stays whole: "
            f"{error}, or replace every partition in one job"
        ) from error
