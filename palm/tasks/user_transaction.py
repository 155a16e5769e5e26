"""Enqueues tasks on an application's PostgreSQL connection, so that they commit or roll back with its transaction.

The connection is a session or connection of SQLAlchemy, or has a `cursor()` with `%s` placeholders. Their exceptions
propagate unchanged, so that the application can handle them, for example by retrying its transaction.
"""

from __future__ import annotations

from inspect import iscoroutinefunction
from typing import Any, Generator, Iterator, Mapping, Sequence

from palm.errors import BadRequest
from palm.journal.replication import AWAIT_STANDBYS, checking_commits
from palm.ports.journal import Row
from palm.tasks.insertion import Insertion
from palm.tasks.operations import PreparedTasks, TaskOperations
from palm.tasks.sqlalchemy_cursor import SqlAlchemyCursor

_BLOCKING = (
    "a blocking connection: an SQLAlchemy session or connection, or one of psycopg or psycopg2 "
    "(with an async one, await AsyncClient.enqueue)"
)
_ASYNC = (
    "an async connection: an SQLAlchemy session (AsyncSession) or AsyncConnection, also on asyncpg, "
    "or a psycopg.AsyncConnection (with a blocking one, call Client.enqueue)"
)

_Step = tuple[str, Sequence[Sequence[Any]], list[Row] | None]
"""An SQL statement, its rows of parameters and, for a query, the list that receives its result."""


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
    connection = prepared.connection
    if _is_of_sqlalchemy(connection) and not iscoroutinefunction(connection.commit):
        if _is_session(connection):
            _check_engine(connection)
            connection = connection.connection()
        return _enqueue_with_sqlalchemy(connection, operations, prepared)
    with _cursor(connection, "__enter__", _BLOCKING) as cursor:
        return _enqueue_with_cursor(connection, cursor, operations, prepared)


async def aenqueue(operations: TaskOperations, prepared: PreparedTasks) -> list[str]:
    connection = prepared.connection
    if _is_of_sqlalchemy(connection) and iscoroutinefunction(connection.commit):
        if _is_session(connection):
            _check_engine(connection)
            connection = await connection.connection()
        return list(await connection.run_sync(_enqueue_with_sqlalchemy, operations, prepared))
    ids: list[str] = []
    async with _cursor(connection, "__aenter__", _ASYNC) as cursor:
        with checking_commits(connection, operations.table.journal.url):
            for sql, rows, found in _statements(operations, prepared, cursor, ids):
                if found is None:
                    await cursor.executemany(sql, rows)
                else:
                    await cursor.execute(sql, *rows)
                    found += map(_as_tuple, await cursor.fetchall())
    return ids


def _enqueue_with_sqlalchemy(connection: Any, operations: TaskOperations, prepared: PreparedTasks) -> list[str]:
    cursor = SqlAlchemyCursor(connection)
    return _enqueue_with_cursor(connection.connection.driver_connection, cursor, operations, prepared)


def _enqueue_with_cursor(
    connection: Any, cursor: Any, operations: TaskOperations, prepared: PreparedTasks
) -> list[str]:
    ids: list[str] = []
    with checking_commits(connection, operations.table.journal.url):  # it may be in autocommit mode
        for sql, rows, found in _statements(operations, prepared, cursor, ids):
            if found is None:
                cursor.executemany(sql, rows)
            else:
                cursor.execute(sql, *rows)
                found += map(_as_tuple, cursor.fetchall())
    return ids


def _is_of_sqlalchemy(connection: Any) -> bool:
    return _is_session(connection) or hasattr(connection, "exec_driver_sql")


def _is_session(connection: Any) -> bool:
    """A scoped session is not a `Session`, but has its methods."""
    return hasattr(connection, "get_bind")


def _check_engine(session: Any) -> None:
    """Refuse a session that has no engine of its own, such as one with only `binds`."""
    try:
        session.get_bind()
    except Exception as error:  # SQLAlchemy is not imported, so its error is known only by name
        if type(error).__name__ != "UnboundExecutionError":
            raise
        raise BadRequest(
            "connection is a session with no default engine; pass its connection to the journal's database instead: "
            'session.connection(bind_arguments={"mapper": Model}), for any model in that database'
        ) from error


def _cursor(connection: Any, method: str, expected: str) -> Any:
    is_asyncpg = hasattr(connection, "fetchval")  # whose `cursor()` takes a query
    cursor = connection.cursor() if callable(getattr(connection, "cursor", None)) and not is_asyncpg else None
    if not hasattr(cursor, method):
        given = f"{type(connection).__module__.partition('.')[0]}.{type(connection).__name__}"
        raise BadRequest(f"connection is of type {given}; this client needs {expected}")
    return cursor


def _statements(operations: TaskOperations, prepared: PreparedTasks, cursor: Any, ids: list[str]) -> Iterator[_Step]:
    """Yield the statements that add the tasks, and append the ids of the tasks to `ids`."""
    for chunk in prepared.chunks:
        insertion = Insertion("postgresql", operations.table.namespace, prepared.request, chunk, is_callers=True)
        if insertion.given_ids and len(chunk) > 1:  # the application may commit in spite of the error
            insertion.check_ids((yield from _query(*insertion.id_lookup())))
        found = (yield from _query(*insertion.lookup())) if insertion.can_be_absorbed else []
        added, statements = insertion.statements(found)
        ids += added
        yield from ((sql.replace("?", "%s"), rows, None) for sql, rows in statements)
        # Unless the insert was the last statement, the count of rows says nothing about it.
        is_added = len(chunk) == 1 and not (found or prepared.request.is_from_task) and cursor.rowcount == 1
        if insertion.given_ids and not is_added:
            insertion.check_ids((yield from _query(*insertion.id_lookup())))
        if insertion.may_add_nothing:
            yield AWAIT_STANDBYS, [()], None


def _query(sql: str, values: Sequence[Any]) -> Generator[_Step, None, list[Row]]:
    found: list[Row] = []
    yield sql.replace("?", "%s"), [values], found
    return found


def _as_tuple(row: Any) -> Row:
    """Convert a row, which the application's connection may have made a dict."""
    return tuple(row.values() if isinstance(row, Mapping) else row)
