"""Warns if a job's Parquet files have other types than a file of another job in the same folder.

Readers convert every file to the types of the first, so DuckDB reads 19.99 as 20 if that has integers. Import this
module only after `import_pyarrow` has succeeded.

The check reads one file from the first or last partition, which may be of a job that this one continues. It ignores
columns that only one job has or that have no type yet, and differences that only Arrow knows, such as dictionaries. Two
jobs that begin to write to an empty folder at once may not see each other.
"""

from __future__ import annotations

import io
from contextlib import suppress
from typing import Any

import pyarrow.parquet

from palm.connectors.files.formats.arrow_columns import completed
from palm.connectors.files.formats.table_schema import Schema, written_schema
from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.storage.locations import Location
from palm.named_jobs.connector import JobContext


class TypeCheck:
    """Reads one footer of another job's, and compares the schemas of a run with it.

    The jobs that this one continues count as others, because a changed function is the usual cause of a conflict.

    Attributes:
        other_file: The name of that file, or None if the folder has none that can be read.
    """

    def __init__(self, location: Location, layout: FolderLayout, job: JobContext) -> None:
        self.other_file: str | None = None
        self._location = location
        self._folder_url = layout.folder_url
        self._warnings = job.warnings
        self._other_types: dict[str, Any] = {}
        self._compared: Schema = pyarrow.schema([])
        with suppress(Exception):  # every filesystem has its own exceptions, and credentials may allow only writing
            for name in layout.sample_other_parquet_files(job.token):
                if (schema := self._read_schema(name)) is not None:
                    self._other_types = _parquet_types(schema)
                    self.other_file = name
                    break

    def compare(self, schema: Schema | None) -> None:
        if self.other_file is None or schema is None or schema == self._compared:
            return
        self._compared = schema
        for column, own in _parquet_types(written_schema(schema)).items():
            other = self._other_types.get(column, own)
            if completed(own, other) == completed(other, own):  # a column without values has no type
                continue
            self._warnings.warn(
                "type conflict",
                f"{self._folder_url} {column}",
                f"the column {column!r} is {own} in this job's files in {self._folder_url}, but {other} in another "
                f"job's {self.other_file!r}, so readers may round its values or fail: read the folder with DuckDB's "
                "union_by_name, or write all rows with one type, with a new job in a new folder",
            )

    def compare_file(self, name: str) -> None:
        if self.other_file is not None:
            self.compare(self._read_schema(name))

    def _read_schema(self, name: str) -> Schema | None:
        with suppress(Exception), self._location.open_for_reading(name) as file:  # it may be archived, denied or gone
            return pyarrow.parquet.read_schema(file)
        return None


def _parquet_types(schema: Schema) -> dict[str, Any]:
    """Return each column's type without the details that only Arrow has, such as dictionaries and large strings."""
    file = io.BytesIO()
    pyarrow.parquet.ParquetWriter(file, schema, store_schema=False).close()
    return {field.name: field.type for field in pyarrow.parquet.read_schema(file)}
