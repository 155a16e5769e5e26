"""`Table`, a sink that writes each result as a row of an SQL table.

A write reads the table's columns (`table_schema`), converts the results (`table_rows`), orders the updates of each key
(`stored_keys` and `RowOrder`), and runs the statements (`row_writer`).

PostgreSQL gets all rows of a write in one round trip, with one statement for each. Rows with different fields therefore
keep their order and the columns' defaults. To find the row behind a deferred constraint, the statements are repeated
with immediate checks, and rolled back.
"""

from __future__ import annotations

from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import repeat
from typing import Any, Callable, Iterator, Sequence

from palm.connectors.row_order import Cells, RowOrder
from palm.connectors.sql.database import UserDatabase, column_names, database_error_text, name_problem
from palm.connectors.sql.inserted_results import InsertedResults
from palm.connectors.sql.row_writer import RowWriter
from palm.connectors.sql.stored_keys import StoredKeys
from palm.connectors.sql.table_rows import TableRows
from palm.connectors.sql.table_schema import ID_COLUMN, TableSchema
from palm.core.pickling import pickled_by_public_name
from palm.errors import BadRequest, ConnectorError, JournalError, ResultRejected
from palm.journal.stalls import LabelledWriter, table_label
from palm.named_jobs.connector import Connector, JobContext, Output, SentRows
from palm.named_jobs.isolation import suspect_of, trace_deferred_violation
from palm.named_jobs.job_journal import CommitsLost
from palm.named_jobs.row_values import decode_result, typed_result
from palm.payloads.declared import StringForm
from palm.payloads.table_codec import STREAM_PREFIX
from palm.ports.journal import Dialect, Journal, Transaction

_TABLE_ADVICE = (
    "stores each table that the function returns as one value, in Arrow's format: for its rows, yield from "
    "table.to_pylist() with the hint Iterator[dict], or write to Files"
)

_TAKEN_KEY = ("UNIQUE constraint failed", "violates unique constraint")
"""The words of SQLite and PostgreSQL."""


