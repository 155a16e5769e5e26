"""Enqueues tasks on an application's PostgreSQL connection, so that they commit or roll back with its transaction.

The module needs only the connection's `cursor()`, with `%s` placeholders. Exceptions from the database driver propagate
unchanged, so that the application can handle them, for example by retrying its transaction.
"""

from __future__ import annotations

from typing import Any, Iterator, Mapping, Sequence

from palm.errors import BadRequest
from palm.journal.replication import AWAIT_STANDBYS, checking_commits
from palm.tasks.insertion import Insertion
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
    with (
        _cursor(prepared.connection, "__enter__", "a blocking connection, such as a psycopg.Connection") as cursor,
        checking_commits(prepared.connection, operations.table.journal.url),  # it may be in autocommit mode
    ):
        for insertion in _insertions(operations, prepared):
            found = []
            if insertion.can_be_absorbed:
                cursor.execute(*_lookup(insertion))
                found = cursor.fetchall()
            for sql, rows in _statements(insertion, found, ids):
                cursor.executemany(sql, rows)
    return ids


async def aenqueue(operations: TaskOperations, prepared: PreparedTasks) -> list[str]:
    ids: list[str] = []
    async with _cursor(prepared.connection, "__aenter__", "a psycopg.AsyncConnection") as cursor:
        with checking_commits(prepared.connection, operations.table.journal.url):
            for insertion in _insertions(operations, prepared):
                found = []
                if insertion.can_be_absorbed:
                    await cursor.execute(*_lookup(insertion))
                    found = await cursor.fetchall()
                for sql, rows in _statements(insertion, found, ids):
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


def _insertions(operations: TaskOperations, prepared: PreparedTasks) -> Iterator[Insertion]:
    for chunk in prepared.chunks:
        yield Insertion("postgresql", operations.table.namespace, prepared.request, chunk, is_callers=True)


def _lookup(insertion: Insertion) -> tuple[str, list[Any]]:
    sql, values = insertion.lookup()
    return sql.replace("?", "%s"), values


def _statements(insertion: Insertion, found: Sequence[Any], ids: list[str]) -> Iterator[Statement]:
    """Yield the statements that add the tasks, and append the ids of the tasks to `ids`."""
    # The application's connection may make its rows dicts.
    added, statements = insertion.statements(
        [tuple(row.values() if isinstance(row, Mapping) else row) for row in found]
    )
    ids += added
    yield from ((sql.replace("?", "%s"), rows) for sql, rows in statements)
    if insertion.may_add_nothing:
        yield AWAIT_STANDBYS, [()]
