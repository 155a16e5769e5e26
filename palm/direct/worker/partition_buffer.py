"""Collects an attempt's results by partition, so that each partition gets one file, in whatever order the rows come.

Memory does not grow with the rows: whenever `MEMORY_BYTES` have arrived, they are grouped by partition and appended to
one temporary file on the worker's own disk. The operating system deletes it if the worker dies.
"""

from __future__ import annotations

import io
import tempfile
import threading
import weakref
from array import array
from collections import defaultdict
from functools import partial
from typing import IO, Any, Iterator, Sequence

from palm.connectors.files.sink.partitioning import PartitionedLines

MEMORY_BYTES = 4 << 20
"""The size of the results that are grouped together. Grouping copies them."""

DISK_BYTES = 512 << 20
"""The size of the temporary file at which the partitions should be written."""

DISKLESS_BYTES = 16 << 20
"""The same for a worker that has no temporary directory, and keeps that file in memory."""

MAX_PARTITIONS = 50_000
"""The number of partitions at which they should be written. Each is an entry in the attempt's answer."""


class PartitionBuffer:
    """Holds either JSON Lines or Arrow tables of one schema, until `close()`."""

    def __init__(self) -> None:
        self._file: IO[bytes]
        try:
            self._file, self._max_bytes = tempfile.TemporaryFile(), DISK_BYTES  # noqa: SIM115  # see `close`
        except OSError:  # as in a container with a read-only filesystem
            self._file, self._max_bytes = io.BytesIO(), DISKLESS_BYTES
        self.close = weakref.finalize(self, self._file.close)  # an attempt that fails just drops its buffer
        self._file_lock = threading.Lock()
        self._file_bytes = 0
        self._places = defaultdict[str, "array[int]"](partial(array, "Q"))
        """The offset and then the size of each piece of a partition in the file."""
        self._lines = defaultdict[str, list[bytes]](list)
        self._tables: list[Any] = []
        self._table_partitions: list[Any] = []
        self._memory_bytes = 0

    @property
    def is_full(self) -> bool:
        return self._file_bytes >= self._max_bytes or len(self._places) >= MAX_PARTITIONS

    @property
    def size_bytes(self) -> int:
        return self._file_bytes + self._memory_bytes

    def add_lines(self, lines: PartitionedLines) -> None:
        for partition, group in lines.groups().items():
            self._lines[partition].append(group)
        self._count(len(lines.lines))

    def add_tables(self, tables: Sequence[Any], partitions: Sequence[Any]) -> None:
        """The arguments are as for `group_tables`."""
        self._tables += tables
        self._table_partitions += partitions
        self._count(sum(part.nbytes for part in [*tables, *partitions]))

    def seal(self) -> list[str]:
        """End the adding of results, and return their partitions."""
        self._spill()
        return list(self._places)

    def read_lines(self, partition: str) -> Iterator[bytes]:
        """Yield the pieces of a partition in order. Several threads may read at once."""
        places = self._places[partition]
        for offset, size in zip(places[::2], places[1::2], strict=True):
            with self._file_lock:
                self._file.seek(offset)
                piece = self._file.read(size)
            yield piece

    def read_tables(self, partition: str) -> Iterator[Any]:
        """Like `read_lines`, for a buffer that has tables."""
        import pyarrow

        for piece in self.read_lines(partition):
            yield pyarrow.ipc.open_stream(piece).read_all()

    def _count(self, size_bytes: int) -> None:
        self._memory_bytes += size_bytes
        if self._memory_bytes >= MEMORY_BYTES:
            self._spill()

    def _spill(self) -> None:
        for partition, groups in self._lines.items():
            self._append(partition, b"".join(groups))
        if self._tables:
            self._spill_tables()
        self._lines.clear()
        self._tables, self._table_partitions, self._memory_bytes = [], [], 0

    def _spill_tables(self) -> None:
        import pyarrow

        from palm.connectors.files.sink.partition_tables import group_tables  # imports pyarrow

        for partition, table in group_tables(self._tables, self._table_partitions):
            stream = pyarrow.BufferOutputStream()
            with pyarrow.ipc.new_stream(stream, table.schema) as writer:
                writer.write_table(table)
            self._append(partition, stream.getvalue())

    def _append(self, partition: str, piece: Any) -> None:
        self._places[partition].extend((self._file_bytes, len(piece)))
        self._file_bytes += self._file.write(piece)
