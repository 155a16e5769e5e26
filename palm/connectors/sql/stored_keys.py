"""Asks a table which of its rows a key belongs to. Only the database knows how its types and collations compare.

The look-up is skipped for integers and plain text, unless a trigger can change new rows. If it misses a key, because of
a trigger or because the role may not name the index's operator, an upsert that is rolled back reveals it.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from typing import Any, Mapping, NamedTuple, Sequence

from palm.connectors.sql.database import quoted
from palm.errors import JournalError
from palm.ports.journal import Dialect, Row, Statement, Transaction

MAX_PARAMETERS = 512

UNIQUE_INDEXES = {
    "sqlite": """SELECT list.name, part.name, '"' || replace(part.coll, '"', '""') || '"', '=',
            upper(part.coll) = 'BINARY'
        FROM pragma_index_list(?) AS list, pragma_index_xinfo(list.name) AS part
        WHERE list."unique" AND NOT list.partial AND part.key""",
    "postgresql": """SELECT indexrelid::text, attname::text,
            CASE WHEN pg_collation.oid <> attcollation
                THEN collnamespace::regnamespace || '.' || quote_ident(collname) END,
            'OPERATOR(' || oprnamespace::regnamespace || '.' || oprname || ')',
            coalesce(collisdeterministic, true) AND oprnamespace = 'pg_catalog'::regnamespace AND NOT EXISTS (
                SELECT FROM pg_trigger WHERE tgtype & 7 = 7
                AND (tgrelid = indrelid OR tgrelid IN (SELECT relid FROM pg_partition_tree(indrelid))))
        FROM pg_index CROSS JOIN generate_series(0, indnkeyatts - 1) AS part
        LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[part]
        LEFT JOIN pg_collation ON pg_collation.oid = indcollation[part]
        JOIN pg_opclass ON pg_opclass.oid = indclass[part]
        JOIN pg_amop ON (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)
        JOIN pg_operator ON pg_operator.oid = amopopr
        WHERE indrelid = to_regclass(?) AND indisunique AND indisvalid AND indpred IS NULL""",
}
"""Lists the columns of a table's unique indexes, each with an `_IndexColumn`. Trigger type 7 is BEFORE INSERT
FOR EACH ROW, and strategy 3 is equality.
"""

_INTEGER = re.compile(r"0|-?[1-9][0-9]*")


class _IndexColumn(NamedTuple):
    """How a unique index compares one of its columns."""

    collation: str | None = None
    """None if it is that of the column."""
    equals: str = "="
    """The operator, whose schema need not be on the search path."""
    is_plain: bool = False
    """Whether text is compared byte by byte, and no trigger can change a new row."""


class StoredKeys:
    """Looks up keys in one table, within a transaction. `key_types` has the SQL type of each column of the key.

    `index_rows` saves a round trip if the caller has already run `UNIQUE_INDEXES`.
    """

    def __init__(
        self,
        tx: Transaction,
        dialect: Dialect,
        name: str,
        sql_name: str,
        key_types: Mapping[str, str],
        index_rows: list[Row] | None = None,
    ) -> None:
        self._tx = tx
        self._sql_name = sql_name
        self._key = key_types
        self._is_sqlite = is_sqlite = dialect == "sqlite"
        if index_rows is None:
            index_rows = tx.execute(UNIQUE_INDEXES[dialect], [name if is_sqlite else sql_name])
        indexes = dict[str, dict[str, _IndexColumn]]()
        for index, column, *comparison in index_rows:
            indexes.setdefault(index, {})[column] = _IndexColumn(*comparison)
        # SQLite lists no index for an INTEGER PRIMARY KEY. Of several indexes, the least strict decides.
        candidates = [index for index in indexes.values() if index.keys() == key_types.keys()]
        default = dict.fromkeys(key_types, _IndexColumn(is_plain=is_sqlite))
        self._index = min(candidates, key=_is_plain, default=default)
        # PostgreSQL returns text, because Python cannot hold every value.
        self._stored = ", ".join(f"stored.{quoted(column)}{'' if is_sqlite else '::text'}" for column in key_types)

    def select_doubtful(self, rows: list[dict[str, Any]]) -> dict[int, dict[str, Any]]:
        """Return, by index, the rows whose keys the table may store with another spelling."""
        if not _is_plain(self._index):
            return dict(enumerate(rows))
        is_stored_as_given = _is_sqlite_spelling if self._is_sqlite else _is_postgres_spelling
        return {
            index: row
            for name, sql_type in self._key.items()
            for index, row in enumerate(rows)
            if not is_stored_as_given(row[name], sql_type)
        }

    def find(self, rows: Mapping[int, Mapping[str, Any]]) -> dict[int, Any]:
        """Return the stored key for each of the rows that the table has. A key of several columns is a tuple.

        It finds none if the role may not name the index's operator, which an upsert can use all the same. It also
        finds none if a key is invalid, because only the write can tell which one that is.
        """
        groups = list(self._groups(list(rows)))
        queries = [
            (self._select(len(group)), [rows[index][name] for index in group for name in self._key]) for group in groups
        ]
        if self._is_sqlite or not rows:
            answers = self._tx.execute_batch(queries)
        else:
            answers = self._try_batch(queries, tolerated=("refused", "data"))
        return {
            group[number]: _as_key(key)
            for group, answer in zip(groups, answers, strict=False)
            for number, *key in answer
        }

    def _try_batch(self, statements: Sequence[Statement], *, tolerated: tuple[str, ...]) -> list[list[Row]]:
        """Run the statements. If one fails for a `tolerated` reason, undo all of them and return an empty list."""
        self._tx.defer("SAVEPOINT palm_keys")
        try:
            answers = self._tx.execute_batch(statements)
        except JournalError as error:
            if error.reason not in tolerated or error.statement_index is None:
                raise
            answers = []
            self._tx.defer("ROLLBACK TO palm_keys")
        self._tx.defer("RELEASE palm_keys")
        return answers

    def _groups(self, indexes: list[int]) -> Iterator[list[int]]:
        while indexes:
            # Database drivers cache each distinct statement, so use only a few sizes.
            size = min(MAX_PARAMETERS // len(self._key), 1 << len(indexes).bit_length() - 1)
            yield indexes[:size]
            indexes = indexes[size:]

    def _select(self, size: int) -> str:
        """Return the query for `size` keys."""
        values = ", ".join(f"({number}{', ?' * len(self._key)})" for number in range(size))
        matches = []
        for number, name in enumerate(self._key, 2):
            collation, equals, _ = self._index[name]
            collate = f" COLLATE {collation}" if collation else ""
            matches.append(f"stored.{quoted(name)} {equals} wanted.column{number}{collate}")
        rows = f"{self._sql_name} AS stored WHERE {' AND '.join(matches)}"
        if self._is_sqlite:
            return f"SELECT wanted.column1, {self._stored} FROM (VALUES {values}) AS wanted CROSS JOIN {rows}"
        # The first row gives the parameters their types, which the role may not be allowed to name. LIMIT keeps the
        # planner from reading the whole table for a join. A prepared statement keeps its types, hence the comment.
        types = ", ".join(f"(SELECT {quoted(name)} FROM {self._sql_name} LIMIT 0)" for name in self._key)
        return (
            f"/* {zlib.crc32(repr(self._key).encode())} */ SELECT wanted.column1, found.* "
            f"FROM (VALUES (NULL, {types}), {values}) AS wanted, "
            f"LATERAL (SELECT {self._stored} FROM {rows} LIMIT 1) AS found"
        )

    def find_by_writing(self, rows: Mapping[int, Mapping[str, Any]]) -> dict[int, Any]:
        """Like `find`, for rows that it misses, as after a trigger. It upserts them, so the caller must roll back."""
        # A row that has only its key overwrites nothing.
        upserts = {index: self._upsert(row) for index, row in rows.items() if len(row) > len(self._key)}
        answers = self._try_batch(list(upserts.values()), tolerated=("data",))
        if not answers:  # a row may depend on another, so only its real write can fail it
            for upsert in upserts.values():
                answers += self._try_batch([upsert], tolerated=("data",)) or [[]]
        return {index: _as_key(key) for index, answer in zip(upserts, answers, strict=True) for key in answer}

    def _upsert(self, row: Mapping[str, Any]) -> Statement:
        values = [quoted(name) for name in row if name not in self._key]
        sql = (
            f"INSERT INTO {self._sql_name} AS stored ({', '.join(map(quoted, row))}) "
            f"VALUES ({', '.join('?' * len(row))}) ON CONFLICT ({', '.join(map(quoted, self._key))}) "
            f"DO UPDATE SET {', '.join(f'{name} = excluded.{name}' for name in values)} RETURNING {self._stored}"
        )
        return sql, list(row.values())


def _as_key(values: Sequence[Any]) -> Any:
    return values[0] if len(values) == 1 else tuple(values)


def _is_plain(index: Mapping[str, _IndexColumn]) -> bool:
    return all(column.is_plain for column in index.values())


def _is_postgres_spelling(cell: str | bytes, sql_type: str) -> bool:
    """Whether the cell is the only text that PostgreSQL prints for its value, unlike `007` for an integer."""
    if sql_type in ("smallint", "integer", "bigint"):
        return isinstance(cell, str) and _INTEGER.fullmatch(cell) is not None
    return isinstance(cell, str) and sql_type.startswith(("text", "character varying")) and not sql_type.endswith("]")


def _is_sqlite_spelling(cell: Any, sql_type: str) -> bool:
    """Whether a column with this declared type stores the cell unchanged, and no other value that equals it."""
    if "INT" in sql_type:
        return type(cell) is int
    return type(cell) is str and (not sql_type or any(word in sql_type for word in ("TEXT", "CHAR", "CLOB")))
