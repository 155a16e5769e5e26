"""`Query`, a source that reads the rows of an SQL query in pages, ordered by a unique key."""

from __future__ import annotations

from typing import Any, ContextManager, Sequence

import msgspec

from palm.client.connectors.sql import UserDatabase, column_names, database_error_text, quoted
from palm.client.durable.connector import Batch, Connector, JobContext
from palm.errors import BadRequest, ConnectorError, JournalError, did_you_mean
from palm.ports.journal import Journal, Row, Transaction

MAX_PAGE_ROWS = 4096
FIRST_PAGE_ROWS = 16
PAGE_BYTES = 4 << 20
"""The target size of one page of query results. The number of rows per page is adjusted to reach about this size."""


class Query(Connector):
    """The rows of a SELECT statement on SQLite or PostgreSQL, as the source of a named job.

    Each row is sent as a JSON object. The rows are read in pages in the order of `key`, so a restart continues after
    the last key, and no transaction stays open. The key should have an index.

    Args:
        sql: The statement, with a `?` for each parameter.
        parameters: The values for the placeholders.
        url: The database, such as `"postgresql://host/shop"` or `"sqlite:///shop.db"`. Defaults to the journal's
            database.
        key: The column or columns of the result that are unique and never NULL. Defaults to the first column.

    Raises:
        BadRequest: An argument is invalid.
    """

    def __init__(
        self,
        sql: str,
        parameters: Sequence[Any] = (),
        *,
        url: str | None = None,
        key: str | Sequence[str] | None = None,
    ) -> None:
        if not isinstance(parameters, list | tuple):
            raise BadRequest("parameters must be a list with a value for each `?`; pass the database as url=")
        self._sql = sql.strip().rstrip(";")
        self._parameters = list(parameters)
        self._key = column_names(key)
        self._database = UserDatabase(url, read_only=True) if url else None
        self._journal: Journal | None = None
        self._columns: list[str] = []
        self._page_rows = FIRST_PAGE_ROWS

    def __repr__(self) -> str:
        return self.describe()

    def describe(self) -> str:
        """Internal: identify the query by its SQL, parameters, database and key."""
        parts = [repr(" ".join(self._sql.split())), *([repr(self._parameters)] if self._parameters else [])]
        parts += [f"url={self._database.url!r}"] if self._database else []
        parts += [f"key={self._key!r}"] if self._key else []
        return f"Query({', '.join(parts)})"

    def open(self, job: JobContext) -> None:
        """Internal: remember the job's journal. If the `Query` was created without a URL, it runs on the journal's
        database.
        """
        self._journal, self._columns = job.journal, []

    def close(self) -> None:
        """Internal: close the database connection."""
        if self._database is not None:
            self._database.close()

    def read(self, position: Any) -> Batch | None:
        """Internal: return the next page of rows. `position` is the key of the last row that was read."""
        try:
            if not self._columns:
                self._columns = self._find_columns()
            with self._transaction() as tx:
                if position is None:
                    self._check_key(tx)
                rows = self._page(tx, position)
        except JournalError as error:
            if self._database is None and error.reason == "unavailable":
                raise
            raise ConnectorError(f"the query failed: {database_error_text(error)}") from error
        if not rows:
            return None
        if self._is_sqlite:
            payloads = [msgspec.json.encode(dict(zip(self._columns, row, strict=True))) for row in rows]
            last = [rows[-1][self._columns.index(name)] for name in self._key_columns]
        else:
            payloads, last = [row[0].encode() for row in rows], list(rows[-1][1:])
        self._page_rows = max(1, min(MAX_PAGE_ROWS, PAGE_BYTES * len(rows) // sum(map(len, payloads))))
        return Batch(payloads, [{"hex": value.hex()} if isinstance(value, bytes) else value for value in last])

    def ack(self, position: Any) -> None:
        """Internal: do nothing, because a query needs no acknowledgement."""

    @property
    def _is_sqlite(self) -> bool:
        database = self._database or self._journal
        return database is not None and database.dialect == "sqlite"

    @property
    def _key_columns(self) -> list[str]:
        return self._key or self._columns[:1]

    @property
    def _rows(self) -> str:
        return f"({self._sql}\n) palm_row"  # the statement may end with a comment

    def _transaction(self, *, read_only: bool = True) -> ContextManager[Transaction]:
        if self._database is not None:
            return self._database.transaction()
        assert self._journal is not None, "open() must be called first"
        return self._journal.transaction(read_only=read_only)

    def _find_columns(self) -> list[str]:
        with self._transaction(read_only=not self._is_sqlite) as tx:
            if self._is_sqlite:
                tx.execute(f"CREATE TEMP TABLE palm_columns AS SELECT * FROM {self._rows} LIMIT 0", self._parameters)
                rows = tx.execute("SELECT name FROM pragma_table_info('palm_columns')")
                tx.execute("DROP TABLE temp.palm_columns")
            else:
                nulls = f"SELECT palm_row.* FROM (SELECT) one LEFT JOIN {self._rows} ON false"
                rows = tx.execute(f"SELECT json_object_keys(row_to_json(r.*)) FROM ({nulls}) r", self._parameters)
        columns = [name for (name,) in rows]
        for name in columns:
            if columns.count(name) > 1 or f"{name}:1" in columns:  # SQLite renames a duplicate column to "name:1".
                raise BadRequest(f"the query has several columns called {name!r}: rename them with AS")
        for name in self._key:
            if name not in columns:
                raise BadRequest(f"invalid key=: the query has no column {name!r}{did_you_mean(name, columns)}")
        return columns

    def _check_key(self, tx: Transaction) -> None:
        """Raise BadRequest if the key has duplicates or NULLs, because paging by that key would skip rows."""
        key = list(map(quoted, self._key_columns))
        violation = " OR ".join(["count(*) > 1", *(f"{name} IS NULL" for name in key)])
        sql = f"SELECT {', '.join(key)} FROM {self._rows} GROUP BY {', '.join(key)} HAVING {violation} LIMIT 1"
        for values in tx.execute(sql, self._parameters):
            problem = "a row has NULL in it" if None in values else f"several rows have {', '.join(map(repr, values))}"
            raise BadRequest(
                f"the key of a query must be unique and not NULL, but for the key {', '.join(key)}, {problem}: "
                "choose other columns with the key= argument"
            )

    def _page(self, tx: Transaction, position: Any) -> list[Row]:
        key = [f"palm_row.{quoted(name)}" for name in self._key_columns]
        # PostgreSQL converts the rows to JSON and the keys to text itself, so that no value loses precision in Python.
        columns = "*" if self._is_sqlite else ", ".join(f"{value}::text" for value in ["row_to_json(palm_row.*)", *key])
        after = [bytes.fromhex(value["hex"]) if isinstance(value, dict) else value for value in position or ()]
        where = f"WHERE ({', '.join(key)}) > ({', '.join('?' * len(key))})" if after else ""
        sql = f"SELECT {columns} FROM {self._rows} {where} ORDER BY {', '.join(key)} LIMIT {self._page_rows}"
        return tx.execute(sql, [*self._parameters, *after])
