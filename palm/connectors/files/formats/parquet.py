"""Reads Parquet files with pyarrow, which the `parquet` extra installs."""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from decimal import Decimal
from functools import cached_property
from itertools import accumulate
from typing import Any, BinaryIO, Callable, Collection, Iterable, Iterator, Mapping, NamedTuple, Sequence

import msgspec

from palm.connectors.files.formats.block import Block, record_class_for
from palm.connectors.files.formats.csv_writer import Rows
from palm.connectors.files.formats.folder_cells import cells_in
from palm.connectors.files.formats.headers import match_names
from palm.connectors.files.storage.column_file import ColumnFile
from palm.errors import BadRequest
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.row_values import decode_result, typed_value
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, Field, kind_of, map_members, map_of, scalars_in
from palm.payloads.declared import StringForm
from palm.payloads.values import check_finite

_BATCH_ROWS, _BATCH_BYTES = 1024, 2 << 20
_MAX_CHUNK_BATCH_ROWS = 16_384
"""The most rows that are read at once for chunks."""
_MAX_WIDE_BATCH_ROWS = 32_768
"""The same for wide tables, whose chunks may be larger."""
_MIN_WIDE_COLUMNS = 16
"""This decides where chunks end, so read `chunks.parquet_chunk_bytes` before changing it."""
_NARROW_BATCH_ROWS = 4096
"""How many narrow rows are converted to JSON at once. Each call of pyarrow costs as much as hundreds of values."""
_MAX_NARROW_NAME_CHARS = 400
"""The limit on the total length of a narrow file's column names, which the JSON of each row repeats."""
_MAX_ENCODED_BYTES = 4 << 20
"""The rows of a larger batch are encoded one by one, so that their JSON is not in memory all at once."""
_CONVERSION_ERRORS = (ValueError, TypeError, OverflowError, RuntimeError)
"""The built-in Python exception classes from which pyarrow's errors about invalid values and types derive."""

_KINDS = {
    "bool": "bool", "int": "int64", "uint": "int64", "float": "double", "halffloat": "double", "double": "double",
    "decimal": "decimal", "string": "string", "large_string": "string", "binary": "binary", "large_binary": "binary",
    "fixed_size_binary": "binary", "binary_view": "binary", "date": "date32", "time": "time64",
    "duration": "duration", "extension<arrow.uuid>": "uuid",
}  # fmt: skip
"""The column type for the name of an Arrow type without its size."""

_NANOSECOND_TIME = re.compile(rb'("\d\d:\d\d:\d\d)(?:\.000000|(\.\d{6}))\d{3}"')
"""Matches a time of day in JSON. The groups have the text that Python writes for its microseconds."""

_decode_cells = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encoder = msgspec.json.Encoder(enc_hook=lambda value: value.isoformat())
_encode_json, _encode_lines = _encoder.encode, _encoder.encode_lines


class _Lines(NamedTuple):
    """The payloads of a whole batch, each with a line feed."""

    rows: int
    text: bytes


_Run = _Lines | list[Any]


