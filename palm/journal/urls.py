"""Opens the SQLite or PostgreSQL journal that a URL refers to."""

from __future__ import annotations

import os
import re
from typing import Sequence

from palm.errors import BadRequest
from palm.journal.pool import Database, PooledJournal
from palm.journal.schema import MIGRATIONS, Migration
from palm.journal.sqlite import SqliteDatabase
from palm.ports.journal import Journal

_URL = re.compile(r"([A-Za-z][A-Za-z0-9]*)(?:\+\w+)?://(.*)", re.DOTALL)
_KEYWORDS = re.compile(r"\s*\w+\s*=")
_NEAR_MISS = re.compile(
    r"""^[\s"'`$<{]|[\s"'`]$|://|^(postgres(ql)?(\+\w+)?(:|//)|(sqlite|jdbc):)|^[^/]*(:.*@|@.*/|:\d+/)|password\s*=""",
    re.IGNORECASE,
)
"""Matches text that was probably meant as a URL, such as one that an environment file has left in quotes."""

_SQLITE_FILE = re.compile(r"(?!(host|hostaddr|dbname|user|password|service)=)\w[\w=@/.+-]*\.(db|sqlite3?)")
"""Matches a relative path that names an SQLite file even if it has `=` or `@`, as a connection string does."""

_URL_ADVICE = "use sqlite:///relative/path.db, sqlite:////absolute/path.db or postgresql://user@host/database"

_REGISTERED: dict[str, Database] = {}


def register_database(name: str, database: Database) -> None:
    """Make `name` the URL, in this process, of a database that opens its connections in a way of its own."""
    _REGISTERED[name] = database


def open_journal(url: str = "", migrations: Sequence[Migration] = MIGRATIONS, *, migrates: bool = True) -> Journal:
    """Return the journal at a URL or path, without connecting. The default is a file in the user's state directory.

    Its first use creates or upgrades its tables, unless `migrates` is false.

    Raises BadRequest if the URL is not supported.
    """
    return PooledJournal(database_at(url or default_path()), migrations, migrates=migrates)


def default_path() -> str:
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return os.path.join(state, "palm", "journal.sqlite3")


def database_at(url: str) -> Database:
    """Return the database adapter for a URL, a path or libpq's keywords, without connecting.

    Raises BadRequest for anything else. The error does not quote the text, which may contain a password.
    """
    if url in _REGISTERED:
        return _REGISTERED[url]
    if _SQLITE_FILE.fullmatch(url):
        return SqliteDatabase(url)
    parts = _URL.fullmatch(url)
    if parts is None and _KEYWORDS.match(url):
        return _postgres_database(url)
    if parts is None and _NEAR_MISS.search(url):
        raise BadRequest(f"the journal looks like a mistyped URL, or has quotes or spaces around it: {_URL_ADVICE}")
    scheme, rest = (parts[1].lower(), parts[2]) if parts else ("sqlite", f"/{url}")
    if scheme == "sqlite":
        if not rest.startswith("/") or rest[1:] in ("", ":memory:") or "://" in rest or rest.startswith("/sqlite:"):
            raise BadRequest(f"the journal does not name a SQLite file: {_URL_ADVICE}")
        return SqliteDatabase(rest[1:])
    if scheme not in ("postgresql", "postgres"):
        raise BadRequest(f"a journal cannot be a {scheme}:// URL: {_URL_ADVICE}")
    return _postgres_database(f"postgresql://{rest}")


def _postgres_database(connection_string: str) -> Database:
    try:
        from palm.journal.postgres import PostgresDatabase
    except ImportError as error:
        raise BadRequest(f"a PostgreSQL journal needs psycopg: pip install 'psycopg[binary]' ({error})") from error
    return PostgresDatabase(connection_string)