@pickled_by_public_name
class Table(Connector):
    """A table in SQLite or PostgreSQL, as the sink of a named job.

    Each result becomes a row, and the fields of a JSON object go into the columns of the same names. A result that the
    table rejects fails only its own message. If the table does not exist, it is created with a column for each field of
    the first results.

    Each result is written exactly once. Outside the journal's database, that needs `key`, a primary key that the
    results contain, or a unique text column `palm_id`, which PALM adds to a table that it creates.

    Without `key`, no existing row is ever changed. A result whose primary key is taken fails.

    Args:
        name: The table's name, exactly as the database stores it. For PostgreSQL, it may be `"schema.table"`.
        url: The database, such as `"postgresql://host/shop"` or `"sqlite:///shop.db"`. Defaults to the journal's
            database.
        key: A column or columns with a unique constraint. A result updates the row that has the same key, except for
            the columns that it lacks or that a later message of the job has set.

    Raises:
        BadRequest: An argument is invalid.

    Example:
        client.run("sales", Files("orders.csv"), "sales.convert", into=Table("sales", key="id"))

    See docs/sources-and-sinks.md#writing-a-table for partial updates and rejected results.
    """

    _sent_rows: SentRows | None = None

    _writer: LabelledWriter | None = None
    """Opens the transactions in the database `url`, once the job is known."""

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
        if self._database is None:
            return f"Table({self._name!r})"
        return f"Table({self._name!r}, url={self._database.url!r})"

    def open(self, job: JobContext) -> None:
        """Internal: remember the job. With `key`, find the columns that a new row needs."""
        if self._database is not None:
            self._database = self._database.unconnected()  # copies of this sink in other jobs must not share it
            self._writer = LabelledWriter(self._database, table_label(job.token, self._name), takes_over=True)
        self._dialect = (self._database or job.journal).dialect
        self._job = job
        for name in self._name.split(".", 1):
            if (problem := name_problem(name, self._dialect)) and not _has_begun(job):
                raise BadRequest(f"the name {problem}: shorten it")
        if self._key:
            transaction = self._writer.transaction() if self._writer else job.journal.transaction(read_only=True)
            with self._translating_errors(), transaction as tx:
                columns = TableSchema(tx, self._name, self._dialect).columns.values()
            required = {column.name.lower() for column in columns if column.is_required} - {ID_COLUMN}
            self.needs_earlier = partial(_lacks_any, required) if required else None
        elif self._writer is not None and not self.is_in(job.journal):
            with suppress(JournalError):  # the first write tries again, and has more time to retry
                self._writer.clear_stalls()

    def close(self) -> None:
        """Internal: close the database connection."""
        self._sent_rows = None
        if self._database is not None:
            self._database.close()

    def is_in(self, journal: Journal) -> bool:
        """Internal: return whether the table is in the same database as the journal."""
        return self._database is None or self._database.url == journal.url

    def write_in(self, tx: Transaction, output: Output) -> None:
        """Internal: insert a batch of results as part of the journal's transaction."""
        order, _ = self._insert(tx, output, journal_tx=tx)
        order.save(tx)

    def write(self, output: Output) -> None:
        """Internal: write a batch of results to a table outside the journal's database."""
        writer = self._writer
        assert writer is not None and self._job is not None, "write_in writes to the journal's database"
        with self._translating_errors(), self._tracing_violations(writer), writer.transaction(exclusive=True) as tx:
            order, inserted = self._insert(tx, output, journal_tx=None)
            # The rows are locked now, so a process that takes the job over after this check writes after this one.
            if self._job.check_owner is not None:
                with self._job.journal.transaction(read_only=inserted is None) as journal_tx:
                    self._job.check_owner(journal_tx)
                    if inserted is not None:
                        inserted.save(journal_tx)
        order.save(None)  # if the process dies first, the job repeats this output before it writes another

    def replaces_by_key(self, results: Sequence[bytes]) -> bool:
        """Internal: return whether a second row for a key would replace the first, or be rejected because of it."""
        assert self._job is not None, "open() must be called first"
        if self._key or self._database is None or self.is_in(self._job.journal):
            return bool(self._key)
        database = self._database.unconnected()  # the writer's thread may be using the other connection
        with closing(database), self._translating_errors(), database.transaction() as tx:
            schema = TableSchema(tx, self._name, self._dialect)
        return ID_COLUMN not in schema.columns and bool(schema.primary_key)

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except CommitsLost:
            raise
        except JournalError as error:
            error_class = ResultRejected if error.reason == "data" else ConnectorError
            text = f"the table {self._name!r} cannot be written: {database_error_text(error)}"
            if not self._key and any(words in text for words in _TAKEN_KEY):
                text += ". To update existing rows, pass key= to Table"
            raise error_class(text) from error

    def _palm_last_write(self) -> SentRows | None:
        return self._sent_rows

    @contextmanager
    def _tracing_violations(self, writer: LabelledWriter) -> Iterator[None]:
        try:
            yield
        except JournalError as error:
            has_several_rows = self._sent_rows is not None and len(self._sent_rows.statements) > 1
            if error.reason == "data" and has_several_rows and suspect_of(error) is None:
                with writer.transaction() as tx:
                    trace_deferred_violation(tx, [self], error)
            raise

    def _insert(
        self, tx: Transaction, output: Output, *, journal_tx: Transaction | None
    ) -> tuple[RowOrder, InsertedResults | None]:
        """Write the rows, and return the records that the caller must save."""
        assert self._job is not None, "open() must be called first"
        self._sent_rows = None
        is_postgres = self._dialect == "postgresql"
        if is_postgres:
            # Otherwise an array's NULL may be read as text, and a float rounded when its column is widened.
            tx.defer("SELECT set_config('array_nulls', 'on', true), set_config('extra_float_digits', '3', true)")
        may_repeat = journal_tx is None
        schema = TableSchema(tx, self._name, self._dialect, with_indexes=may_repeat or bool(self._key))
        rows = self._fit_to_table(self._job, output, schema, needs_id=may_repeat and not self._key)
        key = self._upsert_key(schema, rows.typed) if may_repeat or self._key else []
        cells = rows.to_cells(key)
        writer = RowWriter(tx, schema, key, cells, checks_deferred=is_postgres and journal_tx is None)
        if is_postgres:
            self._sent_rows = writer.sent
        order = RowOrder(self._job, self.describe())
        if writer.updates_rows and not self._key:  # `key` is the primary key
            inserted = InsertedResults(self._job, self.describe(), output)
            # Releases up to 0.16.0 have left no note of the write that they were making when they stopped.
            is_repeating = self._job.is_repeating is not None and self._job.is_repeating()
            writer.insert(cells, inserted=inserted.find(), may_be_stored=is_repeating)
            return order, inserted
        sequences = output.ranks or output.sequences

        def write_in_order(stored_keys: dict[int, Any]) -> None:
            writer.write(order.arrange(journal_tx, cells, sequences, key, stored_keys))

        if writer.updates_rows and sequences:
            order.add_spellings(_write_with_stored_keys(tx, schema, key, cells, write_in_order))
        else:
            writer.write([(row, ()) for row in cells])
        return order, None

    def _fit_to_table(self, job: JobContext, output: Output, schema: TableSchema, *, needs_id: bool) -> TableRows:
        """Decode the results as rows, and create or widen the table for them."""
        raw = [decode_result(payload, output.form, output.types) for payload in output.payloads]
        typed = list(map(typed_result, raw, output.payloads, repeat(output.types)))
        if not schema.columns:
            schema.create(typed, output.types, self._key, with_id=needs_id)
        rows = TableRows(schema, raw, typed, output.types)
        has_one_field = bool(rows.typed) and len(rows.typed[0]) == 1
        if has_one_field and job.types is not None:
            if any(payload.startswith(STREAM_PREFIX) for payload in output.payloads):
                job.types.warn_once(self.describe(), _TABLE_ADVICE)
            job.types.warn_of_pairs(self.describe())
        schema.widen(rows.typed, rows.types)
        if ID_COLUMN in schema.columns:
            rows.add_ids(output.ids, job.token)
        return rows

    def _upsert_key(self, schema: TableSchema, rows: list[dict[str, Any]]) -> list[str]:
        if self._key:
            try:
                return [schema.column_for(name).name for name in self._key]
            except ResultRejected as error:
                raise BadRequest(f"invalid key=: {error}") from None
        if ID_COLUMN in schema.columns:
            return [ID_COLUMN]
        key = schema.primary_key
        wanted = {name.lower() for name in key}
        self._has_seen_key = self._has_seen_key or any(wanted <= set(map(str.lower, row)) for row in rows)
        if not key or not self._has_seen_key:
            raise BadRequest(
                f"the table {self._name!r} is not in the journal's database, so PALM needs a key to avoid duplicate "
                f"rows: pass key=, return the primary key in each result, or add a unique text column {ID_COLUMN}"
            )
        return key


