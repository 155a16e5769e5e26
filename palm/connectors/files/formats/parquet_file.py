"""Reads the selected columns of a Parquet file as record batches, and tells a file in a bucket which bytes they need.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

import io
import sys
from collections import Counter
from difflib import get_close_matches
from functools import cached_property, partial
from itertools import accumulate, pairwise
from typing import Any, BinaryIO, Collection, Iterable, Iterator, Sequence

import pyarrow.parquet

from palm.connectors.files.formats.empty_columns import is_provisional
from palm.connectors.files.formats.parquet_batches import MAX_BATCH_BYTES, BatchReader
from palm.connectors.files.storage.column_file import ColumnFile
from palm.connectors.files.storage.column_plan import STRIPE_BYTES, ColumnChunk
from palm.errors import BadRequest

_EMPTY_BATCH_ROWS = 4096

_open = partial(pyarrow.parquet.ParquetFile, pre_buffer=False, buffer_size=STRIPE_BYTES)


class ParquetFile:
    """An open file. Raises BadRequest if `select` names a column that neither it nor `folder_columns` has.

    Attributes:
        schema: The Arrow schema of the batches.
        row_groups: The rows of each row group.
        untyped_columns: The columns that a job has written without values, and with a provisional type.
    """

    def __init__(
        self, file: BinaryIO | ColumnFile, select: Sequence[str] | None, folder_columns: Collection[str]
    ) -> None:
        self._file = file
        self._parquet = _open(file)
        self._metadata = self._parquet.metadata
        self.row_count: int = self._metadata.num_rows
        sizes = [self._metadata.row_group(group).num_rows for group in range(self._metadata.num_row_groups)]
        self.row_groups = [range(start, stop) for start, stop in pairwise(accumulate(sizes, initial=0))]

        self._names: list[str] | None = None
        self._leaves: Sequence[int] = range(self._metadata.num_columns)
        """The indexes of Parquet's own columns. A struct has one for each member."""
        if select:
            self._names = _stored_columns(select, self._parquet.schema_arrow.names, folder_columns)
            paths = self._parquet.reader.column_paths
            self._leaves = [leaf for leaf in self._leaves if paths[leaf][0] in self._names]
        self._choose_int96_unit()
        self.schema = self._parquet.schema_arrow
        if self._names is not None:
            self.schema = pyarrow.schema(map(self.schema.field, self._names))
        self.untyped_columns = self._find_untyped_columns()

    def without_provisional_types(self, table: Any) -> Any:
        """Give `untyped_columns` the null type in rows of this file, so that they settle nothing in the next sink."""
        if not self.untyped_columns:
            return table
        nulls = pyarrow.chunked_array([pyarrow.nulls(len(table))])
        columns = table.columns  # `set_column` would copy this list for each name
        for name in self.untyped_columns:
            columns[self.schema.get_field_index(name)] = nulls
        return pyarrow.Table.from_arrays(columns, schema=pyarrow.schema(self._chunk_fields, table.schema.metadata))

    @cached_property
    def _chunk_fields(self) -> list[Any]:
        untyped = set(self.untyped_columns)
        return [field.with_type(pyarrow.null()) if field.name in untyped else field for field in self.schema]

    def batches(self, wanted: range, max_rows: int, max_bytes: int = MAX_BATCH_BYTES) -> Iterator[Any]:
        """Yield the rows from the first of `wanted` to the end of the file. Those after `wanted` may be slow to get."""
        self._announce(self._leaves, wanted)
        reader = BatchReader(self._parquet, max_rows, max_bytes, self._names)
        for group, rows in enumerate(self.row_groups):
            if rows.stop <= wanted.start:
                continue
            start = rows.start
            for batch in reader.read_group(group, self._size_of(group)):
                if self._names is not None:  # pyarrow also takes "a.b" for the member b of a struct a
                    batch = batch.select(self._names)
                yield batch.slice(min(max(wanted.start - start, 0), len(batch)))
                start += len(batch)
                self._report_progress(max(start, wanted.start))

    def _size_of(self, group: int) -> int:
        """Return the size of a row group's selected columns before compression."""
        metadata = self._metadata.row_group(group)
        if self._names == []:  # only the columns of folders
            return 0
        if self._names is None or not self._has_valid_metadata(group):
            return int(metadata.total_byte_size)
        return sum(metadata.column(leaf).total_uncompressed_size for leaf in self._leaves)

    def _has_valid_metadata(self, group: int) -> bool:
        """Whether it is safe to ask for the metadata of a row group's selected columns.

        pyarrow aborts the process if that metadata is damaged or encrypted. Its reader raises an exception instead,
        before it reads the first page.
        """
        try:
            next(self._without_pages.iter_batches(1, [group], self._names, use_threads=False), None)
        except _PageRequested:
            return True
        except (OSError, pyarrow.ArrowException):  # reported when the row group is read
            pass
        return False

    @cached_property
    def _without_pages(self) -> Any:
        return _open(_FileWithoutPages(), metadata=self._metadata, buffer_size=1)

    def _announce(self, leaves: Sequence[int], wanted: range) -> None:
        if not isinstance(self._file, ColumnFile):
            return
        chunks = []
        for group, rows in enumerate(self.row_groups):
            is_wanted = bool(rows) and rows.stop > wanted.start and rows.start < wanted.stop
            if is_wanted and self._has_valid_metadata(group):
                metadata = self._metadata.row_group(group)
                chunks += [_chunk_of(metadata.column(leaf), rows) for leaf in leaves]
        self._file.expect(chunks, wanted)

    def _report_progress(self, next_row: int) -> None:
        if isinstance(self._file, ColumnFile):
            self._file.next_row = next_row

    def _find_untyped_columns(self) -> list[str]:
        """Read the columns that are noted as provisional, because a compacted file may have the note and values."""
        names = [field.name for field in self.schema if is_provisional(field)]
        names = [name for name in names if self.schema.get_field_index(name) >= 0]  # -1 for a duplicate
        if not names:
            return []
        paths = self._parquet.reader.column_paths
        noted = set(names)
        self._announce([leaf for leaf in self._leaves if paths[leaf][0] in noted], range(self.row_count))
        for batch in BatchReader(self._parquet, _EMPTY_BATCH_ROWS, names=names):
            names = [name for name in names if batch[name].null_count == len(batch)]
            if not names:
                break
        return names

    def _choose_int96_unit(self) -> None:
        """Use a unit that holds all the INT96 timestamps, which Spark and Hive write.

        Nanoseconds overflow outside the years 1677 to 2262, and microseconds may drop digits. pyarrow reports neither.
        """
        schema = self._parquet.schema
        leaves = [leaf for leaf in self._leaves if schema.column(leaf).physical_type == "INT96"]
        if not leaves:
            return
        paths = [schema.column(leaf).path for leaf in leaves]
        in_us = _open(self._file, coerce_int96_timestamp_unit="us")
        self._announce(leaves, range(self.row_count))
        self._report_progress(self.row_count)  # this pass never stops early
        ns_values, us_values = _timestamps_of(self._parquet, paths), _timestamps_of(in_us, paths)
        overflows = has_nanoseconds = False
        for ns, us in zip(ns_values, us_values, strict=True):
            overflows |= ns // 1000 != us
            has_nanoseconds |= (ns - us * 1000) % 2**64 != 0
        if overflows and has_nanoseconds:
            raise BadRequest(
                "its INT96 timestamps have both nanoseconds and years outside 1677 to 2262: write them as "
                "TIMESTAMP_MICROS"
            )
        if overflows:
            self._parquet = in_us