class ParquetRows:
    """Reads the rows of a Parquet file as JSON objects.

    `tell` returns a row number, and `seek` skips the row groups before that row without reading them.

    Attributes:
        header: The file's own names for its columns, if the function has `fields`.
        types: The types of the file's columns.
        row_count: The number of the file's rows.
        expected_stop_row: The row before which reading will probably stop. Later rows are not downloaded ahead.
        nanosecond_times: The columns with times of day in nanoseconds that the function does not declare as `str`.
    """

    def __init__(
        self,
        name: str,
        file: BinaryIO | ColumnFile,
        job_types: JobTypes,
        chunk: int | None,
        select: Sequence[str] | None = None,
        fields: Collection[str] = (),
        root: str = "",
        opened: Any = None,
    ) -> None:
        """Columns get the names of the `fields` that they fill. `root` is the path above the file's `name`.

        `opened` is the `ParquetFile` for `file`, if it needs a subclass.
        """
        pyarrow = import_pyarrow()
        from palm.connectors.files.formats.parquet_file import ParquetFile  # imports pyarrow

        self._name = name
        self._file: ParquetFile = opened or ParquetFile(file, select, cells_in(root + name))
        self._schema = schema = self._file.schema
        self.header: tuple[str, ...] = tuple(schema.names) if fields else ()
        names = dict(zip(schema.names, match_names(schema.names, fields), strict=True))
        if any(old != new for old, new in names.items()):
            self._schema = pyarrow.schema([field.with_name(names[field.name]) for field in schema], schema.metadata)
        self.row_count = self._file.row_count
        self.expected_stop_row = self.row_count
        self._column_count = len(self._file.schema)
        self._job_types = job_types
        self._chunk = chunk or 0
        self._next_row = 0
        self._recent: list[Any] = []
        """The batches that the next chunk may need. `_recent_end` is the number of the row after them."""
        self._recent_end = 0
        self._columns = _Columns(self._schema, job_types.payload)
        self.types = self._columns.types | {names[name]: None for name in self._file.untyped_columns}
        self.nanosecond_times = self._columns.nanosecond_times
        self._runs: Iterator[_Run] | None = None
        self._unread: list[Any] = []
        """The rest of the latest of the `_runs`."""
        self._chunks: Any = None

    def read(self, count: int, size_bytes: int) -> Block:
        records: list[bytes | Unreadable] = []
        while len(records) < count and size_bytes > 0 and (run := self._unread or _payloads_in(self._next_run())):
            sizes = [len(run[0].raw)] if isinstance(run[0], Unreadable) else map(len, run[: count - len(records)])
            totals = list(accumulate(sizes))
            taken = min(len(totals), bisect_left(totals, size_bytes) + 1)
            records += run[:taken]
            self._unread = run[taken:]
            self._next_row += taken
            size_bytes -= totals[taken - 1]
        return Block(range(self._next_row - len(records) + 1, self._next_row + 1), records)

    def read_lines(self, max_bytes: int) -> bytes:
        """Return the next batch as JSON Lines, or nothing if `read` must return the next rows."""
        run = self._unread or self._next_run()
        if isinstance(run, _Lines) and len(run.text) <= max_bytes:
            self._next_row += run.rows
            return run.text
        self._unread = _payloads_in(run)
        return b""

    @property
    def unread_rows(self) -> int:
        """The number of rows after which `read_lines` may succeed again, or 0 if that is not known."""
        return self._recent_end - self._next_row if self._unread else 0

    def _next_run(self) -> _Run:
        if self._runs is None:
            self._runs = self._encode_rows()
        return next(self._runs, [])

    def read_chunk(self, chunk_rows: int, size_bytes: int, stop_row: int | None = None) -> Any:
        """Return the next rows as an Arrow table, or None at the end of the file. The table ends at the next multiple
        of `chunk_rows`, or earlier at `size_bytes` or `stop_row`. `read` must not be called afterwards.
        """
        from palm.connectors.files.formats.parquet_chunks import ParquetChunks  # imports pyarrow

        if self._chunks is None:
            # For a function that takes bytes, chunks are measured as JSON. Stored jobs depend on where they end.
            as_json = not self._job_types.takes_tables()
            batches = self._batches(self._batch_rows(chunk_rows), 2 * size_bytes)
            self._chunks = ParquetChunks(batches, as_json=as_json)
        count = chunk_rows - self._next_row % chunk_rows
        if stop_row is not None:
            count = min(count, stop_row - self._next_row)
        table = self._chunks.take(count, size_bytes)
        if table is None:
            return None
        self._next_row += len(table)
        # This changes the size, so it follows the choice of the chunk's end, on which stored jobs depend.
        return self._file.without_provisional_types(table)

    def without_nanoseconds(self, record: bytes | Unreadable) -> bytes:
        """Return a row's JSON with only the microseconds of `nanosecond_times`, as stored checksums have it."""
        payload = record.raw if isinstance(record, Unreadable) else record
        if not _NANOSECOND_TIME.search(payload):
            return payload
        cells = _decode_cells(payload)
        for name in self.nanosecond_times:
            cells[name] = msgspec.Raw(_NANOSECOND_TIME.sub(rb'\1\2"', bytes(cells[name])))
        return _encode_json(cells)

    def gives_wide_tables(self) -> bool:
        return self._column_count >= _MIN_WIDE_COLUMNS and self._job_types.takes_tables()

    def _batches(self, max_rows: int, max_bytes: int) -> Iterator[Any]:
        batches = self._file.batches(range(self._next_row, self.expected_stop_row), max_rows, max_bytes)
        if self._schema is self._file.schema:
            return batches
        return (type(batch).from_arrays(batch.columns, schema=self._schema) for batch in batches)

    def _batch_rows(self, chunk_rows: int) -> int:
        max_rows = _MAX_WIDE_BATCH_ROWS if self.gives_wide_tables() else _MAX_CHUNK_BATCH_ROWS
        return min(max(chunk_rows, _BATCH_ROWS), max_rows)

    def _encode(self, row: dict[str, Any]) -> bytes | Unreadable:
        return self._job_types.encode_row(self._columns.with_objects(row))

    def _encode_rows(self) -> Iterator[_Run]:
        """Yield runs of payloads. An `Unreadable` is a run of its own."""
        for batch in self._batches(_NARROW_BATCH_ROWS if self._is_narrow else _BATCH_ROWS, _BATCH_BYTES):
            while self._recent and sum(map(len, self._recent[1:])) >= self._chunk:
                del self._recent[0]
            self._recent.append(batch)
            self._recent_end = self._next_row + len(batch)
            columns = _cells_by_name(batch)
            together = self._encode_together(batch, columns)
            runs: Iterable[_Run] = [together] if together else ([one] for one in self._encode_each(batch, columns))
            if self._chunk and self.nanosecond_times:  # these sizes decide where the chunks of a stored range end
                runs = (list(map(self.without_nanoseconds, _payloads_in(run))) for run in runs)
            yield from runs

    @cached_property
    def _record_class(self) -> Callable[..., Any] | None:
        return None if self._columns.has_maps else record_class_for(self._schema.names)

    @cached_property
    def _is_narrow(self) -> bool:
        """Whether the JSON of a batch is not much larger than the batch."""
        is_nested = any(arrow_type.num_fields for arrow_type in self._schema.types)
        return not is_nested and sum(map(len, self._schema.names)) <= _MAX_NARROW_NAME_CHARS

    def _encode_together(self, batch: Any, columns: dict[str, list[Any]]) -> _Run:
        """Return the payloads of all rows, or nothing if they must be encoded one by one."""
        size_bytes = batch.get_total_buffer_size()
        if not any(columns.values()) or self._record_class is None or size_bytes > _MAX_ENCODED_BYTES:
            return []
        try:
            for field in batch.schema:
                if re.search("float|double|extension", str(field.type)):
                    check_finite(columns[field.name], str)
            records = map(self._record_class, *columns.values())
            if not self._is_narrow:  # splitting a text takes twice its memory
                return list(map(_encode_json, records))
            return _Lines(len(batch), _encode_lines(records))
        except (*_CONVERSION_ERRORS, AttributeError):
            return []

    def _encode_each(self, batch: Any, columns: dict[str, list[Any]]) -> Iterator[bytes | Unreadable]:
        from palm.connectors.files.formats.parquet_cells import exact_rows  # imports pyarrow

        rows = (dict(zip(columns, cells, strict=True)) for cells in zip(*columns.values(), strict=True))
        for index in range(len(batch)):
            try:
                record = self._encode(next(rows) if columns else exact_rows(batch.slice(index, 1))[0])
            except (*_CONVERSION_ERRORS, AttributeError):
                record = Unreadable(_unconvertible_column(batch.slice(index, 1), self._encode))
            if isinstance(record, Unreadable) and self._chunk:
                record = record.raw  # a chunk is not JSON, and the record only counts its size
            elif isinstance(record, Unreadable):
                record = Unreadable(f"{self._name}, row {self._next_row + 1}: {record.reason}", record.raw)
            yield record

    def last_rows(self, count: int) -> Any:
        """Return the rows that `read` has returned last, as an Arrow table."""
        table = self._file.without_provisional_types(import_pyarrow().Table.from_batches(self._recent))
        del self._recent[:-1]
        return table.slice(len(table) - (self._recent_end - self._next_row) - count, count)

    def row_group_starts(self) -> list[int]:
        """Return the number of rows before each row group."""
        return [rows.start for rows in self._file.row_groups]

    def tell(self) -> Any:
        return self._next_row

    def seek(self, offset: Any) -> None:
        self._next_row = offset


