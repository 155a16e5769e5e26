"""`SqlAlchemyCursor`, which runs the journal's statements in the transaction of an SQLAlchemy connection.

It never uses the driver's own connection for that. SQLAlchemy begins a transaction only with the first statement that
it sees, so an insert that bypassed it could survive a rollback, or be left out of a commit. SQLAlchemy is not imported.
"""

from __future__ import annotations

from typing import Any, Sequence

from palm.errors import BadRequest
from palm.ports.journal import Row

_SQL_TYPES = {str: "TEXT", bytes: "BYTEA", float: "DOUBLE PRECISION", int: "BIGINT"}


class SqlAlchemyCursor:
    """The part of a DB-API cursor that `enqueue` needs, with `%s` placeholders, on an `sqlalchemy.Connection`.

    Attributes:
        rowcount: How many rows the last statement has returned.
    """

    def __init__(self, connection: Any) -> None:
        dialect = connection.dialect
        if dialect.driver not in ("psycopg", "psycopg2", "asyncpg"):
            raise BadRequest(
                f"connection uses {dialect.name}+{dialect.driver}; "
                "it must reach the journal's PostgreSQL database with psycopg, psycopg2 or asyncpg"
            )
        self._connection = connection
        self._rows: Sequence[Row] = ()
        self.rowcount = 0

    def execute(self, sql: str, values: Sequence[object]) -> None:
        self.executemany(sql, [values])

    def executemany(self, sql: str, rows: Sequence[Sequence[object]]) -> None:
        if self._connection.dialect.driver == "asyncpg":
            sql %= tuple(_typed_placeholder(number, value) for number, value in enumerate(rows[0], 1))
        result = self._connection.exec_driver_sql(sql, list(map(tuple, rows)))
        self._rows = result.all() if result.returns_rows else ()
        self.rowcount = len(self._rows)

    def fetchall(self) -> Sequence[Row]:
        return self._rows


def _typed_placeholder(number: int, value: object) -> str:
    """asyncpg leaves a parameter's type to PostgreSQL, which takes each one in a list of `VALUES` for text."""
    for python_type, sql_type in _SQL_TYPES.items():
        if isinstance(value, python_type):
            return f"CAST(${number} AS {sql_type})"
    raise AssertionError(f"the journal's parameters are text, bytes or numbers, and not {type(value).__name__}")
