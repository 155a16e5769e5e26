"""Reads and writes Parquet files with pyarrow, which the `parquet` extra installs."""

from __future__ import annotations

import io
import math
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any, BinaryIO, Callable, Iterable, Iterator, Mapping

import msgspec

from palm.connectors.csv_writer import Rows
from palm.errors import BadRequest
from palm.named_jobs.row_values import as_text, encode_exactly, typed_value
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, kind_of, scalars_in

_BATCH_ROWS = 1024
_ROW_GROUP_BYTES = 16 << 20
_CONVERSION_ERRORS = (ValueError, TypeError, OverflowError, RuntimeError)
"""The built-in Python exception classes from which pyarrow's errors about invalid values and types derive."""

_KINDS = {
    "bool": "bool", "int": "int64", "uint": "int64", "float": "double", "halffloat": "double", "double": "double",
    "decimal": "decimal", "string": "string", "large_string": "string", "binary": "binary", "large_binary": "binary",
    "fixed_size_binary": "binary", "binary_view": "binary", "date": "date32", "time": "time64",
    "duration": "duration", "extension<arrow.uuid>": "uuid",
}  # fmt: skip
"""The column type for the name of an Arrow type without its size."""


class ParquetRows:
    """Reads the rows of a Parquet file as JSON objects.

    `tell` returns a row number, and `seek` skips the row groups before that row without reading them.

    Attributes:
        types: The types of the file's columns.
    """

    def __init__(
        self, name: str, file: BinaryIO, encode: Callable[[dict[str, Any]], bytes | Unreadable], chunk: int | None
    ) -> None:
        self._name = name
        self._file = import_pyarrow().parquet.ParquetFile(file, pre_buffer=False, buffer_size=1 << 20)
        self._encode = encode
        self._chunk = chunk or 0
        self._next_row = 0
        self._recent: list[Any] = []
        """The batches that the next chunk may need. `_recent_end` is the number of the row after them."""
        self._recent_end = 0
        self.types = {field.name: _column_type(field.type) for field in self._file.schema_arrow}
        self._records = self._encode_rows()

    def read(self, count: int, size_bytes: int) -> dict[int, bytes | Unreadable]:
        records = {}
        for record in self._records:
            records[self._next_row] = record
            size_bytes -= len(record if isinstance(record, bytes) else record.raw)
            if len(records) == count or size_bytes <= 0:
                break
        return records

    def _encode_rows(self) -> Iterator[bytes | Unreadable]:
        for batch in self._batches():
            while self._recent and sum(map(len, self._recent[1:])) >= self._chunk:
                del self._recent[0]
            self._recent.append(batch)
            self._recent_end = self._next_row + len(batch)
            try:
                rows = batch.to_pylist()
            except _CONVERSION_ERRORS:
                rows = None
            for index in range(len(batch)):
                self._next_row += 1
                try:
                    record = self._encode(rows[index] if rows else batch.slice(index, 1).to_pylist()[0])
                except (*_CONVERSION_ERRORS, AttributeError):
                    record = Unreadable(_unconvertible_column(batch.slice(index, 1), self._encode))
                if isinstance(record, Unreadable) and self._chunk:
                    record = record.raw  # a chunk is not JSON, and the record only counts its size
                elif isinstance(record, Unreadable):
                    record = Unreadable(f"{self._name}, row {self._next_row}: {record.reason}", record.raw)
                yield record

    def last_rows(self, count: int, constants: Mapping[str, Any]) -> bytes:
        """Return the rows that were read last as a Parquet file with the same schema, and a column per constant."""
        arrow, file = import_pyarrow(), io.BytesIO()
        table = arrow.Table.from_batches(self._recent)
        table = table.slice(len(table) - (self._recent_end - self._next_row) - count, count)
        del self._recent[:-1]
        for name in [name for name in constants if name not in table.column_names]:
            table = table.append_column(name, arrow.array([constants[name]] * count))
        arrow.parquet.write_table(table, file)
        return file.getvalue()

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


def _column_type(arrow_type: Any) -> ColumnType:
    name = str(arrow_type)
    if name.startswith("struct"):
        return {field.name: _column_type(field.type) for field in arrow_type}
    if name.startswith("map"):
        return [{"key": _column_type(arrow_type.key_type), "value": _column_type(arrow_type.item_type)}]
    if hasattr(arrow_type, "value_type"):
        item_type = _column_type(arrow_type.value_type)
        return item_type if name.startswith("dictionary") else [item_type]
    if name.startswith("timestamp"):
        return f"timestamp[{'ns' if arrow_type.unit == 'ns' else 'us'}{', tz=UTC' if arrow_type.tz else ''}]"
    return _KINDS.get(re.split(r"[\d\[(]", name)[0])


