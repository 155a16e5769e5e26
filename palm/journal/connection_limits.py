"""Recognizes a connection that was refused because of a limit. libpq reports only a text for it, and no error code."""

from __future__ import annotations

_SETTINGS = {
    "too many clients already": "PostgreSQL's max_connections",
    "remaining connection slots are reserved": "PostgreSQL's max_connections",
    "too many connections for role": "the role's CONNECTION LIMIT",
    "too many connections for database": "the database's CONNECTION LIMIT",
    "no more connections allowed": "PgBouncer's max_client_conn",
    "max_db_client_connections": "PgBouncer's max_db_client_connections",
    "max_user_client_connections": "PgBouncer's max_user_client_connections",
}

FULL_POOL_HINT = (
    "If this is PgBouncer, its pool may be full: raise default_pool_size, run fewer worker processes, or use "
    "transaction mode"
)
"""For a connection whose first query gets no answer. A pooler queues its clients instead of refusing them."""


def reached_limit(error: Exception) -> str | None:
    """Return the name of the connection limit that has caused the error, if one has."""
    return next((setting for text, setting in _SETTINGS.items() if text in str(error)), None)


def advice_for(limit: str) -> str:
    return (
        f"Raise {limit}, run fewer worker processes with a higher concurrency (each process uses 2 connections), "
        "or connect through a pooler such as PgBouncer in transaction mode"
    )
