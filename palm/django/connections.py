"""Opens a worker's journal connections through the project's database backend.

Each one therefore gets what the project's own connections get: a current password, its role, and whatever the receivers
of `connection_created` set.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Mapping

from django import db
from django.db import connections

from palm.django.journal import DjangoJournal
from palm.errors import JournalError
from palm.journal.sqlite import SqliteDatabase
from palm.journal.urls import register_database


def journal_url(alias: str) -> str:
    """Return a URL with which this process can open the journal in one of the project's databases."""
    journal, url = DjangoJournal(alias), f"django:{alias}"
    if journal.dialect == "sqlite":
        path = journal.connection_string().removeprefix("sqlite:///")
        register_database(url, SqliteDatabase(path, partial(_connect, alias, {})))
    else:
        from palm.journal.postgres import PostgresDatabase  # needs psycopg

        register_database(url, PostgresDatabase(journal.connection_string(), partial(_connect, alias)))
    return url


def _connect(alias: str, defaults: Mapping[str, Any]) -> Any:
    """Return a new connection of the database's driver. Raises the driver's error, or JournalError."""
    current, new = connections[alias], connections.create_connection(alias)
    # The journal keeps its connections, so they must not count against the project's pool.
    options = {name: value for name, value in new.settings_dict["OPTIONS"].items() if name != "pool"}
    new.settings_dict = new.settings_dict | {"AUTOCOMMIT": True, "OPTIONS": {**defaults, **options}}
    connections[alias] = new  # for receivers that use `django.db.connection`
    try:
        new.cursor().close()  # backends for tenants choose the schema when they create a cursor
    except Exception as error:  # a backend may call anything to get a token
        new.close()
        if isinstance(error, db.Error) and isinstance(error.__cause__, new.Database.Error):
            raise error.__cause__ from None
        raise JournalError(f"cannot connect to the database {alias!r}: {error!r}", "unavailable") from error
    finally:
        connections[alias] = current
    return new.connection
