"""Reads and writes Parquet files with pyarrow, which the `parquet` extra installs."""

from __future__ import annotations

from typing import Any, BinaryIO, Callable, Iterable, Iterator

import msgspec

from palm.client.durable.connector import Unreadable
from palm.errors import BadRequest

Rows = list[dict[str, Any]]

_BATCH_ROWS = 1024
_ROW_GROUP_BYTES = 16 << 20
_CONVERSION_ERRORS = (ValueError, TypeError, OverflowError, RuntimeError)
"""The built-in Python exception classes from which pyarrow's errors about invalid values and types derive."""


class ParquetRows:
    """Iterates over the rows of a Parquet file as JSON objects.

    `tell` returns a row number, and `seek` skips the row groups before that row without reading them.
    """

    def __init__(self, name: str, file: BinaryIO) -> None:
        self._name = name
        self._file = import_pyarrow().parquet.ParquetFile(file, pre_buffer=False, buffer_size=1 << 20)
        self._next_row = 0

    def __iter__(self) -> Iterator[bytes | Unreadable]:
        # pyarrow returns nanosecond timestamps as pandas objects, which msgspec cannot encode by itself.
        encode = msgspec.json.Encoder(enc_hook=lambda value: value.isoformat()).encode
        for batch in self._batches():
            try:
                rows = batch.to_pylist()
            except _CONVERSION_ERRORS:
                rows = None
            for index in range(len(batch)):
                self._next_row += 1
                try:
                    yield encode(rows[index] if rows else batch.slice(index, 1).to_pylist()[0])
                except (*_CONVERSION_ERRORS, AttributeError) as error:
                    yield Unreadable(
                        f"{self._name}, row {self._next_row}: a value cannot be converted to JSON: {error}"
                    )

    def _batches(self) -> Iterator[Any]:
        start = 0
        for group in range(self._file.num_row_groups):
            if start + (rows := self._file.metadata.row_group(group).num_rows) <= self._next_row:
                start += rows
                continue
            for batch in self._file.iter_batches(_BATCH_ROWS, row_groups=[group], use_threads=False):
                yield batch.slice(min(max(self._next_row - start, 0), len(batch)))
                start += len(batch)

    def tell(self) -> Any:
        return self._next_row

    def seek(self, offset: Any) -> None:
        self._next_row = offset


def read_parquet(file: BinaryIO) -> Iterator[Rows]:
    for batch in import_pyarrow().parquet.ParquetFile(file, pre_buffer=False).iter_batches(use_threads=False):
        yield batch.to_pylist()


def write_parquet(file: BinaryIO, batches: Callable[[], Iterable[Rows]]) -> None:
    """Write rows to a Parquet file. `batches` is called twice: to infer the schema, and then to write the rows.

    A column whose values have no common type is written as JSON text.
    """
    arrow = import_pyarrow()
    types: dict[str, Any] = {}
    for rows in batches():
        for name in {name: None for row in rows for name in row}:
            types[name] = _common_type(arrow, types.get(name, arrow.null()), [row.get(name) for row in rows])
    schema = arrow.schema(
        {name: arrow.string() if arrow_type is None else arrow_type for name, arrow_type in types.items()}
    )
    mixed = [name for name, arrow_type in types.items() if arrow_type is None]
    with arrow.parquet.ParquetWriter(file, schema) as writer:
        group, size = [], 0
        for rows in batches():
            rows = [row | {name: as_text(row.get(name)) for name in mixed} for row in rows] if mixed else rows
            group.append(arrow.Table.from_pylist(rows, schema))
            size += group[-1].nbytes
            if size >= _ROW_GROUP_BYTES:
                writer.write_table(arrow.concat_tables(group))
                group, size = [], 0
        if group:
            writer.write_table(arrow.concat_tables(group))


def as_text(value: Any) -> str | None:
    """Return a string or None unchanged, and any other value as JSON."""
    return value if value is None or isinstance(value, str) else msgspec.json.encode(value).decode()


def _common_type(arrow: Any, known_type: Any, values: list[Any]) -> Any:
    """Return an Arrow type that can hold both the given `values` and any value of the type `known_type`. Returns None
    if Parquet supports no such type.
    """
    try:
        schemas = [arrow.schema({"column": arrow_type}) for arrow_type in (known_type, arrow.array(values).type)]
        arrow_type = arrow.unify_schemas(schemas, promote_options="permissive").field(0).type
    except _CONVERSION_ERRORS:
        return None
    return None if "struct<>" in str(arrow_type) else arrow_type


def import_pyarrow() -> Any:
    try:
        import pyarrow.parquet
    except ImportError as error:
        raise BadRequest(f"Parquet files need pyarrow: pip install 'palm-cluster[parquet]' ({error})") from error
    return pyarrow