class _Columns:
    """The column types of a file. A map is a JSON object, unless the function's field is a list of pairs."""

    def __init__(self, schema: Any, hinted_fields: Callable[[], Mapping[str, Field] | None]) -> None:
        from palm.connectors.files.formats.arrow_columns import is_json_text  # imports pyarrow

        self.types: dict[str, ColumnType] = {}
        self._nested: dict[str, ColumnType] = {}
        self.nanosecond_times: list[str] = []
        for field in schema:
            has_maps = "map<" in str(field.type)
            has_nanoseconds = "time64[ns]" in str(field.type)
            hint = (hinted_fields() or {}).get(field.name) if has_maps or has_nanoseconds else None
            if has_nanoseconds and not _takes_times_as_text(hint):
                self.nanosecond_times.append(field.name)
            self.types[field.name] = _column_type(field.type, hint.type if hint else None)
            if is_json_text(field):
                self.types[field.name] = "json[text]"
            elif has_maps:
                self._nested[field.name] = self.types[field.name]

    @property
    def has_maps(self) -> bool:
        return bool(self._nested)

    def with_objects(self, row: dict[str, Any]) -> dict[str, Any]:
        """Replace the lists of pairs that pyarrow returns for maps. Raises ValueError if a map has a key twice."""
        return dict(_with_objects(row, self._nested)) if self._nested else row


