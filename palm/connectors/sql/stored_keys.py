"""Asks a table which of its rows a key belongs to. Only the database knows how its types and collations compare."""

from __future__ import annotations

from typing import Any, Mapping

from palm.connectors.sql.database import quoted
from palm.errors import JournalError
from palm.ports.journal import Dialect, Transaction

MAX_PARAMETERS = 512

_UNIQUE_INDEXES = {
    "sqlite": """SELECT list.name, part.name, '"' || replace(part.coll, '"', '""') || '"'
        FROM pragma_index_list(?) AS list, pragma_index_xinfo(list.name) AS part WHERE list."unique" AND part.key""",
    "postgresql": """SELECT indexrelid::text, attname::text, collnamespace::regnamespace || '.' || quote_ident(collname)
        FROM pg_index CROSS JOIN generate_series(0, indnkeyatts - 1) AS part
        LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[part]
        LEFT JOIN pg_collation ON pg_collation.oid = indcollation[part]
        WHERE indrelid = to_regclass(?) AND indisunique""",
}
"""Lists the columns of a table's unique indexes. An index can have another collation than its column."""


class StoredKeys:
    """Looks up keys in one table, within a transaction. `key_types` has the SQL type of each column of the key."""

    def __init__(self, tx: Transaction, dialect: Dialect, name: str, sql_name: str, key_types: Mapping[str, str]):
        self._tx = tx
        self._sql_name = sql_name
        self._key = list(key_types)
        is_sqlite, indexes = dialect == "sqlite", dict[str, dict[str, str | None]]()
        for index, column, collation in tx.execute(_UNIQUE_INDEXES[dialect], [name if is_sqlite else sql_name]):
            indexes.setdefault(index, {})[column] = collation
        collations = next((one for one in indexes.values() if one.keys() == key_types.keys()), {})
        stored, matches = [], []
        for number, column in enumerate(key_types, 2):
            # PostgreSQL returns text, because Python cannot hold every value.
            stored.append(f"stored.{quoted(column)}{'' if is_sqlite else '::text'}")
            collate = f" COLLATE {collations[column]}" if collations.get(column) else ""
            matches.append(f"stored.{quoted(column)} = wanted.column{number}{collate}")
        self._marks = ", ".join("?" if is_sqlite else f"CAST(? AS {sql_type})" for sql_type in key_types.values())
        self._stored = ", ".join(stored)
        self._select = f"SELECT wanted.column1, {self._stored}"
        self._join = f"AS wanted CROSS JOIN {sql_name} AS stored WHERE {' AND '.join(matches)}"

    def find(self, rows: Mapping[int, Mapping[str, Any]]) -> dict[int, Any]:
        """Return the stored key for each of the rows that the table has. A key of several columns is a tuple."""
        found, indexes = {}, list(rows)
        while indexes:
            # Database drivers cache each distinct statement, so use only a few sizes.
            size = min(MAX_PARAMETERS // len(self._key), 1 << len(indexes).bit_length() - 1)
            group, indexes = indexes[:size], indexes[size:]
            values = ", ".join(f"({number}, {self._marks})" for number in range(size))
            parameters = [rows[index][name] for index in group for name in self._key]
            for number, *key in self._tx.execute(f"{self._select} FROM (VALUES {values}) {self._join}", parameters):
                found[group[number]] = key[0] if len(key) == 1 else tuple(key)
        return found

    def find_by_writing(self, rows: Mapping[int, Mapping[str, Any]]) -> dict[int, Any]:
        """Like `find`, for rows whose keys a trigger changes. It upserts them, so the caller must roll back."""
        found = {}
        for index, row in rows.items():
            values = [quoted(name) for name in row if name not in self._key]
            if not values:  # such a row overwrites nothing
                continue
            upsert = (
                f"INSERT INTO {self._sql_name} AS stored ({', '.join(map(quoted, row))}) "
                f"VALUES ({', '.join('?' * len(row))}) ON CONFLICT ({', '.join(map(quoted, self._key))}) "
                f"DO UPDATE SET {', '.join(f'{name} = excluded.{name}' for name in values)} RETURNING {self._stored}"
            )
            self._tx.execute("SAVEPOINT palm_key")
            try:
                for key in self._tx.execute(upsert, list(row.values())):
                    found[index] = key[0] if len(key) == 1 else tuple(key)
            except JournalError as error:
                if error.reason != "data":
                    raise
                self._tx.execute("ROLLBACK TO palm_key")  # the row may depend on another, so only its write can fail it
            self._tx.execute("RELEASE palm_key")
        return found
