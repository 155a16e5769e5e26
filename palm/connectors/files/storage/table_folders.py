"""Recognizes the folders of tables whose log says which of their data files are current."""

from __future__ import annotations

import re
from typing import Iterable

import msgspec

DELTA, ICEBERG, HUDI, SPARK = "Delta Lake", "Iceberg", "Hudi", "Spark Structured Streaming"

_METADATA = re.compile(
    r"/(?:(_delta_log)|(metadata/v?\d+(?:-[\w-]+)?(?:\.gz)?\.metadata\.json(?:\.gz)?)"
    r"|(\.hoodie(?:_partition_metadata[.\w]*)?)|(_spark_metadata))(?:/|$)"
)
_FORMATS = (DELTA, ICEBERG, HUDI, SPARK)
"""The table format for each group of `_METADATA`."""

Cells = dict[str, str | None]
"""The values of a data file's partition columns, as text."""


class Snapshot(msgspec.Struct):
    """The files that a source reads from one version of a Delta table.

    Attributes:
        id: The table's id, which changes if the table is dropped and created again.
        schema: The table's serialized Arrow schema.
        files: The files by their names in the source, as bytes because a folder's name need not be valid Unicode.
        folder: The table's path.
    """

    id: str
    version: int
    schema: bytes
    files: dict[bytes, Cells]
    folder: bytes = b""


def find_tables(root: str, names: Iterable[str]) -> set[tuple[str, str]]:
    """Return the path, with a final slash, and the format of each table whose metadata is among the names."""
    matches = filter(None, (_METADATA.search(f"/{name}") for name in names))
    return {(root + found.string[1 : found.start() + 1], _FORMATS[(found.lastindex or 0) - 1]) for found in matches}