def _payloads_in(run: _Run) -> list[Any]:
    return run.text.splitlines() if isinstance(run, _Lines) else run


def _cells_by_name(batch: Any) -> dict[str, list[Any]]:
    """Return the values of each column, or nothing if one has no Python value, or a name occurs twice."""
    from palm.connectors.files.formats.parquet_cells import cells_of  # imports pyarrow

    try:
        columns = dict(zip(batch.schema.names, map(cells_of, batch.columns), strict=True))
    except _CONVERSION_ERRORS:
        return {}
    return columns if len(columns) == batch.num_columns else {}


def _with_objects(value: Any, column_type: ColumnType) -> Any:
    if isinstance(value, dict) and isinstance(column_type, dict):
        return {name: _with_objects(item, column_type.get(name)) for name, item in value.items()}
    if isinstance(value, list) and isinstance(column_type, list):
        return [_with_objects(item, column_type[0]) for item in value]
    if isinstance(value, list) and kind_of(column_type) == "json":
        if len(dict(value)) < len(value):
            raise ValueError("its map has a key twice")
        *_, item_type = None, *map_members(column_type)
        return {key: _with_objects(item, item_type) for key, item in value}
    return value


def _column_type(arrow_type: Any, hint: ColumnType) -> ColumnType:
    name = str(arrow_type)
    if name.startswith("struct"):
        hints = hint if isinstance(hint, dict) else {}
        return {field.name: _column_type(field.type, hints.get(field.name)) for field in arrow_type}
    if name.startswith("map"):
        *_, item_hint = None, *map_members(hint)
        key, item = _column_type(arrow_type.key_type, None), _column_type(arrow_type.item_type, item_hint)
        is_object = not isinstance(hint, list) and kind_of(key) in ("string", "int64", "date32", "uuid")
        return map_of(key, item) if is_object else [{"key": key, "value": item}]
    if hasattr(arrow_type, "value_type"):
        item_type = _column_type(arrow_type.value_type, hint[0] if isinstance(hint, list) else None)
        return item_type if name.startswith("dictionary") else [item_type]
    if name.startswith("timestamp"):
        return f"timestamp[{'ns' if arrow_type.unit == 'ns' else 'us'}{', tz=UTC' if arrow_type.tz else ''}]"
    # These details matter only if the usual type of a sink's column would be too narrow.
    if name.startswith("decimal") and (arrow_type.scale > 18 or arrow_type.precision - arrow_type.scale > 20):
        return f"decimal[{arrow_type.precision}, {arrow_type.scale}]"
    return "int64[unsigned]" if name == "uint64" else _KINDS.get(re.split(r"[\d\[(]", name)[0])


