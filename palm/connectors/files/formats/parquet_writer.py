"""Writes rows to Parquet files. Import this module only after `import_pyarrow` has succeeded."""

from __future__ import annotations

import io
import logging
import re
import zlib
from functools import partial
from itertools import chain
from typing import Any, BinaryIO, Callable, Container, Iterable, NamedTuple

import pyarrow.parquet

from palm.connectors.files.formats.arrow_arrays import TooManyPlaces, to_array
from palm.connectors.files.formats.arrow_columns import ZONE_UNKNOWN, completed, with_floats_of, written_type
from palm.connectors.files.formats.arrow_lines import NATIVE_KINDS, VECTOR, parse_lines
from palm.connectors.files.formats.clock_ticks import TooPrecise
from palm.connectors.files.formats.column_survey import ColumnSurvey
from palm.connectors.files.formats.csv_writer import Rows
from palm.connectors.files.formats.empty_columns import is_provisional
from palm.connectors.files.formats.line_batches import batches_of_lines, decode_typed_rows, typed_batches
from palm.connectors.files.formats.parquet import read_parquet
from palm.connectors.files.formats.parquet_encodings import encoding_options
from palm.connectors.files.formats.row_groups import row_groups
from palm.connectors.files.formats.table_schema import Schema as Schema
from palm.connectors.files.formats.table_schema import allowing_nulls_of, extended, written_schema
from palm.connectors.files.formats.widened_columns import integer_type_of, is_widened, restore_floats, restore_integers
from palm.connectors.files.storage.locations import Location
from palm.errors import ResultRejected
from palm.named_jobs.connector import JobContext
from palm.named_jobs.job_records import JobRecords, RecordKey
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.stored_records import RecordKind
from palm.payloads.column_types import ColumnType

Batches = Iterable[tuple[Rows, ColumnType]]
"""Batches of JSON rows, each with its column types."""

_DOUBTFUL_ZERO = re.compile(rb"-(?:0|(?<=[eE]-)\d{3,})\s*[,}]")
"""Matches -0 and numbers that may be too small for a float, which pyarrow's parser reads differently from Python."""

_TYPED_TABLE_REMEDY = (
    "always return a pyarrow.Table that has the column, with a type "
    "(after Table.from_pandas, call replace_schema_metadata())"
)


def choose_schema(batches: Batches, *, is_final: bool = True, dicts: Container[str] = ()) -> Schema:
    """Return a schema that holds all the rows. A column whose values have no common type becomes text.

    Unless `is_final` is set, the types leave room for the rows of later files. `dicts` are the columns that have the
    hint `dict`.
    """
    columns: dict[str, ColumnSurvey] = {}
    for rows, types in batches:
        for name in dict.fromkeys(chain.from_iterable(rows)):
            columns.setdefault(name, ColumnSurvey()).add([row.get(name) for row in rows], _at(types, name))
    return pyarrow.schema(
        column.field(name, is_final=is_final, is_dict=name in dicts) for name, column in columns.items()
    )


def write_parquet(file: BinaryIO, schema: Schema, batches: Batches) -> None:
    """Raises ResultRejected if the schema cannot hold a value unchanged."""
    write_tables(file, schema, (table_of(schema, rows, types) for rows, types in batches))


def write_tables(file: BinaryIO, schema: Schema, tables: Iterable[Any]) -> None:
    groups = row_groups(schema, tables)
    group = next(groups, None)
    with pyarrow.parquet.ParquetWriter(file, schema, **encoding_options(group)) as writer:
        while group is not None:
            writer.write_table(group)
            group = next(groups, None)


