"""Reads a data file of a Delta table as rows of that table.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, BinaryIO, Iterator, Mapping, Sequence

import pyarrow

from palm.connectors.files.formats.headers import match_names
from palm.connectors.files.formats.parquet_batches import MAX_BATCH_BYTES
from palm.connectors.files.formats.parquet_file import ParquetFile
from palm.connectors.files.storage.column_file import ColumnFile
from palm.connectors.files.storage.table_folders import Cells
from palm.errors import BadRequest
from palm.payloads.column_types import ColumnType


class DeltaFile(ParquetFile):
    """A file with the table's `schema`. It lacks the partition columns, and those that were added after it was written.

    A partition column takes the type that `declared` has for it, as a folder such as `year=2024` does.
    """

    def __init__(
        self,
        file: BinaryIO | ColumnFile,
        select: Sequence[str] | None,
        schema: bytes,
        cells: Cells,
        declared: Mapping[str, ColumnType],
    ) -> None:
        table = pyarrow.ipc.read_schema(pyarrow.py_buffer(schema))
        super().__init__(file, select, table.names)
        stored = self._parquet.schema_arrow.names
        lacking = {name.casefold(): name for name in table.names if name not in stored and name not in cells}
        for name in stored:
            if name.casefold() in lacking:
                raise BadRequest(f"its table spells the column {name!r} {lacking[name.casefold()]!r}: rewrite the file")
        self._constants = {}
        fields = []
        for field in map(table.field, select or table.names):
            if field.name in cells:
                wanted = declared.get(match_names([field.name], declared)[0])
                self._constants[field.name] = _parse(cells[field.name], field.type, wanted)
                field = field.with_type(self._constants[field.name].type)
            elif field.name not in stored:
                self._constants[field.name] = pyarrow.scalar(None, field.type)
            fields.append(field.remove_metadata())
        self.schema, self.untyped_columns = pyarrow.schema(fields), []

    def batches(self, wanted: range, max_rows: int, max_bytes: int = MAX_BATCH_BYTES) -> Iterator[Any]:
        for batch in super().batches(wanted, max_rows, max_bytes):
            columns = [
                pyarrow.repeat(self._constants[name], len(batch)) if name in self._constants else batch[name]
                for name in self.schema.names
            ]
            yield pyarrow.RecordBatch.from_arrays(columns, schema=self.schema)  # casts, as for Spark's INT96 times


def _parse(cell: str | None, column_type: Any, wanted: ColumnType) -> Any:
    text = pyarrow.scalar(cell or None, pyarrow.string())  # Delta takes an empty partition value for null
    if wanted == "string" or (column_type == text.type and wanted in ("int64", "double", "bool")):
        with suppress(pyarrow.ArrowInvalid):  # the function rejects the text, and names the column
            return text.cast(wanted)
    if pyarrow.types.is_timestamp(column_type) and cell and not cell.endswith("Z"):
        text = text.cast(pyarrow.timestamp("us"))
    return text.cast(column_type)
