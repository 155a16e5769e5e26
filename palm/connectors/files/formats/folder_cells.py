"""Parses the names of folders such as `country=DE`, in which Spark, Hive and pyarrow keep partition columns."""

from __future__ import annotations

import re
from urllib.parse import unquote

_FOLDER = re.compile(r"([^/=]+)=([^/]*)/")
_NULL = "__HIVE_DEFAULT_PARTITION__"


def cells_in(name: str) -> dict[str, str | None]:
    return {unquote(column): None if cell == _NULL else unquote(cell) for column, cell in _FOLDER.findall(name)}
