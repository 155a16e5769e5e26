"""Recognizes the folders of Delta Lake, Iceberg and Hudi tables by the names in a listing."""

from __future__ import annotations

import re
from typing import Iterable

_METADATA = re.compile(
    r"/(?:(_delta_log)|(metadata/v?\d+(?:-[\w-]+)?(?:\.gz)?\.metadata\.json(?:\.gz)?)"
    r"|(\.hoodie(?:_partition_metadata[.\w]*)?))(?:/|$)"
)
_FORMATS = ("Delta Lake", "Iceberg", "Hudi")
"""The table format for each group of `_METADATA`."""


def find_tables(names: Iterable[str]) -> dict[str, str]:
    """Return the format of each table by its folder, which is empty or ends with a slash."""
    tables = {}
    for name in names:
        found = _METADATA.search(f"/{name}")
        if found and found.lastindex:
            tables[name[: found.start()]] = _FORMATS[found.lastindex - 1]
    return tables
