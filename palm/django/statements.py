"""Makes PostgreSQL abort the running statement of a task whose process is killed.

By default, the server notices a lost client only when it next writes to it. Until then the statement keeps its locks,
and it may commit long after its task has timed out.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import Any, Iterator

from django.db import connections
from django.db.backends.signals import connection_created

from palm.django.server import postgres_status

DISCONNECT_CHECK_MS = 10

_POSTGRES_IDLE = 0  # libpq's value, in psycopg 2 and 3


@contextmanager
def abort_statements_if_killed() -> Iterator[None]:
    """Apply to this thread's open connections, and to those that any thread opens or takes from a pool in the block."""

    def on_created(connection: Any, **ignored: Any) -> None:
        _check_for_disconnects(connection)

    for connection in connections.all(initialized_only=True):
        _check_for_disconnects(connection)
    connection_created.connect(on_created)
    try:
        yield
    finally:
        connection_created.disconnect(on_created)


def _check_for_disconnects(connection: Any) -> None:
    if postgres_status(connection) != _POSTGRES_IDLE:  # a transaction that the project has begun is not ours to end
        return
    with suppress(connection.Database.Error):  # a server on Windows rejects the setting
        try:
            with connection.connection.cursor() as cursor:
                cursor.execute(f"SET client_connection_check_interval = {DISCONNECT_CHECK_MS}")
        finally:
            connection.connection.commit()  # without autocommit, SET begins a transaction
