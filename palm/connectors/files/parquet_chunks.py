"""Cuts the batches of a Parquet file into chunks, without converting any value.

A chunk never passes a multiple of the chunk size, so a file can be divided at any such row and still gives the same
chunks. Import this module only after `import_pyarrow` has succeeded.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from typing import Any, Iterator

import pyarrow.compute

from palm.connectors.files.arrow_values import has_fixed_size, size_of

_WHOLE_DICTIONARY_BYTES = 1 << 16
"""The size up to which every chunk has all the values of a dictionary column, such as the categories of pandas."""


class ParquetChunks:
    """Takes chunks from the front of a sequence of record batches."""

    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = filter(len, batches)
        self._unused: deque[Any] = deque()

    def take(self, max_rows: int, max_bytes: int) -> Any:
        """Return a table that ends with the row at which it reaches either limit, or None after the last row."""
        pieces = []
        while max_rows > 0 and max_bytes > 0:
            if (batch := self._unused.popleft() if self._unused else next(self._batches, None)) is None:
                break
            piece = batch.slice(0, max_rows)
            size_bytes = sum(map(size_of, piece.columns))
            if size_bytes >= max_bytes:
                piece = piece.slice(0, _rows_that_reach(piece, max_bytes))
            if len(piece) < len(batch):
                self._unused.append(batch.slice(len(piece)))
            pieces.append(_without_unused_values(piece))
            max_rows, max_bytes = max_rows - len(piece), max_bytes - size_bytes
        return pyarrow.Table.from_batches(pieces) if pieces else None


def _rows_that_reach(batch: Any, size_bytes: int) -> int:
    varying = [column for column in batch.columns if not has_fixed_size(column.type)]
    row_bytes = sum(size_of(column.slice(0, 1)) for column in batch.columns if has_fixed_size(column.type))

    def size_of_first(rows: int) -> int:
        return rows * row_bytes + sum(size_of(column.slice(0, rows)) for column in varying)

    return bisect_left(range(len(batch)), size_bytes, lo=1, key=size_of_first)


def _without_unused_values(batch: Any) -> Any:
    """Shorten large dictionaries, which would otherwise be sent whole with each chunk. Their order is kept."""
    for index, column in enumerate(batch.columns):
        if pyarrow.types.is_dictionary(column.type) and column.dictionary.nbytes > _WHOLE_DICTIONARY_BYTES:
            used = column.indices.drop_null().unique().sort()
            indices = pyarrow.compute.index_in(column.indices, used).cast(column.type.index_type)
            column = pyarrow.DictionaryArray.from_arrays(
                indices, column.dictionary.take(used), ordered=column.type.ordered
            )
            batch = batch.set_column(index, batch.schema.field(index), column)
    return batch
