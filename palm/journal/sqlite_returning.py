"""`RETURNING` for SQLite before 3.35, such as the 3.34 of RHEL 9.

A temporary trigger collects the ids of the rows that a statement inserts or updates, and a query then reads those rows.
Unlike the real clause, this also returns the rows of the same table that other triggers have changed.
"""

from __future__ import annotations

import json
import re
import sqlite3
from typing import Any, Sequence

from palm.ports.journal import Row

IS_BUILT_IN = sqlite3.sqlite_version_info >= (3, 35)

_STATEMENT = re.compile(r"\s*(INSERT INTO|UPDATE|DELETE FROM) (palm_\w+)(.*)\sRETURNING\s(.*)", re.DOTALL)


class Returning:
    """Runs the statements of one connection. Those with `RETURNING` must be in a write transaction."""

    def __init__(self, raw: sqlite3.Connection) -> None:
        self._raw = raw
        self._changed: list[int] | None = None
        raw.create_function("palm_changed", 1, self._on_changed)

    def execute(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        raw = self._raw
        if (match := _STATEMENT.fullmatch(sql)) is None:
            return raw.execute(sql, parameters).fetchall()
        verb, table, rest, columns = match.groups()
        if verb == "DELETE FROM":
            rows = raw.execute(f"SELECT {columns} FROM {table}{rest}", parameters).fetchall()
            raw.execute(f"{verb} {table}{rest}", parameters)
            return rows
        for event in "INSERT", "UPDATE":  # every time, because a rollback drops them
            raw.execute(
                f"CREATE TEMP TRIGGER IF NOT EXISTS {table}_{event} AFTER {event} ON {table} "
                "BEGIN SELECT palm_changed(NEW.rowid); END"
            )
        self._changed = changed = list[int]()
        try:
            raw.execute(f"{verb} {table}{rest}", parameters)
        finally:
            self._changed = None
        query = f"SELECT {columns} FROM {table} WHERE rowid IN (SELECT value FROM json_each(?))"
        return raw.execute(query, [json.dumps(changed)]).fetchall()

    def _on_changed(self, rowid: int) -> None:
        if self._changed is not None:
            self._changed.append(rowid)
