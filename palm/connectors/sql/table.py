"""`Table`, a sink that writes each result as a row of an SQL table."""

from __future__ import annotations

import re
import zlib
from contextlib import closing, contextmanager
from functools import partial
from itertools import groupby, repeat
from typing import Any, Iterator, NamedTuple, Sequence

from palm.connectors.files.formats.writers import foreign_columns
from palm.connectors.row_order import Cells, RowOrder
from palm.connectors.sql.column_mapping import (
    for_postgres,
    for_sqlite,
    in_json_form,
    postgres_type_for,
    sqlite_type_for,
)
from palm.connectors.sql.database import (
    UserDatabase,
    base_type_sql,
    column_names,
    database_error_text,
    name_problem,
    quoted,
)
from palm.connectors.sql.stored_keys import StoredKeys
from palm.errors import BadRequest, ConnectorError, JournalError, ResultRejected, did_you_mean
from palm.named_jobs.connector import Connector, JobContext, Output
from palm.named_jobs.job_journal import CommitsLost
from palm.named_jobs.row_values import as_text, decode_result, fits_float, typed_result
from palm.payloads.column_types import ColumnType
from palm.payloads.declared import StringForm
from palm.payloads.table_codec import STREAM_PREFIX
from palm.ports.journal import Dialect, Journal, Row, Transaction

ID_COLUMN = "palm_id"
INFERRED = "PALM inferred this type from the first results, and may widen it"
"""The comment on the PostgreSQL columns whose type PALM may change."""