class WrittenFiles(NamedTuple):
    """The files that a job has written to a folder. `list_names` finds them, and `scratch` is the sink's directory."""

    location: Location
    list_names: Callable[[], list[str]]
    scratch: str
    types: ColumnType

    def read_all(self) -> Batches:
        return chain.from_iterable(map(self._read, self.list_names()))

    def rewrite_all(self, schema: Schema) -> None:
        for name in self.list_names():
            written = written_schema(self._keep_integers(name, schema))
            with self.location.open_for_writing(name, self.scratch, compress_as=self.location.pattern) as file:
                write_parquet(file, written, self._read(name))

    def _keep_integers(self, name: str, schema: Schema) -> Schema:
        """Return the schema with integers in those widened columns in which the file has them."""
        if not any(map(is_widened, schema)):
            return schema
        with self.location.open_for_reading(name, compress_as=self.location.pattern) as file:
            own = {field.name: field.type for field in pyarrow.parquet.read_schema(file)}
        with_floats = []
        for field in schema:
            own_type = own.get(field.name, field.type)
            if with_floats_of(own_type, field.type) == own_type:
                with_floats.append(field.name)
        return restore_floats(restore_integers(schema), with_floats)

    def _read(self, name: str) -> Batches:
        with self.location.open_for_reading(name, compress_as=self.location.pattern) as file:
            yield from read_parquet(file, self.types)


class FolderSchema:
    """The schema that all files of a sink share. It is kept in the journal, so it outlasts restarts and retries.

    Readers of a folder take the schema of its first file, and convert the other files to it. A column's type therefore
    never changes once the column has had a value. The hint `datetime` leaves one detail to the first value:
    if that has a time zone, the earlier files are written again with it. A file can also keep integers that are too
    large for a widened column: see `widened_columns.py`.
    """

    def __init__(self, job: JobContext, location: Location) -> None:
        self._job = job
        self._url = location.url
        self._records = JobRecords(job.id, RecordKind.PARQUET_SCHEMA)
        self._key = schema_key(location.key)

    def adopt(self, serialized: bytes, files: WrittenFiles | None) -> bool:
        """Extend the schema to hold a file that a worker has written. Returns False if their types differ."""
        stored = self.load()
        own = self._keep_floats(stored, load_schema(serialized))
        schema = own if stored is None else extended(stored, own)
        written = written_schema(schema)
        untyped = []
        for field in written_schema(own):
            is_cast_by_merge = files is None and is_provisional(field)
            if field.type == written.field(field.name).type or is_cast_by_merge:
                continue
            if not pyarrow.types.is_null(field.type):
                return False
            untyped.append(field.name)
        if files is not None and self._has_table_results():
            self._warn_of_differing_tables(untyped)
        schema = allowing_nulls_of(schema, own)
        self.change(stored, schema, files)
        return True

    def change(self, stored: Schema | None, schema: Schema, files: WrittenFiles | None) -> None:
        """Replace the result of `load` with a schema that extends it. `files` is None for a single file's parts."""
        schema = self._keep_floats(stored, schema)
        if files is not None and (stored is None or schema != stored):
            self._reconcile(stored, schema, files)
        if stored is None or schema != stored:
            with self._job.journal.transaction() as tx:
                self._records.put(tx, schema.serialize().to_pybytes(), self._key)

    def _keep_floats(self, stored: Schema | None, of_file: Schema) -> Schema:
        """Return the sink's schema for a file that may have integers in a widened column, and warn if it has."""
        if stored is not None and of_file == stored:
            return of_file
        schema = restore_floats(of_file)
        columns = [field.name for field, other in zip(schema, of_file, strict=True) if field != other]
        self._job.warnings.warn_of_all(f"large integers of {self._url}", columns, self._describe_large_integers)
        return schema

    def _describe_large_integers(self, columns: list[str]) -> str:
        return (
            f"the column {' and '.join(map(repr, columns))} has integers that are too large for the earlier job's "
            f"floats, so some files of {self._url} store it as int64, and readers may round its values or fail: write "
            "all rows with one type, with a new job in a new folder"
        )

    def _reconcile(self, stored: Schema | None, schema: Schema, files: WrittenFiles) -> None:
        """Rewrite the earlier files for a new schema, or warn that they differ from it."""
        written = written_schema(schema)
        earlier = {field.name: field.type for field in written_schema(stored or [])}
        if stored is None or _has_gained_zone(stored, schema):
            files.rewrite_all(schema)
            return
        changed = [field.name for field in written if earlier.get(field.name) != field.type]
        # These files are not rewritten, because an incremental job that has read them would report them as changed.
        mistyped = [field.name for field in written_schema(stored) if field.name in changed and is_provisional(field)]
        describe = partial(self._describe_wrong_types, earlier, written)
        self._job.warnings.warn_of_all(f"provisional types of {self._url}", mistyped, describe)
        if lacking := [name for name in changed if name not in mistyped]:
            self._warn_of_changed_columns(lacking)

    def _describe_wrong_types(self, earlier: dict[str, Any], written: Schema, columns: list[str]) -> str:
        changes = " and ".join(f"{name!r} ({earlier[name]}, now {written.field(name).type})" for name in columns)
        return (
            f"the earlier files of {self._url} have no values and a provisional type in the column {changes}, so "
            "readers may convert the new values to the old type: read the folder with the new type, as in "
            f"pandas.read_parquet(folder, schema=...), or start a new job in a new folder and {_TYPED_TABLE_REMEDY}"
        )

    def _has_table_results(self) -> bool:
        return self._job.types is not None and self._job.types.returns_tables()

    def _warn_of_changed_columns(self, columns: list[str]) -> None:
        if self._has_table_results():
            self._warn_of_differing_tables(columns)
        else:
            remedy = "declare the column in the function's return hint"
            logging.getLogger("palm.client").warning("%s", self._describe_difference(remedy, columns))

    def _warn_of_differing_tables(self, columns: list[str]) -> None:
        describe = partial(self._describe_difference, _TYPED_TABLE_REMEDY)
        self._job.warnings.warn_of_all(f"differing files of {self._url}", columns, describe)

    def _describe_difference(self, remedy: str, columns: list[str]) -> str:
        return (
            f"the earlier files of {self._url} lack the column {' and '.join(map(repr, columns))} or its type: read "
            f"the folder with an option that merges schemas, such as DuckDB's union_by_name, or {remedy}"
        )

    def load_serialized(self) -> bytes | None:
        with self._job.journal.transaction(read_only=True) as tx:
            return self._records.get(tx, self._key)

    def load(self) -> Schema | None:
        return load_schema(stored) if (stored := self.load_serialized()) else None


