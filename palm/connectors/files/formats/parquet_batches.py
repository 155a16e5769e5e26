"""Reads a Parquet file in batches that are limited in bytes as well as in rows. pyarrow counts only rows.

Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from typing import Any, Iterator

MAX_BATCH_BYTES = 32 << 20

MIN_FIRST_ROWS = 16
"""The size of the first batch if the file's metadata cannot rule out very large rows."""


class BatchReader:
    """Reads the columns `names` of a `pyarrow.parquet.ParquetFile`, or all.

    A row group's size gives the mean size of its rows, but counts a repeated value only once. Each batch is therefore
    measured too, and limits the next.
    """

    def __init__(
        self, parquet: Any, max_rows: int, max_bytes: int = MAX_BATCH_BYTES, names: list[str] | None = None
    ) -> None:
        self._parquet = parquet
        self._max_rows = max_rows
        self._max_bytes = max_bytes
        self._names = names
        self._fitting_rows: int | None = None
        """How many rows like those of the latest batch fit in one."""
        self._dictionary_columns: dict[int, bool] | None = None
        """The indexes of the columns that have a dictionary, and whether it is at their top level."""

    def __iter__(self) -> Iterator[Any]:
        for group in range(self._parquet.num_row_groups):
            yield from self.read_group(group, self._parquet.metadata.row_group(group).total_byte_size)

    def read_group(self, group: int, size_bytes: int) -> Iterator[Any]:
        """`size_bytes` is the size of the group's selected columns before compression."""
        group_rows = self._parquet.metadata.row_group(group).num_rows
        size_bytes = max(1, size_bytes)
        max_rows = min(self._max_rows, max(1, self._max_bytes * group_rows // size_bytes))
        # No row is larger than its whole group, unless it repeats a value in a list.
        rows = self._fitting_rows or max(MIN_FIRST_ROWS, self._max_bytes // size_bytes)
        read_rows = 0
        for batch in self._parquet.iter_batches(min(rows, max_rows), [group], self._names, use_threads=False):
            self._fitting_rows = self._max_bytes * len(batch) // max(1, self._size_of(batch)) + 1
            yield batch
            read_rows += len(batch)
            # A short batch must not shift the later ones, or each chunk would be made of two.
            self._parquet.reader.set_batch_size(min(self._fitting_rows, max_rows - read_rows % max_rows))

    def _size_of(self, batch: Any) -> int:
        """Estimate the size of the rows' own values. A dictionary has those of a whole row group."""
        if self._dictionary_columns is None:
            types = enumerate(map(str, batch.schema.types))
            self._dictionary_columns = {at: name.startswith("dictionary") for at, name in types if "dictionary" in name}
        size_bytes: int = batch.get_total_buffer_size()
        for index, is_top_level in self._dictionary_columns.items():
            column = batch.column(index)
            size_bytes -= column.get_total_buffer_size()
            if is_top_level:
                size_bytes += len(column) * column.dictionary.nbytes // max(1, len(column.dictionary))
        return size_bytes