_WIDENINGS = ("bigint", "double precision", "numeric")
_COLUMNS = {
    "sqlite": """SELECT name, upper(type), pk > 0, NULL, false, "notnull" AND dflt_value IS NULL AND NOT pk,
        upper(type) FROM pragma_table_info(?)""",
    "postgresql": f"""SELECT attname::text, format_type(atttypid, atttypmod), coalesce(attnum = ANY (indkey), false),
        col_description(attrelid, attnum), attidentity = 'a', attnotnull AND NOT atthasdef AND attidentity = '',
        {base_type_sql("atttypid", "atttypmod")}
        FROM pg_attribute LEFT JOIN pg_index ON indrelid = attrelid AND indisprimary
        WHERE attrelid = to_regclass(?) AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
}


class _Column(NamedTuple):
    name: str
    type: str
    is_primary_key: bool
    comment: str | None
    is_identity: bool
    """Whether the column is GENERATED ALWAYS AS IDENTITY, so that it cannot be written."""
    is_required: bool
    """Whether a new row needs a value for the column."""
    base_type: str
    """The type with each PostgreSQL domain replaced by the type that it is based on."""

    def type_for(self, value: Any, hint: ColumnType) -> str:
        """Return the type to convert a value to. A domain over JSON or `bytea` parses a plain string itself."""
        is_plain_string = isinstance(value, str) and hint != "json"
        return self.type if is_plain_string and self.base_type in ("json", "jsonb", "bytea") else self.base_type


class _Statement(NamedTuple):
    """An SQL statement, and the column of each of its parameters."""

    sql: str
    columns: Sequence[str]

    def run(self, tx: Transaction, row: dict[str, Any]) -> list[Row]:
        with self._naming_columns():
            return tx.execute(self.sql, [row[name] for name in self.columns])

    def run_for_all(self, tx: Transaction, rows: list[dict[str, Any]]) -> None:
        with self._naming_columns():
            tx.executemany(self.sql, [[row[name] for name in self.columns] for row in rows])

    @contextmanager
    def _naming_columns(self) -> Iterator[None]:
        try:
            yield
        except JournalError as error:
            if number := re.search(r"portal parameter \$(\d+)", str(error)):
                error.args = (f"{error}, which is column {self.columns[int(number[1]) - 1]!r}",)
            raise


_TABLE_ADVICE = (
    "stores each table that the function returns as one value, in Arrow's format: for its rows, yield from "
    "table.to_pylist() with the hint Iterator[dict], or write to Files"
)


class Table(Connector):
    """A table in SQLite or PostgreSQL, as the sink of a named job.

    Each result becomes a row, and the fields of a JSON object go into the columns of the same names. A result that the
    table rejects fails only its own message. If the table does not exist, it is created with a column for each field of
    the first results, using the column types of the source and of the function's type hints.

    If the table is in the journal's database, rows are written in the journal's own transaction, so each result is
    written exactly once. A table in another database is written by an upsert, so that a repeated write changes nothing.
    The upsert matches rows on the `key` columns. Without `key`, it matches on a unique text column named `palm_id`,
    which PALM fills. If the table has no such column, it matches on the primary key.

    Args:
        name: The table's name, exactly as the database stores it. For PostgreSQL, it may be `"schema.table"`.
        url: The database, such as `"postgresql://host/shop"` or `"sqlite:///shop.db"`. Defaults to the journal's
            database.
        key: A column or columns with a unique constraint. A result updates the row that has the same key, except for
            the columns that it lacks or that a later message of the job has set.

    Raises:
        BadRequest: An argument is invalid.

    A partial update that lacks a NOT NULL column waits for all earlier messages, and fails if none has created its row.
    A result can update a row that has a `GENERATED ALWAYS` identity, but cannot set one. If a trigger changes or skips
    a key, PALM rolls the batch back and repeats it, so sequences can have gaps.

    PostgreSQL limits names to 63 bytes. PALM refuses a longer name for a table, schema or key, and a result with a
    longer field fails. A `real` column holds about seven digits. PostgreSQL reads a time without a zone in the
    session's `TimeZone`.

    A tuple fills all columns in order, and any other value that is not an object goes into the column `value`, or the
    only column. Names are quoted, and values are passed as parameters. PALM widens the number columns of a table that
    it has created if later results need it. A result is rejected if it has an unknown field, if a constraint or trigger
    rejects it, or if its column would round it or drop its time zone.

    With `key`, the update that is last in the source wins even if an earlier one spells the key differently. A pydantic
    model has all its fields, even the unset ones, so return `model_dump(exclude_unset=True)` for a partial update.
    """

    __module__ = "palm"  # the name in pickles, which every release can import

    def __init__(self, name: str, *, url: str | None = None, key: str | Sequence[str] | None = None) -> None:
        if not isinstance(name, str) or not name or "\0" in name or "://" in name:
            raise BadRequest("the first argument of Table must be a table's name; pass the database as url=")
        if name.lower().startswith("palm_"):
            raise BadRequest(f"the table name {name!r} starts with palm_, which is reserved for the journal")
        self._name = name
        self._key = column_names(key)
        self._database = UserDatabase(url) if url else None
        self._dialect: Dialect = "sqlite"
        self._job: JobContext | None = None
        self._has_seen_key = False

    def __setstate__(self, state: dict[str, Any]) -> None:
        Table.__init__(self, state["_name"])  # sets the attributes that an earlier release's pickle lacks
        vars(self).update(state)

    def __repr__(self) -> str:
        return self.describe()

    def describe(self) -> str:
        """Internal: identify the table. The description omits the `key` argument, so that the user can correct `key`
        and still resume the job.
        """
        return f"Table({self._name!r}{f', url={self._database.url!r}' if self._database else ''})"

    def open(self, job: JobContext) -> None:
        """Internal: remember the job. With `key`, find the columns that a new row needs."""
        if self._database is not None:
            self._database = self._database.unconnected()  # copies of this sink in other jobs must not share it
        self._dialect, self._job = (self._database or job.journal).dialect, job
        for name in self._name.split(".", 1):
            if (problem := name_problem(name, self._dialect)) and not _has_begun(job):
                raise BadRequest(f"the name {problem}: shorten it")
        if self._key:
            transaction = self._database.transaction() if self._database else job.journal.transaction(read_only=True)
            with self._translating_errors(), transaction as tx:
                columns = self._columns(tx).values()
            required = {column.name.lower() for column in columns if column.is_required} - {ID_COLUMN}
            self.needs_earlier = partial(_lacks_any, required) if required else None

    def close(self) -> None:
        """Internal: close the database connection."""
        if self._database is not None:
            self._database.close()

    def is_in(self, journal: Journal) -> bool:
        """Internal: return whether the table is in the same database as the journal."""
        return self._database is None or self._database.url == journal.url

    def write_in(self, tx: Transaction, output: Output) -> None:
        """Internal: insert a batch of results as part of the journal's transaction."""
        self._insert(tx, output, journal_tx=tx).save(tx)

    def write(self, output: Output) -> None:
        """Internal: upsert a batch of results into a table outside the journal's database."""
        assert self._database is not None and self._job is not None, "write_in writes to the journal's database"
        with self._translating_errors(), self._database.transaction() as tx:
            order = self._insert(tx, output, journal_tx=None)
            # The rows are locked now, so a process that takes the job over after this check writes after this one.
            if self._job.check_owner is not None:
                with self._job.journal.transaction(read_only=True) as journal_tx:
                    self._job.check_owner(journal_tx)
        order.save(None)  # if the process dies first, the job repeats this output before it writes another

    def replaces_by_key(self, results: Sequence[bytes]) -> bool:
        """Internal: return whether rows are upserted by `key` or by the primary key."""
        assert self._job is not None, "open() must be called first"
        if self._key or self._database is None or self.is_in(self._job.journal):
            return bool(self._key)
        database = self._database.unconnected()  # the writer's thread may be using the other connection
        with closing(database), self._translating_errors(), database.transaction() as tx:
            columns = self._columns(tx)
        return ID_COLUMN not in columns and any(column.is_primary_key for column in columns.values())

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except CommitsLost:
            raise
        except JournalError as error:
            error_class = ResultRejected if error.reason == "data" else ConnectorError
            raise error_class(f"the table {self._name!r} cannot be written: {database_error_text(error)}") from error

    @property
    def _sql_name(self) -> str:
        return ".".join(map(quoted, self._name.split(".", 1) if self._dialect == "postgresql" else [self._name]))

    def _insert(self, tx: Transaction, output: Output, *, journal_tx: Transaction | None) -> RowOrder:
        """Write the rows, and return their order, which the caller must save."""
        assert self._job is not None, "open() must be called first"
        if self._dialect == "postgresql":
            # Otherwise an array's NULL may be read as text, and a float rounded when its column is widened.
            tx.execute("SELECT set_config('array_nulls', 'on', true), set_config('extra_float_digits', '3', true)")
        order, may_repeat = RowOrder(self._job, self.describe()), journal_tx is None
        results = [decode_result(payload, output.form, output.types) for payload in output.payloads]
        values = list(map(typed_result, results, output.payloads, repeat(output.types)))
        columns = self._columns(tx) or self._create(tx, values, output.types, with_id=may_repeat and not self._key)
        raw_rows, rows = ([self._as_row(value, columns) for value in group] for group in (results, values))
        types = _types_by_column(output.types, columns)
        if self._job.types is not None and rows and len(rows[0]) == 1:
            if any(payload.startswith(STREAM_PREFIX) for payload in output.payloads):
                self._job.types.warn_once(self.describe(), _TABLE_ADVICE)
            self._job.types.warn_of_pairs(self.describe())
        columns = self._widen(tx, columns, rows, types)
        if ID_COLUMN in columns:
            # A source's own ids are unique only within one job, and several jobs may share the table.
            for id, raw_row, row in zip(output.ids, raw_rows, rows, strict=True):
                raw_row[ID_COLUMN] = row[ID_COLUMN] = id if self._job.token in id else f"{self._job.token}:{id}"
        key = self._upsert_key(columns, rows) if may_repeat or self._key else []
        cells = self._cells(raw_rows, rows, columns, key, types)
        sequences = output.ranks or output.sequences
        if key in ([], [ID_COLUMN]) or not sequences:
            self._write_updates(tx, [(row, {}) for row in cells], key, columns)
            return order
        key_types = {name: columns[name].base_type for name in key}
        stored_keys = StoredKeys(tx, self._dialect, self._name, self._sql_name, key_types)
        doubtful = stored_keys.select_doubtful(cells)
        existing = stored_keys.find(doubtful)
        new = {index: row for index, row in doubtful.items() if index not in existing}
        may_change_keys = bool(new) and self._dialect == "postgresql"  # SQLite's triggers cannot change a new row
        if may_change_keys:
            tx.execute("SAVEPOINT palm_rows")
        self._write_updates(tx, order.arrange(journal_tx, cells, sequences, key, existing), key, columns)
        created = stored_keys.find(new)
        if may_change_keys and len(created) < len(new):
            # The look-up has missed some keys, whose rows may have replaced newer ones. Learn them, and write again.
            tx.execute("ROLLBACK TO palm_rows")
            changed = stored_keys.find_by_writing({index: new[index] for index in new if index not in created})
            tx.execute("ROLLBACK TO palm_rows")
            self._write_updates(tx, order.arrange(journal_tx, cells, sequences, key, existing | changed), key, columns)
        if may_change_keys:
            tx.execute("RELEASE palm_rows")
        order.add_spellings(created)
        return order

    def _write_updates(
        self, tx: Transaction, updates: list[tuple[Cells, dict[str, int]]], key: list[str], columns: dict[str, _Column]
    ) -> None:
        """Write rows in order, each with the columns that an update leaves unchanged."""
        for (names, kept), group in groupby(updates, key=lambda update: (tuple(update[0]), tuple(update[1]))):
            self._write_rows(tx, [row for row, _ in group], names, kept, key, columns)

    def _write_rows(
        self,
        tx: Transaction,
        rows: list[dict[str, Any]],
        names: Sequence[str],
        kept: Sequence[str],
        key: list[str],
        columns: dict[str, _Column],
    ) -> None:
        """Write rows that have the columns `names`. An update leaves the columns `kept` unchanged.

        An upsert checks the constraints of the row that it would insert, even if it then updates. A row that lacks
        columns, or has an identity, therefore tries an UPDATE first.
        """
        # PostgreSQL fixes the parameter types of a prepared statement, so other column types need another text.
        table = f"/* {zlib.crc32(repr(columns).encode())} */ {self._sql_name}"
        identities = [name for name in names if columns[name].is_identity]
        changed = [name for name in names if name not in (*key, *kept, *identities)] if key != [ID_COLUMN] else []
        insert, marks = f"INSERT INTO {table} ({', '.join(map(quoted, names))})", ", ".join("?" * len(names))
        upsert_action = ", ".join(f"{quoted(name)} = excluded.{quoted(name)}" for name in changed)
        on_conflict = (
            f"ON CONFLICT ({', '.join(map(quoted, key))}) DO {f'UPDATE SET {upsert_action}' if changed else 'NOTHING'}"
        )
        upsert = _Statement(f"{insert} VALUES ({marks}) {on_conflict if key else ''}", names)
        if key in ([], [ID_COLUMN]) or len(names) == len(columns) and not identities:
            upsert.run_for_all(tx, rows)
            return
        where = " AND ".join(f"{quoted(name)} = ?" for name in (*key, *identities))
        assignments = ", ".join(f"{quoted(name)} = ?" for name in changed)
        sql = (
            f"UPDATE {table} SET {assignments} WHERE {where} RETURNING 1"
            if changed
            else f"SELECT 1 FROM {table} WHERE {where}"
        )
        update = _Statement(sql, [*changed, *key, *identities])
        if self._dialect == "postgresql" and not identities:  # one statement, so that the rows share a round trip
            sql = f"WITH palm_old AS ({sql}) {insert} SELECT {marks} WHERE NOT EXISTS (TABLE palm_old) {on_conflict}"
            _Statement(sql, [*update.columns, *names]).run_for_all(tx, rows)
            return
        for row in rows:
            if update.run(tx, row):
                continue
            if identities:
                raise ResultRejected(
                    f"the table {self._name!r} has no row with this key and {identities[0]!r} = {row[identities[0]]}, "
                    "and a new row cannot set that column, which is GENERATED ALWAYS AS IDENTITY"
                )
            upsert.run(tx, row)

    def _cells(
        self,
        raw_rows: list[dict[str, Any]],
        rows: list[dict[str, Any]],
        columns: dict[str, _Column],
        key: list[str],
        types: ColumnType,
    ) -> list[dict[str, Any]]:
        """Convert each row to the parameters of its statement, by column name."""
        convert = for_sqlite if self._dialect == "sqlite" else for_postgres
        targets = {field: self._column(field, columns) for field in {field for row in rows for field in row}}
        hints = types if isinstance(types, dict) else {}
        special = foreign_columns(types).keys() | {name for name in hints if hints[name] == "json"}
        converted = []
        for raw_row, row in zip(raw_rows, rows, strict=True):
            cells = {}
            for field, raw in raw_row.items():
                column, value = targets[field], row[field]
                sql_type = column.type_for(value, hints.get(field))
                if field in special:
                    raw, value = in_json_form(raw, value, hints[field], sql_type)
                try:
                    cells[column.name] = convert(raw, value, sql_type)
                except (ValueError, ArithmeticError):
                    raise ResultRejected(
                        f"the column {column.name!r} {column.type} of the table {self._name!r} cannot hold "
                        f"{as_text(raw)!r:.60} without changing it"
                    ) from None
            if len(cells) < len(row):
                raise ResultRejected(f"several of the fields {tuple(row)} belong in the same column of {self._name!r}")
            for name in key:
                if cells.get(name) is None:  # repeating the upsert would insert the row twice
                    raise ResultRejected(f"the result has no value for {name!r}, the key of the table {self._name!r}")
            converted.append(cells)
        return converted

    def _columns(self, tx: Transaction) -> dict[str, _Column]:
        rows = tx.execute(_COLUMNS[self._dialect], [self._name if self._dialect == "sqlite" else self._sql_name])
        return {row[0]: _Column(*row) for row in rows}

    def _create(self, tx: Transaction, values: list[Any], types: ColumnType, *, with_id: bool) -> dict[str, _Column]:
        rows = [value for value in values if isinstance(value, dict)]
        if not rows or not isinstance(types, dict):
            rows, types = rows or [{"value": value} for value in values], {"value": None if rows else types}
        cells: dict[str, list[Any]] = {}
        spellings: dict[str, str] = {}
        for row in rows:
            for field, cell in row.items():
                if field == ID_COLUMN:  # a row from another job's table
                    with_id = True
                elif field and "\0" not in field:
                    self._check_length(field)
                    cells.setdefault(spellings.setdefault(field.lower(), field), []).append(cell)
        if not cells or not {name.lower() for name in self._key} <= set(spellings):
            raise ResultRejected(
                f"the table {self._name!r} cannot be created: the results have no fields, or lack a key column"
            )
        type_for = sqlite_type_for if self._dialect == "sqlite" else postgres_type_for
        definitions = [f"{quoted(name)} {type_for(group, types.get(name))}" for name, group in cells.items()]
        definitions += [f"{ID_COLUMN} TEXT UNIQUE"] if with_id else []
        definitions += (
            [f"UNIQUE ({', '.join(quoted(spellings[value.lower()]) for value in self._key)})"] if self._key else []
        )
        if self._dialect == "postgresql":  # concurrent CREATE statements would fail despite IF NOT EXISTS
            tx.execute("SELECT pg_advisory_xact_lock(hashtext(?))", [self._name])
        tx.execute(f"CREATE TABLE IF NOT EXISTS {self._sql_name} ({', '.join(definitions)})")
        for name, column in self._columns(tx).items() if self._dialect == "postgresql" else ():
            if column.type in _WIDENINGS[:-1] or all(cell is None for cell in cells.get(name, [""])):
                tx.execute(f"COMMENT ON COLUMN {self._sql_name}.{quoted(name)} IS '{INFERRED}'")
        return self._columns(tx)

    def _widen(
        self, tx: Transaction, columns: dict[str, _Column], rows: list[dict[str, Any]], types: ColumnType
    ) -> dict[str, _Column]:
        """Change an inferred column type if the column has no values yet, or if a number needs a wider type."""
        for name, column in columns.items():
            values = [row[name] for row in rows if row.get(name) is not None] if column.comment == INFERRED else []
            needed = values and postgres_type_for(values, types.get(name) if isinstance(types, dict) else None)
            is_number = needed in _WIDENINGS and column.type in _WIDENINGS
            if not needed or needed == column.type:
                continue
            if is_number and _WIDENINGS.index(needed) < _WIDENINGS.index(column.type):
                if column.type == "numeric" or all(map(fits_float, values)):
                    continue
                needed = "numeric"
            target, any_row = quoted(name), f"SELECT 1 FROM {self._sql_name} WHERE"
            if not is_number and tx.execute(f"{any_row} {target} IS NOT NULL LIMIT 1"):
                continue
            if is_number and needed != "numeric" and tx.execute(f"{any_row} abs({target} / 2) > 2 ^ 52 LIMIT 1"):
                needed = "numeric"
            tx.execute(f"ALTER TABLE {self._sql_name} ALTER {target} TYPE {needed} USING {target}::text::{needed}")
            columns = columns | {name: column._replace(type=needed, base_type=needed)}
        return columns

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
        """Return the column whose name matches `field` exactly, or failing that, regardless of case and padding."""
        similar = (columns[name] for name in columns if name.lower() == field.strip().lower())
        column = columns.get(field) or next(similar, None)
        if column is None:
            self._check_length(field)
            raise ResultRejected(f"the table {self._name!r} has no column {field!r:.80}{did_you_mean(field, columns)}")
        return column

    def _check_length(self, field: str) -> None:
        if problem := name_problem(field, self._dialect):
            raise ResultRejected(f"the field {problem}: rename it")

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


def _types_by_column(types: ColumnType, columns: dict[str, _Column]) -> ColumnType:
    """Give the types of a tuple's items the names of the columns that the items go into."""
    names = [name for name in columns if name != ID_COLUMN]
    if isinstance(types, dict) and len(names) > 1 and list(types) == list(map(str, range(len(names)))):
        return dict(zip(names, types.values(), strict=True))
    return types


def _has_begun(job: JobContext) -> bool:
    """Whether the job has read messages. Releases up to 0.4.0 accepted longer names, and their jobs must resume."""
    with job.journal.transaction(read_only=True) as tx:
        return bool(tx.execute("SELECT 1 FROM palm_jobs WHERE id = ? AND sent > 0", [job.id]))


def _lacks_any(columns: set[str], result: bytes) -> bool:
    """Whether a result is a partial update, which fails unless an earlier message has created its row."""
    row = decode_result(result, StringForm.OTHER)
    return isinstance(row, dict) and not columns <= set(map(str.lower, row))
