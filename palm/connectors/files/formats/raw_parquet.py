"""Reads a large Parquet file as `RawRows`, so that the client needs no object for each row."""

from __future__ import annotations

from palm.connectors.files.formats.interfaces import OpenRequest, Reader
from palm.connectors.files.formats.parquet import ParquetRows
from palm.named_jobs.blocks.raw_rows import NO_LAYOUT, RawRows
from palm.named_jobs.job_types import JobTypes

MAX_BYTES = 1 << 20
"""The largest JSON of one batch. Wider rows gain little, and the job divides them into chunks of this size."""

MIN_GROUP_ROWS = 2048
"""The smallest mean size of a file's row groups. A batch ends with its group, and small blocks cost more than they
save.
"""


class RawParquetReader:
    """Reads those batches of an open file whose JSON the function can take as it is."""

    def __init__(self, reader: ParquetRows, types: JobTypes) -> None:
        self._reader = reader
        self._types = types

    @classmethod
    def of(cls, request: OpenRequest, reader: Reader) -> RawParquetReader | None:
        """Return None unless the job takes raw rows, and the file suits them."""
        types = request.types
        if not types.max_raw_payload_bytes or not isinstance(reader, ParquetRows):
            return None
        has_small_groups = reader.row_count < MIN_GROUP_ROWS * len(reader.row_group_starts())
        if has_small_groups or types.may_misread(reader.types):
            return None
        return cls(reader, types)

    @property
    def unread_lines(self) -> int:
        """The number of rows that `read` has left to the file's reader."""
        return self._reader.unread_rows

    def read(self) -> RawRows | None:
        """Return None if the file's reader must read the next rows."""
        if not self._types.is_in_blocks:  # raw rows would only keep release 0.16.0 from continuing the job
            return None
        first = self._reader.tell()
        text = self._reader.read_lines(min(MAX_BYTES, self._types.max_raw_payload_bytes))
        return RawRows(NO_LAYOUT, first + 1, self._reader.tell() - first, text) if text else None
