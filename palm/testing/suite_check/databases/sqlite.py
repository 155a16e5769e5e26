"""`SqliteCopy`: a test's SQLite database. In a replay it is always a file, which two processes can open.

Replays must commit, and each must begin with the same rows. So they run on a copy, which is restored between them.
"""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from palm.sim.libraries.sqlalchemy.unflushed import RowEdit
from palm.sim.user_code.filesystem.sqlite import path_of
from palm.testing.suite_check.databases.edits import sqlite_statement
from palm.testing.suite_check.databases.rows import (
    KEY_GAP,
    MAX_DATABASE_BYTES,
    TOO_LARGE,
    Row,
    RowChanges,
    Table,
    subtract,
)
from palm.testing.suite_check.results import NotChecked

if TYPE_CHECKING:
    from palm.testing.simulate import Simulation

MAX_LOCK_WAIT_S = 0.2
"""How long a copy waits for a commit. A connection with `locking_mode = EXCLUSIVE` would never let it read."""

_TABLES = "SELECT name, sql FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\'"
_INDIRECT_NAMES = (
    "SELECT CAST(tbl_name AS BLOB) FROM sqlite_master WHERE type IN ('view', 'trigger') OR sql LIKE 'CREATE VIRTUAL%'"
)
"""As bytes, because the application may have set a `text_factory`."""
_PRIMARY_KEY = re.compile(r"(?i)PRIMARY\s+KEY(\s*\([^)]*|(\s+ASC)?(\s+ON\s+CONFLICT\s+\w+)?)")
"""The part of a table's definition that `AUTOINCREMENT` may follow."""


def name_of(database: Any, is_uri: bool) -> str:
    """Return a text that is equal for the arguments of `connect` that mean one database.

    All private databases in memory have one name, because an application expects the same tables in each.
    """
    if path := path_of(database, is_uri):
        return path
    name = os.fsdecode(database)
    shared_name = urlsplit(name).path if is_uri and "mode=memory" in name else ""
    return f"memory:{shared_name}"