def schema_key(url: str) -> RecordKey:
    return zlib.crc32(ascii(url).encode()), b""


def load_schema(serialized: bytes) -> Schema:
    return pyarrow.ipc.read_schema(pyarrow.py_buffer(serialized))


def folder_tables(
    stored: Schema | None, lines: bytes, types: ColumnType, hints: JobTypes | None, earlier: Batches = ()
) -> tuple[Schema, list[Any]]:
    """Convert JSON Lines for a folder that has the schema `stored`. Returns the folder's new schema, which also holds
    the rows `earlier`, and the tables to write. Raises ResultRejected if a value would change.
    """
    parts = [lambda: io.BytesIO(lines)]
    likely = stored
    if stored is None and not earlier:
        likely = _schema_of_first_vector(lines, types, hints)
    if likely is not None and _has_hinted_columns(likely, hints):
        tables = _parse_settled(lines, likely, types)
        if tables is not None:
            return likely, tables
    schema = _schema_with_hints(chain(earlier, typed_batches(parts, types)), hints)
    if stored is not None:
        schema = extended(stored, schema)
    elif (tables := _parse_settled(lines, schema, types)) is not None:
        return schema, tables
    written = written_schema(schema)
    widened = {field.name for field in schema if field.type != integer_type_of(field)}
    hinted = hints.hinted_columns() if hints else ()
    return schema, [table_of(written, *batch, widened, hinted) for batch in typed_batches(parts, types)]


