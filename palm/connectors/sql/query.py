"""`Query`, a source that reads the rows of an SQL query in pages, ordered by a unique key."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Any, ContextManager, Sequence

from palm.connectors.sql.column_mapping import type_of_postgres, type_of_sqlite
from palm.connectors.sql.database import (
    UserDatabase,
    base_type_sql,
    column_names,
    database_error_text,
    name_problem,
    quoted,
)
from palm.core.pickling import pickled_by_public_name
from palm.errors import BadRequest, ConnectorError, JournalError, did_you_mean
from palm.journal.sql_tokens import SQL_TOKEN
from palm.named_jobs.connector import Batch, Connector, JobContext
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, type_of_values
from palm.ports.journal import Journal, Row, Transaction

MAX_PAGE_ROWS = 4096
FIRST_PAGE_ROWS = 16
PAGE_BYTES = 4 << 20
"""The target size of one page of query results. The number of rows per page is adjusted to reach about this size."""

_COUNT = re.compile(r"[\d?(]|FIRST$|NEXT$")
"""Matches the token after LIMIT, OFFSET or FETCH, unless that word is the name of a column."""

_TYPE_MODIFIER = re.compile(r"\(.*\)|(?<=^interval) [a-z ]+")

_OUTPUT_SETTINGS = {
    "extra_float_digits": "3",
    "DateStyle": "ISO",
    "IntervalStyle": "postgres",
    "bytea_output": "hex",
    "TimeZone": "UTC",
}
"""The settings under which PostgreSQL writes values as text, exactly and in the forms that PALM reads."""


@pickled_by_public_name
class Query(Connector):
    """The rows of a SELECT statement on SQLite or PostgreSQL, as the source of a named job.

    Each row is sent as a JSON object. The rows are read in pages in the order of `key`, so a restart continues after
    the last key, and no transaction stays open. The key should have an index.

    PALM refuses a key with duplicates or NULLs, a query that selects random rows, and `LIMIT` without `ORDER BY` for
    more than 4,096 rows.

    The query runs under PostgreSQL's own settings, such as `TimeZone` and `DateStyle`, but they do not affect how its
    values arrive. Floats have all their digits, and a `timestamptz` is in UTC.

    Args:
        sql: The statement, with a `?` for each parameter.
        parameters: The values for the placeholders.
        url: The database, such as `"postgresql://host/shop"` or `"sqlite:///shop.db"`. Defaults to the journal's
            database.
        key: The column or columns of the result that are unique and never NULL. Defaults to the first column.

    Raises:
        BadRequest: An argument is invalid, or `sql` has several statements.

    Every `?` is a placeholder, so use `jsonb_exists` instead of PostgreSQL's operator `?`.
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
        self._statement = _only_statement(self._sql)
        self._parameters = list(parameters)
        self._key = column_names(key)
        self._database = UserDatabase(url, read_only=True) if url else None
        self._journal: Journal | None = None
        self._types = JobTypes()
        self._columns: dict[str, ColumnType] = {}
        self._last_position: Any = ()
        """The position at the end of the result, if the whole result has been read at once."""
        self._page_rows = FIRST_PAGE_ROWS

    def __setstate__(self, state: dict[str, Any]) -> None:
        Query.__init__(self, state["_sql"])  # sets the attributes that an earlier release's pickle lacks
        vars(self).update(state, _columns={})

    def __repr__(self) -> str:
        return self.describe()

    def _palm_is_finite(self) -> bool:
        return True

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
        self._journal, self._types, self._columns = job.journal, job.types or self._types, {}

    def close(self) -> None:
        """Internal: close the database connection."""
        if self._database is not None:
            self._database.close()

    def read(self, position: Any) -> Batch | None:
        """Internal: return the next page of rows. `position` is the key of the last row that was read."""
        if position == self._last_position:
            return None
        is_whole = False
        try:
            if not self._columns:
                self._columns = self._find_columns()
                self._types.add_source(self._columns)
                self._types.warn_of_rows_as_text()
            with self._transaction() as tx:
                if position is None:
                    self._check_key(tx)
                    is_whole = self._check_repeatable(tx)
                rows = self._page(tx, position, MAX_PAGE_ROWS if is_whole else self._page_rows)
        except JournalError as error:
            if self._database is None and error.reason == "unavailable":
                raise
            raise ConnectorError(f"the query failed: {database_error_text(error)}") from error
        if not rows:
            return None
        if self._is_sqlite:
            payloads = self._encode_sqlite_rows(rows)
            last = [rows[-1][list(self._columns).index(name)] for name in self._key_columns]
        else:
            payloads, last = [row[0].encode() for row in rows], list(rows[-1][1:])
        size = sum(len(payload) for payload in payloads if isinstance(payload, bytes))
        self._page_rows = max(1, min(MAX_PAGE_ROWS, PAGE_BYTES * len(rows) // (size or 1)))
        position = [{"hex": value.hex()} if isinstance(value, bytes) else value for value in last]
        self._last_position = position if is_whole else ()
        return Batch(payloads, position)

    def ack(self, position: Any) -> None:
        """Internal: do nothing, because a query needs no acknowledgement."""

    @property
    def _is_sqlite(self) -> bool:
        database = self._database or self._journal
        return database is not None and database.dialect == "sqlite"

    @property
    def _key_columns(self) -> list[str]:
        return self._key or list(self._columns)[:1]

    @property
    def _qualified_key(self) -> list[str]:
        return [f"palm_row.{quoted(name)}" for name in self._key_columns]

    @property
    def _key_values(self) -> str:
        """The key as a select list. PostgreSQL returns it as text, because Python cannot hold every value."""
        return ", ".join(name if self._is_sqlite else f"{name}::text" for name in self._qualified_key)

    @property
    def _rows(self) -> str:
        return f"({self._statement}) palm_row"

    def _transaction(self, *, read_only: bool = True) -> ContextManager[Transaction]:
        if self._database is not None:
            return self._database.transaction()
        assert self._journal is not None, "open() must be called first"
        return self._journal.transaction(read_only=read_only)

    def _find_columns(self) -> dict[str, ColumnType]:
        with self._transaction(read_only=not self._is_sqlite) as tx:
            if self._is_sqlite:  # a view keeps the declared types, but cannot have parameters
                select = SQL_TOKEN.sub(lambda token: "NULL" if token[0][0] == "?" else token[0], self._statement)
                tx.execute(f"CREATE TEMP VIEW palm_columns AS SELECT * FROM ({select})")
                rows = tx.execute("SELECT name, type FROM pragma_table_info('palm_columns')")
                tx.execute("DROP VIEW temp.palm_columns")
                return dict(zip(self._checked(rows), [type_of_sqlite(name) for _, name in rows], strict=True))
            nulls = f"(SELECT palm_row.* FROM (SELECT) one LEFT JOIN {self._rows} ON false) r"
            rows = tx.execute(f"SELECT json_object_keys(row_to_json(r.*)) FROM {nulls}", self._parameters)
            types = ", ".join(f"pg_typeof(r.{quoted(name)})::oid" for name in self._checked(rows))
            [oids] = tx.execute(f"SELECT {types} FROM {nulls}", self._parameters)
            found = {oid: _find_type(tx, oid) for oid in set(oids)}
            return {column: found[oid] for (column,), oid in zip(rows, oids, strict=True)}

    def _checked(self, rows: list[Row]) -> list[str]:
        """Return the column names with which the rows begin. Raises BadRequest for a duplicate or a missing key."""
        columns = [row[0] for row in rows]
        for name in columns:
            if columns.count(name) > 1 or f"{name}:1" in columns:  # SQLite renames a duplicate column to "name:1".
                raise BadRequest(f"the query has several columns called {name!r}: rename them with AS")
        for name in self._key:
            if problem := name_problem(name, "sqlite" if self._is_sqlite else "postgresql"):
                raise BadRequest(f"invalid key=: {problem}: give the column a shorter name with AS")
            if name not in columns:
                raise BadRequest(f"invalid key=: the query has no column {name!r}{did_you_mean(name, columns)}")
        return columns

    def _check_key(self, tx: Transaction) -> None:
        """Raise BadRequest if the key has duplicates or NULLs, because paging by that key would skip rows."""
        key = self._qualified_key
        violation = " OR ".join(["count(*) > 1", *(f"{name} IS NULL" for name in key)])
        sql = f"SELECT {self._key_values} FROM {self._rows} GROUP BY {', '.join(key)} HAVING {violation} LIMIT 1"
        for values in tx.execute(sql, self._parameters):
            names = ", ".join(map(quoted, self._key_columns))
            problem = "a row has NULL in it" if None in values else f"several rows have {', '.join(map(str, values))}"
            raise BadRequest(
                f"the key of a query must be unique and not NULL, but for the key {names}, {problem}: "
                "choose other columns with the key= argument"
            )

    def _check_repeatable(self, tx: Transaction) -> bool:
        """Raise BadRequest if the query may select other rows for each page. Returns True if it avoids that by being
        read as one page.
        """
        key = ", ".join(self._qualified_key)
        sql = f"SELECT {self._key_values} FROM {self._rows} ORDER BY {key} LIMIT {MAX_PAGE_ROWS + 1}"
        keys, limits = tx.execute(sql, self._parameters), _find_limits(self._statement)
        if repr(keys) != repr(tx.execute(sql, self._parameters)):
            cause = "it returns other keys each time, as with random(): store its result in a table, and read that"
        elif len(keys) > MAX_PAGE_ROWS and "unordered" in limits:
            cause = "LIMIT, OFFSET or row_number() may choose other rows each time: add ORDER BY with a unique key"
        else:
            return bool(limits) and len(keys) <= MAX_PAGE_ROWS
        raise BadRequest(f"the query cannot be read in pages, because {cause}")

    def _encode_sqlite_rows(self, rows: list[Row]) -> list[bytes | Unreadable]:
        """Encode rows as JSON. A column without a declared type has the type of its values."""
        columns = zip(self._columns.items(), zip(*rows, strict=True), strict=True)
        self._types.add_source({name: type_of_values(values) for (name, declared), values in columns if not declared})
        return [self._types.encode_row(dict(zip(self._columns, row, strict=True))) for row in rows]

    def _page(self, tx: Transaction, position: Any, count: int) -> list[Row]:
        key = ", ".join(self._qualified_key)
        after = [bytes.fromhex(value["hex"]) if isinstance(value, dict) else value for value in position or ()]
        where = f"WHERE ({key}) > ({', '.join('?' * len(after))})" if after else ""
        sql = f"SELECT * FROM {self._rows} {where} ORDER BY {key} LIMIT {count}"
        if not self._is_sqlite:
            # The user's query runs under the session's settings, on which `current_date` and literals depend. count(*)
            # completes it before the settings change, for the rest of the transaction, and the rows become JSON.
            settings = ", ".join(f"set_config('{name}', '{value}', true)" for name, value in _OUTPUT_SETTINGS.items())
            sql = (
                f"WITH palm_page AS MATERIALIZED ({sql}), palm_settings AS MATERIALIZED "
                f"(SELECT count(*), {settings} FROM palm_page) SELECT row_to_json(palm_row.*)::text, "
                f"{self._key_values} FROM palm_settings, palm_page palm_row ORDER BY {key}"
            )
        return tx.execute(sql, [*self._parameters, *after])


def _find_type(tx: Transaction, oid: int) -> ColumnType:
    """Return the column type for a PostgreSQL type. Sizes, such as that of `numeric(5,2)`, make no difference."""
    [(name,)] = tx.execute(f"SELECT {base_type_sql('?::oid', '-1')}", [oid])
    return type_of_postgres(_TYPE_MODIFIER.sub("", name))


def _only_statement(sql: str) -> str:
    """Return the SQL without the comments and semicolons at its end. Raises BadRequest if it has several statements."""
    tokens = [token for token in SQL_TOKEN.finditer(sql) if not token["comment"]]
    while tokens and tokens[-1][0] == ";":
        tokens.pop()
    if not tokens or any(token[0] == ";" for token in tokens):
        raise BadRequest(f"sql is {sql!r:.80}: use one SELECT statement")
    return sql[: tokens[-1].end()]


def _find_limits(sql: str) -> set[str]:
    """Return "ordered" or "unordered" for each clause that selects or numbers rows by their position. A subquery for a
    single row does not count.
    """
    words = [token[0].upper() for token in SQL_TOKEN.finditer(sql) if not token["comment"]]
    limits = {"unordered"} if "ROW_NUMBER ( ) OVER ( )" in " ".join(words) else set()
    orders = ["unordered"]  # for each open parenthesis
    for word, following in pairwise(words):
        if word in ("LIMIT", "OFFSET", "FETCH") and _COUNT.match(following) and (following != "1" or len(orders) == 1):
            limits.add(orders[-1])
        elif word == "ORDER":
            orders[-1] = "ordered"
        elif word == "(":
            orders.append("unordered")
        elif word == ")" and len(orders) > 1:
            orders.pop()
    return limits
