"""Enqueues tasks on an application's PostgreSQL connection, so that they commit or roll back with its transaction.

The module uses only the connection's `cursor()`, and `executemany` with `%s` placeholders. Exceptions from the database
driver propagate unchanged, so that the application can handle them, for example by retrying its transaction.
"""

from __future__ import annotations

from typing import Any, Iterator

from palm.errors import BadRequest
from palm.journal.replication import AWAIT_STANDBYS
from palm.tasks.operations import PreparedTasks, TaskOperations
from palm.tasks.requests import Statement


def create_tables(operations: TaskOperations) -> None:
    """Create or migrate the journal's tables. A separate database connection is used, so that a rollback of the
    application's transaction cannot undo these changes.
    """
    journal = operations.table.journal
    if journal.dialect != "postgresql":
        raise BadRequest(
            f"connection= needs a PostgreSQL journal in the connection's database, but the journal is {journal.url}"
        )
    with journal.transaction(read_only=True):
        operations.has_tables = True


def enqueue(operations: TaskOperations, prepared: PreparedTasks) -> list[str]:
    ids: list[str] = []
    with _cursor(prepared.connection, "__enter__", "a blocking connection, such as a psycopg.Connection") as cursor:
        for sql, rows in _statements(operations, prepared, ids):
            cursor.executemany(sql, rows)
    return ids


async def aenqueue(operations: TaskOperations, prepared: PreparedTasks) -> list[str]:
    ids: list[str] = []
    async with _cursor(prepared.connection, "__aenter__", "a psycopg.AsyncConnection") as cursor:
        for sql, rows in _statements(operations, prepared, ids):
            await cursor.executemany(sql, rows)
    return ids


def _cursor(connection: Any, method: str, expected: str) -> Any:
    cursor = connection.cursor() if callable(getattr(connection, "cursor", None)) else None
    if not hasattr(cursor, method):
        raise BadRequest(
            f"connection is of type {type(connection).__name__}; this client needs {expected} "
            "(with SQLAlchemy, pass session.connection().connection.driver_connection)"
        )
    return cursor


def _statements(operations: TaskOperations, prepared: PreparedTasks, ids: list[str]) -> Iterator[Statement]:
    """Yield the statements that add the tasks, and append the ids of the tasks to `ids`."""
    namespace = operations.table.namespace
    for chunk in prepared.chunks:
        added, statements = prepared.request.statements("postgresql", namespace, chunk)
        ids += added
        yield from ((sql.replace("?", "%s"), rows) for sql, rows in statements)
        if all(task.id for task in chunk):  # they may all exist, and then nothing is written
            yield AWAIT_STANDBYS, [()]