def _schema_of_first_vector(lines: bytes, types: ColumnType, hints: JobTypes | None) -> Schema | None:
    """Return the schema of the first row if it has a list of floats, whose survey would cost more than writing it.

    Its other columns must have JSON's own types, because a decimal's digits and a time zone depend on all rows.
    """
    rows = decode_typed_rows(io.BytesIO(lines).readline(), types)
    schema = _schema_with_hints([(rows, types)], hints)
    if set(schema.types) - set(NATIVE_KINDS) != {VECTOR}:
        return None
    if not rows or schema.names != list(rows[0]):  # later rows would decide the order of the missing columns
        return None
    return schema


def _has_hinted_columns(schema: Schema, hints: JobTypes | None) -> bool:
    """Whether the function's hints have nothing that the schema lacks."""
    return bool(schema == extended(schema, _schema_with_hints([], hints)))


def _parse_settled(lines: bytes, schema: Schema, types: ColumnType) -> list[Any] | None:
    """Return the tables of rows that plainly fit the schema and add nothing to it, and None for any others."""
    written = written_schema(schema)
    unsettled = [field for field, other in zip(schema, written, strict=True) if field != other]
    if any(field.type != ZONE_UNKNOWN or _at(types, field.name) != "timestamp" for field in unsettled):
        return None
    if _DOUBTFUL_ZERO.search(lines):
        return None
    tables = []
    # pyarrow creates no objects that should fit in the cache, and each call costs as much as a thousand rows.
    for batch in batches_of_lines([partial(io.BytesIO, lines)], scale=8):
        table = parse_lines(batch, written, types)
        if table is None or any(table[field.name].null_count < len(table) for field in unsettled):
            return None
        tables.append(table)
    return tables


def _schema_with_hints(batches: Batches, hints: JobTypes | None) -> Schema:
    """Return a schema for the rows, with all columns of the function's return hint."""
    declared = hints.declared_columns() if hints else {}
    # A field with the hint `dict` can have any keys, whichever the source's rows have had so far.
    free: dict[str, ColumnType] = dict.fromkeys(hints.dict_columns() if hints else (), "json")
    typed = ((rows, types | free if isinstance(types, dict) else types) for rows, types in batches)
    schema = choose_schema(typed, is_final=False)
    if schema.names == ["value"] and "value" not in declared:  # a named tuple has fields, but is not an object
        return schema
    return extended(schema, choose_schema([([dict.fromkeys(declared)], declared)], is_final=False))


def _has_gained_zone(before: Schema, after: Schema) -> bool:
    """Whether a timestamp that the earlier files have without a zone, and without any value, now has one."""
    return any(
        completed(written_type(field.type), written_type(after.field(field.name).type))
        != written_type(after.field(field.name).type)
        for field in before
    )


def table_of(
    schema: Schema, rows: Rows, types: ColumnType, widened: Container[str] = (), hinted: Container[str] = ()
) -> Any:
    """Raises ResultRejected if a value would change. `hinted` are the columns of the function's return hint."""
    arrays = []
    for field in schema:
        name = field.name  # pyarrow builds a new string for each access
        values = [row.get(name) for row in rows]
        try:
            arrays.append(to_array(values, _at(types, name), field, is_widened=name in widened))
        except ValueError as error:
            remedy = _remedy_for(error, has_hint=field.name in hinted)
            raise ResultRejected(
                f"the column {field.name!r} has the type {field.type} in the earlier files, which cannot hold the "
                f"value unchanged ({error}): {remedy}. To change the column's type, start a new job in a new folder"
            ) from error
    return pyarrow.Table.from_arrays(arrays, schema=schema)


def _remedy_for(error: ValueError, *, has_hint: bool) -> str:
    if isinstance(error, TooPrecise):
        return "round it in the function, or declare the field as str"
    declare = "declare a type for all its values in the function's return hint"
    if not isinstance(error, TooManyPlaces):
        return declare
    quantize = "round it in the function with Decimal.quantize()"
    return quantize if has_hint else f"{quantize}, or {declare}"


def _at(types: ColumnType, name: str) -> ColumnType:
    return types.get(name) if isinstance(types, dict) else types if name == "value" else None