def _write_with_stored_keys(
    tx: Transaction, schema: TableSchema, key: list[str], rows: list[Cells], write: Callable[[dict[int, Any]], None]
) -> dict[int, Any]:
    """Call `write` with the table's spellings of the rows' keys, by row index. Returns those of the new keys."""
    key_types = {name: schema.columns[name].base_type for name in key}
    stored_keys = StoredKeys(tx, schema.dialect, schema.name, schema.sql_name, key_types, schema.unique_indexes)
    doubtful = stored_keys.select_doubtful(rows)
    existing = stored_keys.find(doubtful)
    new = {index: row for index, row in doubtful.items() if index not in existing}
    if not new or schema.dialect == "sqlite":  # SQLite's triggers cannot change a new row
        write(existing)
        return stored_keys.find(new)

    tx.defer("SAVEPOINT palm_rows")
    write(existing)
    created = stored_keys.find(new)
    if missed := {index: row for index, row in new.items() if index not in created}:
        # A trigger may have changed these keys, so that their rows have replaced newer ones.
        tx.defer("ROLLBACK TO palm_rows")
        changed = stored_keys.find_by_writing(missed)
        tx.defer("ROLLBACK TO palm_rows")
        write(existing | changed)
    tx.defer("RELEASE palm_rows")
    return created


def _has_begun(job: JobContext) -> bool:
    """Whether the job has read messages. A stored job may have a name that is now too long, and must resume."""
    with job.journal.transaction(read_only=True) as tx:
        return bool(tx.execute("SELECT 1 FROM palm_jobs WHERE id = ? AND sent > 0", [job.id]))


def _lacks_any(columns: set[str], result: bytes) -> bool:
    """Whether a result is a partial update, which fails unless an earlier message has created its row."""
    row = decode_result(result, StringForm.OTHER)
    return isinstance(row, dict) and not columns <= set(map(str.lower, row))