class _PageRequested(Exception):
    pass


class _FileWithoutPages(io.IOBase):
    """A file that is large enough for any footer, and cannot be read."""

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return sys.maxsize

    def read(self, size: int = -1) -> bytes:
        raise _PageRequested


def _stored_columns(select: Sequence[str], in_file: Sequence[str], in_folders: Collection[str]) -> list[str]:
    """Return the selected columns that the file itself has. Raises BadRequest if one is missing or ambiguous."""
    counts = Counter(in_file)
    missing = [name for name in select if name not in counts and name not in in_folders]
    if missing:
        similar = get_close_matches(missing[0], [*in_file, *in_folders], n=1)
        advice = f": did you mean {similar[0]!r}?" if similar else ""
        raise BadRequest(f"it has no column {' or '.join(map(repr, missing))}, which select= names{advice}")
    for name in select:
        if counts[name] > 1:
            raise BadRequest(f"it has {counts[name]} columns {name!r}, and select= cannot tell them apart")
    return [name for name in select if name in counts]


def _chunk_of(column: Any, rows: range) -> ColumnChunk:
    start = column.data_page_offset
    if column.has_dictionary_page and 0 < column.dictionary_page_offset < start:
        start = column.dictionary_page_offset
    return ColumnChunk(start, start + column.total_compressed_size, rows, column.data_page_offset - start)


def _timestamps_of(parquet: Any, paths: list[str]) -> Iterator[int]:
    batches = parquet.iter_batches(columns=paths, use_threads=False)
    return _timestamps_in(column for batch in batches for column in batch.columns)


def _timestamps_in(arrays: Iterable[Any]) -> Iterator[int]:
    """Yield the timestamps in Arrow arrays, at any depth, as integers."""
    for array in arrays:
        if str(array.type).startswith("timestamp"):
            yield from array.drop_null().cast("int64").to_pylist()
        elif array.type.num_fields:
            yield from _timestamps_in(array.flatten() if str(array.type).startswith("struct") else [array.values])
