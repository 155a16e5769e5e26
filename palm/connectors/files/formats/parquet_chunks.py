"""Cuts the batches of a Parquet file into chunks, without converting any value.

A chunk never passes a multiple of the chunk size, so a file can be divided at any such row and still gives the same
chunks. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import cached_property
from typing import Any, Iterator, Sequence

import pyarrow.compute

from palm.connectors.files.formats.arrow_values import BatchSizes

_WHOLE_DICTIONARY_BYTES = 1 << 16
"""The size up to which every chunk has all the values of a dictionary column, such as the categories of pandas."""


class ParquetChunks:
    """Takes chunks from the front of a sequence of record batches with one schema. `as_json` is as for `row_sizes`."""

    def __init__(self, batches: Iterator[Any], *, as_json: bool) -> None:
        self._as_json = as_json
        self._batches = _with_sizes(filter(len, batches), as_json)
        self._batch: _Batch | None = None
        self._next_row = 0

    def take(self, max_rows: int, max_bytes: int) -> Any:
        """Return a table that ends with the row at which it reaches either limit, or None after the last row.

        Measuring each row has a high cost for each batch, so that waits until the chunk may reach `max_bytes`.
        """
        pieces = []
        unmeasured: list[tuple[_Batch, int, int]] = []
        possible_bytes = 0.0
        room_bytes = max_bytes
        while max_rows > 0 and room_bytes > 0 and (batch := self._unfinished_batch()):
            start = self._next_row
            stop = min(start + max_rows, len(batch.rows))
            possible_bytes += batch.max_bytes
            if possible_bytes < max_bytes:
                unmeasured.append((batch, start, stop))
            else:
                room_bytes -= sum(earlier.size_of(first, end) for earlier, first, end in unmeasured)
                unmeasured.clear()
                stop = min(stop, batch.stop_after(start, room_bytes))
                room_bytes -= batch.size_of(start, stop)
            pieces.append(batch.rows.slice(start, stop - start))
            dictionary_columns = batch.dictionary_columns
            max_rows -= stop - start
            self._next_row = stop
        if not pieces:
            return None
        table = pyarrow.Table.from_batches(pieces)
        # Functions that take bytes may rely on a category having the same code in every chunk.
        return table if self._as_json else _without_unused_values(table, dictionary_columns)

    def _unfinished_batch(self) -> _Batch | None:
        if self._batch is None or self._next_row == len(self._batch.rows):
            self._batch = next(self._batches, None)
            self._next_row = 0
        return self._batch


class _Batch:
    """A record batch whose rows are measured on demand. Together they have at most `max_bytes`."""

    def __init__(self, rows: Any, sizes: BatchSizes, dictionary_columns: list[int]) -> None:
        self.rows = rows
        self.max_bytes = sizes.upper_bound(rows)
        self.dictionary_columns = dictionary_columns
        self._sizes = sizes

    def size_of(self, start: int, stop: int) -> int:
        return self._bytes_before(stop) - self._bytes_before(start)

    def stop_after(self, start: int, size_bytes: int) -> int:
        """Return the index after the row with which those from `start` reach this size. It may be past the end."""
        return bisect_left(self._ends, self._bytes_before(start) + size_bytes, start) + 1

    def _bytes_before(self, row: int) -> int:
        return self._ends[row - 1] if row else 0

    @cached_property
    def _ends(self) -> Sequence[int]:
        """For each row, the size of the rows up to and including it."""
        count = len(self.rows)
        sizes = self._sizes.row_sizes(self.rows)
        if isinstance(sizes, int):
            return range(sizes, sizes * count + 1, sizes) if sizes else [0] * count
        return memoryview(pyarrow.compute.cumulative_sum(sizes).buffers()[1]).cast("q")[:count]


def _with_sizes(batches: Iterator[Any], as_json: bool) -> Iterator[_Batch]:
    sizes = None
    for batch in batches:
        if sizes is None:
            sizes = BatchSizes(batch, as_json=as_json)
            dictionaries = [index for index, kind in enumerate(batch.schema.types) if pyarrow.types.is_dictionary(kind)]
        yield _Batch(batch, sizes, dictionaries)


def _without_unused_values(table: Any, dictionary_columns: list[int]) -> Any:
    """Shorten large dictionaries, which would otherwise be sent whole with each chunk. Their order is kept."""
    for index in dictionary_columns:
        pieces = table[index].chunks
        if all(piece.dictionary.nbytes <= _WHOLE_DICTIONARY_BYTES for piece in pieces):
            continue
        if len(pieces) > 1 and all(piece.dictionary.equals(pieces[0].dictionary) for piece in pieces[1:]):
            # Separate parts of a dictionary would not show the order of all its values.
            pieces = [pyarrow.concat_arrays(pieces)]
        table = table.set_column(index, table.field(index), pyarrow.chunked_array(list(map(_shortened, pieces))))
    return table


def _shortened(column: Any) -> Any:
    used = column.indices.drop_null().unique().sort()
    indices = pyarrow.compute.index_in(column.indices, used).cast(column.type.index_type)
    return pyarrow.DictionaryArray.from_arrays(indices, column.dictionary.take(used), ordered=column.type.ordered)
