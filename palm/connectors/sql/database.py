"""Connects to the SQLite or PostgreSQL database of a `Query` or `Table`, and quotes SQL identifiers."""

from __future__ import annotations

import copy
import os
import sqlite3
from contextlib import contextmanager, suppress
from typing import Iterator, Sequence
from urllib.parse import quote

from palm.core.pickling import pickled_by_public_name
from palm.errors import BadRequest, ConnectorError, JournalError
from palm.journal.pool import Connection
from palm.journal.sqlite import LOCK_TIMEOUT_S, SqliteConnection, SqliteDatabase
from palm.journal.urls import database_at
from palm.ports.journal import Dialect, Transaction

MAX_POSTGRES_NAME_BYTES = 63


def base_type_sql(oid: str, modifier: str) -> str:
    """Return a PostgreSQL expression for the name of a type, with each domain replaced by the type that it is based on.
    The arguments are SQL expressions.
    """
    return f"""(WITH RECURSIVE palm_types (id, modifier, brackets, depth) AS (
            SELECT {oid}, {modifier}, ''::text, 0
            UNION ALL
            SELECT CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
                CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END,
                CASE typtype WHEN 'd' THEN brackets ELSE brackets || '[]' END, depth + 1
            FROM palm_types JOIN pg_type ON pg_type.oid = id WHERE typtype = 'd' OR typinput = 'array_in'::regproc
        ) SELECT format_type(id, modifier) || brackets FROM palm_types ORDER BY depth DESC LIMIT 1)"""


@pickled_by_public_name
class UserDatabase:
    """A connection to an application's own database. PALM does not add journal tables or change database settings."""

    def __init__(self, url: str, *, read_only: bool = False) -> None:
        try:
            self._database = database_at(os.fspath(url))
        except BadRequest as error:
            raise BadRequest(str(error).replace(" journal ", " database ", 1)) from None
        self.url = self._database.url
        self.dialect = self._database.dialect
        self._read_only = read_only
        self._connection: Connection | None = None

    def unconnected(self) -> UserDatabase:
        """Return a new `UserDatabase` for the same database. The new object opens its own connection."""
        other = copy.copy(self)
        other._connection = None
        return other

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        """Open a transaction. Errors in the user's database are raised as JournalError, because this class uses the
        same database adapters as the journal.
        """
        connection = self._begin(read_only or self._read_only)
        try:
            yield connection
            connection.commit()
        except BaseException:  # re-raised
            try:
                connection.rollback()
            except JournalError:
                self.close()
            raise

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def _begin(self, read_only: bool) -> Connection:
        if self._connection is not None:
            with suppress(JournalError):  # the server may have closed an idle connection
                return self._begin_on(self._connection, read_only)
            self.close()
        self._connection = self._connect()
        return self._begin_on(self._connection, read_only)

    def _begin_on(self, connection: Connection, read_only: bool) -> Connection:
        if self._read_only and self.dialect == "sqlite":
            # Skip `PRAGMA query_only`, which would forbid temporary tables. The file is already opened read-only.
            connection.execute("BEGIN")
        else:
            connection.begin(read_only)
        return connection

    def _connect(self) -> Connection:
        if not isinstance(self._database, SqliteDatabase):
            return self._database.connect()
        uri = f"file:{quote(self._database.path)}?mode={'ro' if self._read_only else 'rwc'}"
        try:
            raw = sqlite3.connect(uri, LOCK_TIMEOUT_S, isolation_level=None, check_same_thread=False, uri=True)
        except sqlite3.Error as error:
            raise ConnectorError(f"the database {self.url} cannot be opened: {error}") from error
        raw.execute("PRAGMA foreign_keys = ON")
        return SqliteConnection(raw, self.url, publish=lambda channel, text: None)


def database_error_text(error: JournalError) -> str:
    """Return the message of an error that occurred in a user's own database. The words "the journal" in the message are
    replaced by "the database".
    """
    return str(error).replace("the journal ", "the database ", 1)


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def name_problem(name: str, dialect: Dialect) -> str:
    """Return an error message if the database would shorten the name, which could then be taken for another, or ""."""
    if dialect == "postgresql" and len(name.encode()) > MAX_POSTGRES_NAME_BYTES:
        return f"{name!r:.100} is too long, because PostgreSQL limits names to {MAX_POSTGRES_NAME_BYTES} bytes"
    return ""


def column_names(key: str | Sequence[str] | None) -> list[str]:
    """Return the argument `key` as a list. Raises BadRequest if it is not a name or a sequence of names."""
    names = [key] if isinstance(key, str) else [] if key is None else key
    if not isinstance(names, Sequence) or not all(isinstance(name, str) and name for name in names):
        raise BadRequest(f"key is {key!r}: use the name of a column, or a list of names")
    return list(names)
