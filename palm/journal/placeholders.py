"""Converts the journal's `?` placeholders to the `%s` of psycopg and Django, or the `$1` of libpq."""

from __future__ import annotations

from functools import lru_cache
from itertools import count

from palm.journal.sql_tokens import SQL_TOKEN


@lru_cache(maxsize=512)
def with_percent_placeholders(sql: str) -> str:
    return SQL_TOKEN.sub(lambda token: "%s" if token[0] == "?" else token[0], sql.replace("%", "%%"))


@lru_cache(maxsize=512)
def with_numbered_placeholders(sql: str) -> str:
    numbers = count(1)
    return SQL_TOKEN.sub(lambda token: f"${next(numbers)}" if token[0] == "?" else token[0], sql)