class SqliteCopy:
    """Implements `DatabaseCopy`.

    Attributes:
        name: The `name_of` the original.
        path: The file that replays use in its place, once the copy has been opened.
    """

    def __init__(self, name: str, data: bytes, indirect_names: Collection[str]) -> None:
        self.name = name
        self.indirect_names = indirect_names
        self.path = Path()
        self.tables: dict[str, Table] = {}
        self.edits: list[RowEdit] = []
        self._data = data
        self._later: tuple[bytes, Collection[str]] | None = None
        self._columns: dict[str, list[str]] = {}
        self._rows: dict[str, list[tuple[Any, ...]]] = {}

    @classmethod
    def of(cls, connection: sqlite3.Connection, name: str) -> SqliteCopy:
        """Copy the database as `connection` sees it. Raises NotChecked if it is too large."""
        cursor = sqlite3.Cursor(connection)
        [(size,)] = cursor.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").fetchall()
        if size > MAX_DATABASE_BYTES:
            raise NotChecked(TOO_LARGE)
        indirect_names = [os.fsdecode(found) for (found,) in cursor.execute(_INDIRECT_NAMES).fetchall()]
        return cls(name, sqlite3.Connection.serialize(connection), indirect_names)

    @classmethod
    def of_committed(cls, connection: sqlite3.Connection, name: str) -> SqliteCopy:
        """Do as `of` does, but through another connection if possible.

        Once `connection` has read, its write no longer waits for other writers, but fails with `database is locked`.
        """
        if not name.startswith("memory:"):
            uri = f"{Path(name).as_uri()}?mode=rw"
            with suppress(sqlite3.Error), closing(sqlite3.Connection(uri, timeout=MAX_LOCK_WAIT_S, uri=True)) as other:
                return cls.of(other, name)
        return cls.of(connection, name)

    def with_new_rows(self, later: SqliteCopy, skipped_tables: Collection[str]) -> SqliteCopy:
        merged = SqliteCopy(self.name, self._data, self.indirect_names)
        merged._later = later._data, skipped_tables
        merged.edits = self.edits
        return merged

    def open(self, sim: Simulation) -> None:
        self.path, self._original = sim.folder / "replay.sqlite", sim.folder / "original.sqlite"
        self._original.write_bytes(self._data)
        with closing(_connect(self._original)) as database:
            definitions = dict(database.execute(_TABLES))
            virtual = tuple(f"{name}_" for name, sql in definitions.items() if sql.upper().startswith("CREATE VIRTUAL"))
            for name in definitions:
                # The layout of a full-text index depends on the order of its writes.
                if not f"{name}_".startswith(virtual):
                    self._add_table(database, name)
            with database:
                for edit in self.edits:
                    database.execute(*sqlite_statement(edit))
            if self._later is not None:
                self._add_new_rows(database, *self._later)
            self._rows = self._read(database)
        self.path.write_bytes(self._original.read_bytes())

    def restore(self) -> None:
        # In place, because a lifespan may have opened the file already.
        with closing(_connect(self._original)) as original, closing(_connect(self.path)) as database:
            database.execute("PRAGMA synchronous = OFF")
            original.backup(database, progress=_refuse_to_wait)

    def skip_keys(self) -> None:
        with closing(_connect(self.path)) as database, database:
            # This creates `sqlite_sequence`, and makes other connections read the schema again.
            database.executescript(
                "CREATE TABLE palm_keys (id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE palm_keys"
            )
            database.execute("PRAGMA writable_schema = ON")
            for number, (name, definition) in enumerate(database.execute(_TABLES).fetchall(), 1):
                if name in self.tables and _has_generated_key(database, name):
                    _skip_keys(database, name, definition, number * KEY_GAP)

    def rows(self) -> Iterator[Row]:
        return (dict(zip(self._columns[name], row, strict=True)) for name, rows in self._rows.items() for row in rows)

    def changes(self) -> dict[str, RowChanges]:
        with closing(_connect(self.path)) as database:
            latest = self._read(database)
        changes = {}
        for name, rows in latest.items():
            if rows != self._rows[name]:
                differences = subtract(rows, self._rows[name]), subtract(self._rows[name], rows)
                added, removed = (
                    [dict(zip(self._columns[name], row, strict=True)) for row in of] for of in differences
                )
                changes[name] = RowChanges(added, removed)
        return changes

    def _add_table(self, database: sqlite3.Connection, name: str) -> None:
        columns = database.execute("SELECT name, pk FROM pragma_table_info(?)", [name]).fetchall()
        references = dict(database.execute('SELECT "from", "table" FROM pragma_foreign_key_list(?)', [name]))
        key = tuple(column for column, position in columns if position)
        self._columns[name] = [column for column, _ in columns]
        self.tables[name] = Table(key, references)

    def _add_new_rows(self, database: sqlite3.Connection, data: bytes, skipped_tables: Collection[str]) -> None:
        path = self.path.with_name("later.sqlite")
        path.write_bytes(data)
        database.execute("ATTACH ? AS later", [str(path)])
        with database:
            for name, table in self.tables.items():
                if table.key and name.lower() not in skipped_tables:
                    columns = ", ".join(map(_quoted, self._columns[name]))
                    source = f"SELECT {columns} FROM later.{_quoted(name)}"
                    database.execute(f"INSERT OR IGNORE INTO main.{_quoted(name)} ({columns}) {source}")

    def _read(self, database: sqlite3.Connection) -> dict[str, list[tuple[Any, ...]]]:
        return {
            name: database.execute(f"SELECT {', '.join(map(_quoted, columns))} FROM {_quoted(name)}").fetchall()
            for name, columns in self._columns.items()
        }


def _has_generated_key(database: sqlite3.Connection, table: str) -> bool:
    """Whether the primary key is the row id, which is the only kind that has no index."""
    has_key = database.execute("SELECT 1 FROM pragma_table_info(?) WHERE pk", [table]).fetchall()
    has_index = database.execute("SELECT 1 FROM pragma_index_list(?) WHERE origin = 'pk'", [table]).fetchall()
    return bool(has_key) and not has_index


def _skip_keys(database: sqlite3.Connection, table: str, definition: str, count: int) -> None:
    # Without AUTOINCREMENT, only an extra row would change the next key, and the application would see that row.
    if "AUTOINCREMENT" not in definition.upper():
        definition = _PRIMARY_KEY.sub(r"\g<0> AUTOINCREMENT", definition)
        database.execute("UPDATE sqlite_master SET sql = ? WHERE type = 'table' AND name = ?", [definition, table])
    if not database.execute("UPDATE sqlite_sequence SET seq = seq + ? WHERE name = ?", [count, table]).rowcount:
        position = f"SELECT ?, coalesce(max(rowid), 0) + ? FROM {_quoted(table)}"
        database.execute(f"INSERT INTO sqlite_sequence {position}", [table, count])


def _connect(path: Path) -> sqlite3.Connection:
    """Open a file without the simulator's and the recorder's hooks."""
    database = sqlite3.Connection(path, timeout=0)
    database.text_factory = lambda data: data.decode(errors="backslashreplace")
    return database


def _quoted(name: str) -> str:
    return '"{}"'.format(name.replace('"', '""'))


def _refuse_to_wait(status: int, remaining: int, total: int) -> None:
    if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        raise NotChecked("the application keeps its database locked after it has started")
