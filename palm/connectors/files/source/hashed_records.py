"""The form of a file's records that the checksum in a job's position covers.

Journals have checksums of releases up to 0.16.0, which sent a few kinds of rows with other values. Such a row is hashed
in that form, or a job that one of them began would take its unchanged input for a changed one.
"""

from __future__ import annotations

from typing import Sequence

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.interfaces import Reader
from palm.connectors.files.formats.parquet import ParquetRows
from palm.named_jobs.unreadable import Unreadable


def as_hashed(reader: Reader, block: Block) -> Sequence[bytes | Unreadable]:
    """Return the records to hash for the block that `reader` has returned last."""
    if isinstance(reader, CsvRows) and reader.unchecked_rows:
        return list(map(reader.unchecked_rows.get, block.lines, block.records))
    if isinstance(reader, ParquetRows) and reader.nanosecond_times:
        return list(map(reader.without_nanoseconds, block.records))
    return block.records
