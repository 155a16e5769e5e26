"""Lets a Django task take over its worker's spare connections when PostgreSQL is at its limit.

Those are the worker's listener, and the connection with which the task's own process has read it from the journal.
"""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import Any, Iterator

from django.db import connections

from palm.journal.connection_limits import reached_limit
from palm.journal.pool import FREED_CONNECTION_WAITS_S, PooledJournal
from palm.ports.journal import Journal

RETRY_WAITS_S = *FREED_CONNECTION_WAITS_S, 0.5, 1.0, 1.0, 2.0
"""The pauses between attempts to connect. The longer ones help if another process has taken the freed connection."""


@contextmanager
def retrying_refused_connections(alias: str, journal: Journal) -> Iterator[None]:
    """In the block, make room and try again if this thread's connection to a database is refused at the limit."""
    connection = connections[alias]
    is_patched = "get_new_connection" in vars(connection)  # by the project, whose patch must stay
    if is_patched or journal.dialect != "postgresql" or not isinstance(journal, PooledJournal):
        yield
        return

    def connect(*arguments: Any, **options: Any) -> Any:
        for wait_s in RETRY_WAITS_S:
            try:
                return connect_once(*arguments, **options)
            except connection.Database.OperationalError as error:
                if not (limit := reached_limit(error)):
                    raise
                journal.make_room(error, limit)
            time.sleep(wait_s)
        return connect_once(*arguments, **options)

    # Django has no signal for a failed connection, but every database backend implements this method.
    connect_once, connection.get_new_connection = connection.get_new_connection, connect
    try:
        yield
    finally:
        del connection.get_new_connection
