"""`Table`, a sink that writes each result as a row of an SQL table."""

from __future__ import annotations

import re
from itertools import groupby
from typing import Any, NamedTuple, Sequence

import msgspec

from palm.client.connectors.sql import UserDatabase, column_names, database_error_text, quoted
from palm.client.connectors.writers import decode_result
from palm.client.durable.connector import Connector, JobContext, Output
from palm.errors import BadRequest, ConnectorError, JournalError, ResultRejected, did_you_mean
from palm.ports.journal import Dialect, Journal, Transaction

ID_COLUMN = "palm_id"
_POSTGRES_TYPES = (
    ({bool}, "BOOLEAN"),
    ({int}, "BIGINT"),
    ({int, float}, "DOUBLE PRECISION"),
    ({dict, list}, "JSONB"),
    ({bytes}, "BYTEA"),
)
_COLUMNS = {
    "sqlite": "SELECT name, type, pk > 0 FROM pragma_table_info(?)",
    "postgresql": """SELECT attname::text, format_type(atttypid, NULL), coalesce(attnum = ANY (indkey), false)
        FROM pg_attribute LEFT JOIN pg_index ON indrelid = attrelid AND indisprimary
        WHERE attrelid = to_regclass(?) AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
}


class _Column(NamedTuple):
    name: str
    type: str
    is_primary_key: bool


class Table(Connector):
    """A table in SQLite or PostgreSQL, as the sink of a named job.

    Each result becomes a row, and the fields of a JSON object go into the columns of the same names. A result that the
    table rejects fails only its own message. If the table does not exist, it is created with a column for each field of
    the first results.

    If the table is in the journal's database, rows are written in the journal's own transaction, so each result is
    written exactly once. A table in another database is written by an upsert, so that a repeated write changes nothing.
    The upsert matches rows on the `key` columns. Without `key`, it matches on a unique text column named `palm_id`,
    which PALM fills. If the table has no such column, it matches on the primary key.

    Args:
        name: The table's name, exactly as the database stores it. For PostgreSQL, it may be `"schema.table"`.
        url: The database, such as `"postgresql://host/shop"` or `"sqlite:///shop.db"`. Defaults to the journal's
            database.
        key: A column or columns with a unique constraint. A result replaces the row that has the same key.

    Raises:
        BadRequest: An argument is invalid.
    """

    def __init__(self, name: str, *, url: str | None = None, key: str | Sequence[str] | None = None) -> None:
        if not isinstance(name, str) or not name or "\0" in name or "://" in name:
            raise BadRequest("the first argument of Table must be a table's name; pass the database as url=")
        if name.lower().startswith("palm_"):
            raise BadRequest(f"the table name {name!r} starts with palm_, which is reserved for the journal")
        self._name = name
        self._key = column_names(key)
        self._database = UserDatabase(url) if url else None
        self._dialect: Dialect = "sqlite"
        self._token = ""
        self._has_seen_key = False

    def __repr__(self) -> str:
        return self.describe()

    def describe(self) -> str:
        """Internal: identify the table. The description omits the `key` argument, so that the user can correct `key`
        and still resume the job.
        """
        return f"Table({self._name!r}{f', url={self._database.url!r}' if self._database else ''})"

    def open(self, job: JobContext) -> None:
        """Internal: remember the SQL dialect and the job's unique token."""
        if self._database is not None:
            self._database = self._database.unconnected()  # copies of this sink in other jobs must not share it
        self._dialect, self._token = (self._database or job.journal).dialect, job.token

    def close(self) -> None:
        """Internal: close the database connection."""
        if self._database is not None:
            self._database.close()

    def is_in(self, journal: Journal) -> bool:
        """Internal: return whether the table is in the same database as the journal."""
        return self._database is None or self._database.url == journal.url

    def write_in(self, tx: Transaction, output: Output) -> None:
        """Internal: insert a batch of results as part of the journal's transaction."""
        self._insert(tx, output, may_repeat=False)

    def write(self, output: Output) -> None:
        """Internal: upsert a batch of results into a table outside the journal's database."""
        assert self._database is not None, "a table in the journal's database is written with write_in"
        try:
            with self._database.transaction() as tx:
                self._insert(tx, output, may_repeat=True)
        except JournalError as error:
            error_class = ResultRejected if error.reason == "data" else ConnectorError
            raise error_class(f"the table {self._name!r} cannot be written: {database_error_text(error)}") from error

    @property
    def _sql_name(self) -> str:
        return ".".join(map(quoted, self._name.split(".", 1) if self._dialect == "postgresql" else [self._name]))

    def _insert(self, tx: Transaction, output: Output, *, may_repeat: bool) -> None:
        values = [decode_result(payload, output.form) for payload in output.payloads]
        columns = self._columns(tx) or self._create(tx, values, with_id=may_repeat and not self._key)
        rows = [self._as_row(value, columns) for value in values]
        if ID_COLUMN in columns:
            # A source's own ids are unique only within one job, and several jobs may share the table.
            for id, row in zip(output.ids, rows, strict=True):
                row[ID_COLUMN] = id if self._token in id else f"{self._token}:{id}"
        key = self._upsert_key(columns, rows) if may_repeat or self._key else []
        convert = _for_sqlite if self._dialect == "sqlite" else _for_postgres
        for fields, group in groupby(rows, key=tuple):
            targets = [self._column(field, columns) for field in fields]
            if len(set(targets)) < len(targets):
                raise ResultRejected(f"several of the fields {fields} belong in the same column of {self._name!r}")
            parameters = [list(map(convert, row.values(), targets)) for row in group]
            self._check_key([column.name for column in targets], parameters, key)
            tx.executemany(self._statement(targets, key), parameters)

    def _columns(self, tx: Transaction) -> dict[str, _Column]:
        rows = tx.execute(_COLUMNS[self._dialect], [self._name if self._dialect == "sqlite" else self._sql_name])
        return {row[0]: _Column(*row) for row in rows}

    def _create(self, tx: Transaction, values: list[Any], *, with_id: bool) -> dict[str, _Column]:
        value_types: dict[str, set[type]] = {}
        spellings: dict[str, str] = {}
        for row in [value for value in values if isinstance(value, dict)] or [{"value": value} for value in values]:
            for field, cell in row.items():
                if field == ID_COLUMN:  # a row from another job's table
                    with_id = True
                elif field and "\0" not in field:
                    name = spellings.setdefault(field.lower(), field)
                    value_types.setdefault(name, set()).update(() if cell is None else [type(cell)])
        if not value_types or not {name.lower() for name in self._key} <= set(spellings):
            raise ResultRejected(
                f"the table {self._name!r} cannot be created: the results have no fields, or lack a key column"
            )
        definitions = [f"{quoted(name)} {self._type_for(types)}" for name, types in value_types.items()]
        definitions += [f"{ID_COLUMN} TEXT UNIQUE"] if with_id else []
        definitions += (
            [f"UNIQUE ({', '.join(quoted(spellings[value.lower()]) for value in self._key)})"] if self._key else []
        )
        if self._dialect == "postgresql":  # concurrent CREATE statements would fail despite IF NOT EXISTS
            tx.execute("SELECT pg_advisory_xact_lock(hashtext(?))", [self._name])
        tx.execute(f"CREATE TABLE IF NOT EXISTS {self._sql_name} ({', '.join(definitions)})")
        return self._columns(tx)

    def _type_for(self, value_types: set[type]) -> str:
        if self._dialect == "sqlite":
            return ""  # a column without a type stores every value unchanged
        return next((name for allowed, name in _POSTGRES_TYPES if value_types and value_types <= allowed), "TEXT")

    def _as_row(self, value: Any, columns: dict[str, _Column]) -> dict[str, Any]:
        if isinstance(value, dict) and value:
            return value
        names = [name for name in columns if name != ID_COLUMN]
        if isinstance(value, list) and len(value) == len(names) > 1:
            return dict(zip(names, value, strict=True))
        if len(names) > 1 and "value" not in names:
            raise ResultRejected(
                f"the result {value!r:.60} is not a row of the table {self._name!r}: return an object with its columns"
            )
        return {names[0] if len(names) == 1 else "value": value}

    def _column(self, field: str, columns: dict[str, _Column]) -> _Column:
        """Return the column whose name matches `field` exactly, or failing that, case-insensitively."""
        column = columns.get(field) or next((columns[name] for name in columns if name.lower() == field.lower()), None)
        if column is None:
            raise ResultRejected(f"the table {self._name!r} has no column {field!r:.80}{did_you_mean(field, columns)}")
        return column

    def _upsert_key(self, columns: dict[str, _Column], rows: list[dict[str, Any]]) -> list[str]:
        if self._key:
            try:
                return [self._column(name, columns).name for name in self._key]
            except ResultRejected as error:
                raise BadRequest(f"invalid key=: {error}") from None
        if ID_COLUMN in columns:
            return [ID_COLUMN]
        key = [name for name, column in columns.items() if column.is_primary_key]
        wanted = {name.lower() for name in key}
        self._has_seen_key = self._has_seen_key or any(wanted <= set(map(str.lower, row)) for row in rows)
        if not key or not self._has_seen_key:
            raise BadRequest(
                f"the table {self._name!r} is not in the journal's database, so PALM needs a key to avoid duplicate "
                f"rows: pass key=, return the primary key in each result, or add a unique text column {ID_COLUMN}"
            )
        return key

    def _check_key(self, names: list[str], rows: list[list[Any]], key: list[str]) -> None:
        """Reject rows whose key is missing or NULL, because repeating the upsert would insert such rows twice."""
        for name in key:
            if name not in names or any(row[names.index(name)] is None for row in rows):
                raise ResultRejected(f"the result has no value for {name!r}, the key of the table {self._name!r}")

    def _statement(self, targets: list[_Column], key: list[str]) -> str:
        names = [quoted(column.name) for column in targets]
        sql = f"INSERT INTO {self._sql_name} ({', '.join(names)}) VALUES ({', '.join('?' * len(names))})"
        if not key:
            return sql
        updates = [
            f"{quoted(target.name)} = excluded.{quoted(target.name)}" for target in targets if target.name not in key
        ]
        action = f"UPDATE SET {', '.join(updates)}" if updates and key != [ID_COLUMN] else "NOTHING"
        return f"{sql} ON CONFLICT ({', '.join(map(quoted, key))}) DO {action}"


def _for_sqlite(value: Any, column: _Column) -> Any:
    return msgspec.json.encode(value).decode() if isinstance(value, dict | list) else value


def _for_postgres(value: Any, column: _Column) -> str | bytes | None:
    """Convert a value to text, which PostgreSQL then parses as the column's type.

    If a number were passed as a number, PostgreSQL would silently round it to fit an integer column.
    """
    if value is None or isinstance(value, bytes):
        return value
    if column.type == "bytea" and isinstance(value, str):
        return value.encode()
    if isinstance(value, str) and column.type not in ("json", "jsonb"):
        return value
    if isinstance(value, list) and column.type.endswith("[]"):
        return _array_literal(value)
    if isinstance(value, float) and value.is_integer() and column.type.endswith(("int", "integer")):
        return str(int(value))
    return msgspec.json.encode(value).decode()


def _array_literal(value: Any) -> str:
    if isinstance(value, list):
        return "{" + ",".join(map(_array_literal, value)) + "}"
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    return "NULL" if value is None else '"' + re.sub(r'["\\]', r"\\\g<0>", text) + '"'