def _unconvertible_column(row: Any, encode: Callable[[dict[str, Any]], object]) -> str:
    for name, column in zip(row.column_names, row.columns, strict=True):
        try:
            encode({name: column[0].as_py()})
        except (*_CONVERSION_ERRORS, AttributeError) as error:
            return f"the value in column {name!r} cannot be converted to JSON: {error}"
    return "the row cannot be converted to JSON"


def read_parquet(file: BinaryIO) -> Iterator[tuple[bytes, ColumnType]]:
    """Yield the rows of a file as batches of JSON Lines, each with its column types."""
    parquet = import_pyarrow().parquet.ParquetFile(file, pre_buffer=False)
    types = {field.name: _column_type(field.type) for field in parquet.schema_arrow}
    encoder = msgspec.json.Encoder(enc_hook=lambda value: value.isoformat())
    for batch in parquet.iter_batches(_BATCH_ROWS, use_threads=False):
        yield encoder.encode_lines([_spell_out_floats(row) for row in batch.to_pylist()]), types


def _spell_out_floats(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _spell_out_floats(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(_spell_out_floats, value))
    return str(Decimal(value)) if isinstance(value, float) and not math.isfinite(value) else value


def write_parquet(file: BinaryIO, batches: Callable[[], Iterable[tuple[Rows, ColumnType]]]) -> None:
    """Write batches of JSON rows, each with its column types, to a Parquet file. `batches` is called to choose the
    schema, and again to write the rows.

    A column whose values have no common Arrow type is written as text.
    """
    arrow = import_pyarrow()
    columns: dict[str, _ArrowColumn] = {}
    for rows, types in batches():
        for name in {name: None for row in rows for name in row}:
            columns.setdefault(name, _ArrowColumn(arrow)).include([row.get(name) for row in rows], _at(types, name))
    for name, column in columns.items():
        for rows, _ in batches() if column.needs_decimals else ():
            if column.needs_decimals:
                column.include_as_decimals([row.get(name) for row in rows])
    schema = arrow.schema({name: column.choose_type() for name, column in columns.items()})
    with arrow.parquet.ParquetWriter(file, schema) as writer:
        group, size = [], 0
        for rows, types in batches():
            arrays = [one.array([row.get(name) for row in rows], _at(types, name)) for name, one in columns.items()]
            group.append(arrow.Table.from_arrays(arrays, schema=schema))
            size += group[-1].nbytes
            if size >= _ROW_GROUP_BYTES:
                writer.write_table(arrow.concat_tables(group))
                group, size = [], 0
        if group:
            writer.write_table(arrow.concat_tables(group))


def _at(types: ColumnType, name: str) -> ColumnType:
    return types.get(name) if isinstance(types, dict) else types if name == "value" else None


class _ArrowColumn:
    """Finds an Arrow type that holds every value of a column unchanged, and converts the values to that type."""

    def __init__(self, arrow: Any) -> None:
        self._arrow = arrow
        self._column_type: ColumnType = None
        self._plain = arrow.null()
        """The type that holds the values so far, or None if there is no such type."""
        self._decimal: Any = None
        self._is_numeric = True
        self._has_floats = self._has_long_integers = False

    def include(self, values: list[Any], column_type: ColumnType) -> None:
        self._column_type = column_type or self._column_type
        known = self._plain
        self._plain = self._unify(known, lambda: self._plain_array(values, column_type))
        if column_type == "json" and known not in (self._plain, self._arrow.null()):
            self._plain = None  # a struct would add the other batch's keys
        classes = set(map(type, values)) - {type(None)}
        self._has_floats |= float in classes
        self._has_long_integers |= int in classes and any(type(one) is int and abs(one) > 2**53 for one in values)
        if self._has_floats and self._has_long_integers:
            self._plain = None
        self._is_numeric &= classes <= {int, float, Decimal}

    @property
    def needs_decimals(self) -> bool:
        """Whether the column has only numbers, but neither int64 nor double can hold them all."""
        return self._plain is None and self._is_numeric

    def include_as_decimals(self, values: list[Any]) -> None:
        known = self._arrow.null() if self._decimal is None else self._decimal
        self._decimal = self._unify(known, lambda: self._arrow.array(typed_value(values, ["decimal"])))
        self._is_numeric = self._decimal is not None

    def choose_type(self) -> Any:
        arrow = self._arrow
        if self._plain == arrow.null() and (name := self._column_type) and isinstance(name, str):
            by_kind = {
                "decimal": arrow.decimal128(38, 18),
                "timestamp": arrow.timestamp("us", "UTC" if "tz=" in name else None),
                "time64": arrow.time64("us"),
                "duration": arrow.duration("us"),
            }
            with suppress(ValueError):
                self._plain = by_kind.get(kind_of(name)) or arrow.type_for_alias(kind_of(name))
        return next(one for one in (self._plain, self._decimal, arrow.string()) if one is not None)

    def array(self, values: list[Any], column_type: ColumnType) -> Any:
        if self._plain is not None:
            return self._plain_array(values, column_type, self._plain)
        if self._decimal is not None:
            return self._arrow.array(typed_value(values, ["decimal"]), self._decimal)
        if column_type == "json":  # so that the string "1" differs from the number
            values = [value if value is None else encode_exactly(value).decode() for value in values]
        return self._arrow.array(list(map(as_text, values)), self._arrow.string())

    def _plain_array(self, values: list[Any], column_type: ColumnType, arrow_type: Any = None) -> Any:
        """Convert values to an array. Raises one of `_CONVERSION_ERRORS` if that would change a value."""
        arrow = self._arrow
        if str(column_type).startswith("timestamp[ns") and arrow_type in (None, *self._nanosecond_types()):
            with suppress(*_CONVERSION_ERRORS):  # Python's datetime has no nanoseconds
                return arrow.array(values, arrow.string()).cast(self._nanosecond_types()["tz=" in str(column_type)])
        typed = typed_value(values, [column_type])
        if "uuid" in scalars_in(column_type) and (column_type != "uuid" or not hasattr(arrow, "uuid")):
            typed = values
        array = arrow.array(typed, arrow_type)
        name = str(array.type)
        if "tz=" in name and name.startswith("timestamp") and arrow_type is None:
            array = array.cast(arrow.timestamp("us", "UTC"))
        # pyarrow silently drops time zones, and converts strings to bytes and booleans to numbers.
        is_simple = len(set(map(type, typed)) - {type(None)}) <= 1 and not re.search("time|struct|list", name)
        if arrow_type is None and not is_simple and not _is_kept(typed, array.to_pylist(), column_type == "json"):
            raise ValueError
        return array

    def _nanosecond_types(self) -> tuple[Any, Any]:
        return self._arrow.timestamp("ns"), self._arrow.timestamp("ns", "UTC")

    def _unify(self, known: Any, create_array: Callable[[], Any]) -> Any:
        """Return a type for both the values of type `known` and the array's values, or None if there is none."""
        if known is None:
            return None
        try:
            found = create_array().type
            schemas = [self._arrow.schema({"column": arrow_type}) for arrow_type in (known, found)]
            unified = self._arrow.unify_schemas(schemas, promote_options="permissive").field(0).type
        except _CONVERSION_ERRORS:
            return None
        names = {re.split(r"[\d\[(<]", str(one))[0] for one in (known, found)} - {"null"}
        is_lossless = len(names) <= 1 or names in ({"int", "double"}, {"int", "decimal"})
        return unified if is_lossless and "struct<>" not in str(unified) else None


def _is_kept(written: Any, read: Any, is_exact: bool) -> bool:
    """Whether Arrow has kept a value. Unless `is_exact` is set, a dict may have gained keys whose values are None."""
    if isinstance(written, dict) and isinstance(read, dict):
        return all(_is_kept(written.get(name, ... if is_exact else None), read[name], is_exact) for name in read)
    if isinstance(written, list) and isinstance(read, list):
        return all(_is_kept(*pair, is_exact) for pair in zip(written, read, strict=True))
    return isinstance(written, bool) == isinstance(read, bool) and (written == read or written != written)


def import_pyarrow() -> Any:
    try:
        import pyarrow.parquet
    except ImportError as error:
        raise BadRequest(f"Parquet files need pyarrow: pip install pyarrow ({error})") from error
    return pyarrow
