"""The columns of a `Table`: reading them, creating the table from the first results, and widening inferred types."""

from __future__ import annotations

from typing import Any, NamedTuple, Sequence

from palm.connectors.sql.column_mapping import postgres_type_for, sqlite_type_for
from palm.connectors.sql.database import base_type_sql, name_problem, quoted
from palm.connectors.sql.stored_keys import UNIQUE_INDEXES
from palm.errors import ResultRejected, did_you_mean
from palm.named_jobs.row_values import fits_float
from palm.payloads.column_types import ColumnType
from palm.ports.journal import Dialect, Row, Transaction

ID_COLUMN = "palm_id"
INFERRED = "PALM inferred this type from the first results, and may widen it"
"""The comment on the PostgreSQL columns whose type PALM may change."""

_NUMBER_TYPES = ("bigint", "double precision", "numeric")
"""From the narrowest to the widest."""

_COLUMNS = {
    "sqlite": """SELECT name, upper(type), pk > 0, NULL, false, "notnull" AND dflt_value IS NULL AND NOT pk,
        upper(type) FROM pragma_table_info(?)""",
    "postgresql": f"""SELECT attname::text, format_type(atttypid, atttypmod), coalesce(attnum = ANY (indkey), false),
        col_description(attrelid, attnum), attidentity = 'a', attnotnull AND NOT atthasdef AND attidentity = '',
        {base_type_sql("atttypid", "atttypmod")}
        FROM pg_attribute LEFT JOIN pg_index ON indrelid = attrelid AND indisprimary
        WHERE attrelid = to_regclass(?) AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
}


class Column(NamedTuple):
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


class TableSchema:
    """A table as one transaction sees it.

    Attributes:
        sql_name: The table's name, quoted for use in a statement.
        columns: The columns by name, in the table's order. It is empty if the table does not exist.
        unique_indexes: The rows of the query `UNIQUE_INDEXES`, or None if they have not been read for these columns.
    """

    def __init__(self, tx: Transaction, name: str, dialect: Dialect, *, with_indexes: bool = False) -> None:
        self._tx = tx
        self.name = name
        self.dialect = dialect
        name_parts = name.split(".", 1) if dialect == "postgresql" else [name]
        self.sql_name = ".".join(map(quoted, name_parts))
        self._with_indexes = with_indexes
        self.columns: dict[str, Column] = {}
        self.unique_indexes: list[Row] | None = None
        self._load()

    @property
    def primary_key(self) -> list[str]:
        return [name for name, column in self.columns.items() if column.is_primary_key]

    @property
    def result_columns(self) -> list[str]:
        """The names of the columns that results fill."""
        return [name for name in self.columns if name != ID_COLUMN]

    def column_for(self, field: str) -> Column:
        """Return the column whose name matches `field` exactly, or failing that, regardless of case and padding."""
        if field in self.columns:
            return self.columns[field]
        for name, column in self.columns.items():
            if name.lower() == field.strip().lower():
                return column
        self._check_length(field)
        raise ResultRejected(f"the table {self.name!r} has no column {field!r:.80}{did_you_mean(field, self.columns)}")

    def create(self, results: list[Any], types: ColumnType, key: Sequence[str], *, with_id: bool) -> None:
        """Create the table with a column for each field of the results, unless another process has just done so."""
        rows = [result for result in results if isinstance(result, dict)]
        hints = types if isinstance(types, dict) else {}
        if not rows:
            rows = [{"value": result} for result in results]
            hints = {"value": types}
        values_by_column = self._group_by_column(rows)
        spellings = {name.lower(): name for name in values_by_column}
        if not spellings or any(name.lower() not in spellings for name in key):
            raise ResultRejected(
                f"the table {self.name!r} cannot be created: the results have no fields, or lack a key column"
            )

        type_for = sqlite_type_for if self.dialect == "sqlite" else postgres_type_for
        definitions = [
            f"{quoted(name)} {type_for(values, hints.get(name))}" for name, values in values_by_column.items()
        ]
        if with_id or any(ID_COLUMN in row for row in rows):  # a row from another job's table has the field
            definitions.append(f"{ID_COLUMN} TEXT UNIQUE")
        if key:
            key_columns = ", ".join(quoted(spellings[name.lower()]) for name in key)
            definitions.append(f"UNIQUE ({key_columns})")

        if self.dialect == "postgresql":  # concurrent CREATE statements would fail despite IF NOT EXISTS
            self._tx.defer("SELECT pg_advisory_xact_lock(hashtext(?))", [self.name])
        self._tx.execute(f"CREATE TABLE IF NOT EXISTS {self.sql_name} ({', '.join(definitions)})")
        if self.dialect == "postgresql":
            self._mark_inferred(values_by_column)
        self._load()

    def widen(self, rows: list[dict[str, Any]], types: ColumnType) -> None:
        """Change an inferred column type if the column has no values yet, or if a number needs a wider type."""
        hints = types if isinstance(types, dict) else {}
        for name, column in self.columns.items():
            if column.comment != INFERRED:
                continue
            values = [row[name] for row in rows if row.get(name) is not None]
            new_type = self._widened_type(column, values, hints.get(name))
            if new_type != column.type:
                conversion = f"{quoted(name)}::text::{new_type}"
                self._tx.execute(f"ALTER TABLE {self.sql_name} ALTER {quoted(name)} TYPE {new_type} USING {conversion}")
                self.columns[name] = column._replace(type=new_type, base_type=new_type)
                self.unique_indexes = None

    def _load(self) -> None:
        name = self.name if self.dialect == "sqlite" else self.sql_name
        query = (_COLUMNS[self.dialect], [name])
        if self._with_indexes:
            rows, self.unique_indexes = self._tx.execute_batch([query, (UNIQUE_INDEXES[self.dialect], [name])])
        else:
            rows = self._tx.execute(*query)
        self.columns = {column.name: column for column in map(Column._make, rows)}

    def _group_by_column(self, rows: list[dict[str, Any]]) -> dict[str, list[Any]]:
        """Return the values of each new column. Fields that differ only in case share the first one's column."""
        values_by_column: dict[str, list[Any]] = {}
        spellings: dict[str, str] = {}
        for row in rows:
            for field, value in row.items():
                if field in ("", ID_COLUMN) or "\0" in field:
                    continue
                self._check_length(field)
                name = spellings.setdefault(field.lower(), field)
                values_by_column.setdefault(name, []).append(value)
        return values_by_column

    def _check_length(self, field: str) -> None:
        if problem := name_problem(field, self.dialect):
            raise ResultRejected(f"the field {problem}: rename it")

    def _mark_inferred(self, values_by_column: dict[str, list[Any]]) -> None:
        self._load()
        for name, column in self.columns.items():
            has_only_nulls = name in values_by_column and all(value is None for value in values_by_column[name])
            if has_only_nulls or column.type in _NUMBER_TYPES[:-1]:
                self._tx.defer(f"COMMENT ON COLUMN {self.sql_name}.{quoted(name)} IS '{INFERRED}'")

    def _widened_type(self, column: Column, values: list[Any], hint: ColumnType) -> str:
        """Return the type that an inferred column should have for these values, which may be its present one."""
        needed = postgres_type_for(values, hint) if values else column.type
        if needed == column.type:
            return column.type
        if needed not in _NUMBER_TYPES or column.type not in _NUMBER_TYPES:
            return column.type if self._has_row_where(f"{quoted(column.name)} IS NOT NULL") else needed
        if "numeric" in (needed, column.type):
            return "numeric"
        # One side has integers and the other floats, and a float cannot hold every integer.
        if needed == "bigint":
            integers_fit = all(map(fits_float, values))
        else:
            integers_fit = not self._has_row_where(f"abs({quoted(column.name)} / 2) > 2 ^ 52")
        return "double precision" if integers_fit else "numeric"

    def _has_row_where(self, condition: str) -> bool:
        return bool(self._tx.execute(f"SELECT 1 FROM {self.sql_name} WHERE {condition} LIMIT 1"))
