"""Converts the journal's `?` placeholders to the `%s` of psycopg and Django."""

from __future__ import annotations

import re
from functools import lru_cache

_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|\?""")


@lru_cache(maxsize=512)
def with_percent_placeholders(sql: str) -> str:
    return _TOKEN.sub(lambda token: "%s" if token[0] == "?" else token[0], sql.replace("%", "%%"))
