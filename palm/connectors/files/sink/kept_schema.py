"""Gives the new files of a replacement the schema of the old Parquet files that stay in other partitions.

Readers convert every file to the schema of the first, and may round its numbers to do so. Import this module only after
`import_pyarrow` has succeeded.
"""

from __future__ import annotations

import io
import logging
from contextlib import suppress
from functools import partial
from typing import Callable, Sequence

import pyarrow.parquet

from palm.connectors.files.formats.empty_columns import as_written, is_provisional, unsettled
from palm.connectors.files.formats.parquet_writer import write_tables
from palm.connectors.files.formats.table_schema import Schema, cast_exactly, extended
from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.downloads import download
from palm.connectors.files.storage.first_readable import AllArchived, read_first
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.errors import ConnectorError, ResultRejected

_FOOTER_BYTES = 64 << 10
"""The end of a file that usually holds its schema. pyarrow first reads as much."""

_REWRITE_BYTES = 8 << 20
"""The total size of the files that are rewritten at once. They are much larger in memory."""

log = logging.getLogger("palm.client")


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
    listed = {file.name: file for file in location.matches(f"{scratch}/*")} if location.is_s3 else {}
    schemas = for_each(location, lambda name: _schema_of(location, name, listed.get(name)), staged)
    new_schemas: dict[str, Schema] = {}
    old_types = _types_of(old)
    changed: dict[str, object] = {}
    for name, schema in zip(staged, schemas, strict=True):
        fields = extended(unsettled(old), unsettled(schema))
        shared = pyarrow.schema(as_written(field).with_nullable(True) for field in fields)
        if _types_of(shared) != _types_of(schema):
            new_schemas[name] = shared
        changed |= {field.name: field.type for field in shared if old_types.get(field.name) != field.type}
    _rewrite_all(location, scratch, new_schemas, listed)
    if of_others is not None:  # `FolderSchema` reports how the job's own files differ
        _warn_of_changed_columns(location, of_others, changed)


def _warn_of_changed_columns(location: Location, old: Schema, new_types: dict[str, object]) -> None:
    mistyped = {field.name: field.type for field in old if field.name in new_types and is_provisional(field)}
    if mistyped:  # unlike the null type, a provisional one also affects a merged schema
        log.warning(
            "the other partitions of %s have no values and a provisional type in the column %s, so readers may convert "
            "the new values to the old type: read the folder with the new type, as in "
            "pandas.read_parquet(folder, schema=...)",
            location.url,
            " and ".join(f"{name!r} ({old_type}, now {new_types[name]})" for name, old_type in mistyped.items()),
        )
    if lacking := [name for name in new_types if name not in mistyped]:
        log.warning(
            "the other partitions of %s lack the column %s or its type: read the folder with an option that merges "
            "schemas, such as DuckDB's union_by_name",
            location.url,
            " and ".join(map(repr, lacking)),
        )


def _first_schema(location: Location, names: Sequence[str]) -> Schema | None:
    try:
        return read_first(location, partial(_schema_of, location), names)
    except AllArchived as error:
        log.warning(
            "the new files of %s may not have the schema of those that stay, such as %r, because those are archived "
            "and cannot be read",
            location.url,
            str(error),
        )
        return None


def _schema_of(location: Location, name: str, listed: FileInfo | None = None) -> Schema:
    if listed is not None and listed.size:
        with suppress(Exception):  # the footer is larger, the file is compressed, or the error will come again
            footer = download(location, listed, max(0, listed.size - _FOOTER_BYTES), listed.size)
            return pyarrow.parquet.read_schema(io.BytesIO(footer))
    with location.open_for_reading(name) as file:
        return pyarrow.parquet.read_schema(file)


def _types_of(schema: Schema) -> dict[str, object]:
    return {field.name: field.type for field in schema}


def _rewrite_all(location: Location, scratch: str, schemas: dict[str, Schema], listed: dict[str, FileInfo]) -> None:
    largest_bytes = max((file.size or 1 for file in listed.values()), default=_REWRITE_BYTES)

    def rewrite(name: str) -> None:
        _rewrite(location, scratch, name, schemas[name])

    for_each(location, rewrite, list(schemas), max_at_once=max(1, _REWRITE_BYTES // largest_bytes))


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
