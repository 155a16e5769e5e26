"""Cuts the batches of a Parquet file into chunks, without converting any value.

A chunk never passes a multiple of the chunk size, so a file can be divided at any such row and still gives the same
chunks. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Any, Iterator, Sequence

import pyarrow.compute

from palm.connectors.files.formats.arrow_values import row_sizes

_WHOLE_DICTIONARY_BYTES = 1 << 16
"""The size up to which every chunk has all the values of a dictionary column, such as the categories of pandas."""


class ParquetChunks:
    """Takes chunks from the front of a sequence of record batches. `as_json` is as for `row_sizes`."""

    def __init__(self, batches: Iterator[Any], *, as_json: bool) -> None:
        self._as_json = as_json
        self._batches = filter(len, batches)
        self._batch: Any = None
        self._ends: Sequence[int] = ()
        """For each row of the batch, the size of the rows up to and including it."""
        self._next_row = 0

    def take(self, max_rows: int, max_bytes: int) -> Any:
        """Return a table that ends with the row at which it reaches either limit, or None after the last row."""
        pieces = []
        while max_rows > 0 and max_bytes > 0 and self._has_rows():
            start, ends = self._next_row, self._ends
            bytes_before = ends[start - 1] if start else 0
            stop = min(start + max_rows, len(ends), bisect_left(ends, bytes_before + max_bytes, start) + 1)
            piece = self._batch.slice(start, stop - start)
            # Functions that take bytes may rely on a category having the same code in every chunk.
            pieces.append(piece if self._as_json else _without_unused_values(piece))
            max_rows -= stop - start
            max_bytes -= ends[stop - 1] - bytes_before
            self._next_row = stop
        return pyarrow.Table.from_batches(pieces) if pieces else None

    def _has_rows(self) -> bool:
        if self._next_row == len(self._ends):
            self._batch = next(self._batches, None)
            if self._batch is None:
                return False
            self._ends, self._next_row = _ends_of(self._batch, self._as_json), 0
        return True


def _ends_of(batch: Any, as_json: bool) -> Sequence[int]:
    sizes = row_sizes(zip(batch.schema.names, batch.columns, strict=True), as_json=as_json)
    if isinstance(sizes, int):
        return range(sizes, sizes * len(batch) + 1, sizes) if sizes else [0] * len(batch)
    return memoryview(pyarrow.compute.cumulative_sum(sizes).buffers()[1]).cast("q")[: len(batch)]


def _without_unused_values(batch: Any) -> Any:
    """Shorten large dictionaries, which would otherwise be sent whole with each chunk. Their order is kept."""
    for index, field in enumerate(batch.schema):
        if pyarrow.types.is_dictionary(field.type) and batch[index].dictionary.nbytes > _WHOLE_DICTIONARY_BYTES:
            column = batch[index]
            used = column.indices.drop_null().unique().sort()
            indices = pyarrow.compute.index_in(column.indices, used).cast(column.type.index_type)
            column = pyarrow.DictionaryArray.from_arrays(
                indices, column.dictionary.take(used), ordered=column.type.ordered
            )
            batch = batch.set_column(index, field, column)
    return batch
