"""Converts the journal's `?` placeholders to the `%s` of psycopg and Django."""

from __future__ import annotations

from functools import lru_cache

from palm.journal.sql_tokens import SQL_TOKEN


@lru_cache(maxsize=512)
def with_percent_placeholders(sql: str) -> str:
    return SQL_TOKEN.sub(lambda token: "%s" if token[0] == "?" else token[0], sql.replace("%", "%%"))