def _takes_times_as_text(hint: Field | None) -> bool:
    scalars = scalars_in(hint.type if hint else None)
    return "string" in scalars and "time64" not in scalars


def _unconvertible_column(row: Any, encode: Callable[[dict[str, Any]], object]) -> str:
    for name, column in zip(row.column_names, row.columns, strict=True):
        try:
            encode({name: column[0].as_py()})
        except (*_CONVERSION_ERRORS, AttributeError) as error:
            return f"the value in column {name!r} cannot be converted to JSON: {error}"
    return "the row cannot be converted to JSON"


def json_rows(batch: Any, *, spell_out_floats: bool) -> Rows:
    """Convert an Arrow batch to rows for a JSON encoder. Raises ValueError if a value has no such form."""
    from palm.connectors.files.formats.parquet_cells import exact_rows  # imports pyarrow

    for index, field in enumerate(batch.schema):
        if str(field.type) == "time64[ns]":  # Python would drop the nanoseconds
            batch = batch.set_column(index, field.name, batch.column(index).cast("string"))
        elif "time64[ns]" in str(field.type):
            raise ValueError(f"the times in the column {field.name!r} would lose their nanoseconds")
    rows: Rows = list(map(_Columns(batch.schema, dict).with_objects, exact_rows(batch)))
    floats = [field.name for field in batch.schema if re.search("float|double", str(field.type))]
    for row in rows if spell_out_floats else ():
        for name in floats:
            row[name] = _spell_out_floats(row[name])
    return rows


def read_parquet(file: BinaryIO, result_types: ColumnType) -> Iterator[tuple[Rows, ColumnType]]:
    """Yield the JSON rows of a file that a job has written, in batches, each with its column types.

    Release 0.4.0 wrote a dict as unmarked JSON text, or as a struct with None for each key that only other rows have.
    The job's `result_types` identify such columns.
    """
    parquet = import_pyarrow().parquet.ParquetFile(file, pre_buffer=False)
    from palm.connectors.files.formats.parquet_batches import BatchReader  # imports pyarrow
    from palm.connectors.files.formats.parquet_cells import written_rows  # imports pyarrow

    columns, results = _Columns(parquet.schema_arrow, dict), result_types if isinstance(result_types, dict) else {}
    dicts = {name: results[name] for name in columns.types if kind_of(results.get(name)) == "json"}
    texts = {name for name in dicts if columns.types[name] == "string"}
    structs = {name for name in dicts if map_members(dicts[name]) and isinstance(columns.types[name], dict)}
    types = columns.types | {name: dicts[name] for name in texts | structs}
    for batch in BatchReader(parquet, _BATCH_ROWS, _BATCH_BYTES):
        rows = [_spell_out_floats(columns.with_objects(row)) for row in written_rows(batch)]
        for row in rows:
            row.update((name, typed_value(row[name], "json[text]")) for name in texts)
            row.update((name, _without_nulls(row[name])) for name in structs if row[name])
        yield decode_result(_encode_json(rows), StringForm.OTHER, [types]), types


def _without_nulls(struct: dict[str, Any]) -> dict[str, Any]:
    return {key: item for key, item in struct.items() if item is not None}


def _spell_out_floats(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _spell_out_floats(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(_spell_out_floats, value))
    return str(Decimal(value)) if isinstance(value, float) and not math.isfinite(value) else value


def import_pyarrow() -> Any:
    try:
        import pyarrow.parquet
    except ImportError as error:
        raise BadRequest(f"Parquet files need pyarrow: pip install pyarrow ({error})") from error
    return pyarrow
