"""`DjangoJournal`, which uses the journal through one of the project's own database connections."""

from __future__ import annotations

import os
import re
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Callable, Iterable, Iterator, Sequence

from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections, transaction

from palm.errors import JournalError
from palm.journal import named_pipes, replication
from palm.journal.old_tasks import upgrade_tasks
from palm.journal.placeholders import with_percent_placeholders
from palm.journal.schema import MIGRATIONS
from palm.journal.upgrade import upgrade
from palm.journal.urls import database_at
from palm.ports.journal import Dialect, PlannerHint, Row, Statement, Transaction, channel_id, confirming

VENDORS = ("postgresql", "sqlite")

_BEGIN_READING = ("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY",)
_BEGIN_WRITING = ("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", replication.AWAIT_STANDBYS)

_UNDEFINED_SQLSTATES = ("42P01", "42703", "42883")
_UNDEFINED_IN_SQLITE = re.compile(r"no such (table|column)|table \w+ has no column")


def database_identity(url: str, alias: str) -> object:
    """Return a value that is equal for the settings that evidently lead to one journal: a URL, or else an alias."""
    if not url:
        database = connections[alias].settings_dict
        if connections[alias].vendor == "sqlite":
            return os.path.realpath(database["NAME"])
        found = {"host": database["HOST"], "port": database["PORT"], "dbname": database["NAME"], **database["OPTIONS"]}
    elif (journal := database_at(url)).dialect == "sqlite":
        return os.path.realpath(journal.url.removeprefix("sqlite:///"))
    else:
        from palm.journal.connection_strings import parse_connection_string  # needs psycopg

        found = parse_connection_string(journal.url)[0]
    return str(found.get("port") or 5432), *(found.get(key) or "" for key in ("host", "dbname", "service", "options"))


def _needs_migration(error: Exception) -> bool:
    """Whether an error says that a table, column or function is missing."""
    cause = error.__cause__
    sqlstate = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)  # psycopg and psycopg2
    return sqlstate in _UNDEFINED_SQLSTATES or _UNDEFINED_IN_SQLITE.match(str(error)) is not None


class DjangoJournal:
    """Implements `Journal` and `Transaction` of `palm.ports.journal` on the current thread's Django connection.

    A transaction is an `atomic` block, so it joins the caller's. Database errors are raised as Django's exceptions.

    In a PostgreSQL transaction of its own, it sends deferred statements in one string with the next query or COMMIT.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._connection = connections[alias]
        if self._connection.vendor not in VENDORS:
            raise ImproperlyConfigured(
                f"PALM keeps tasks in PostgreSQL or SQLite, but the database {alias!r} is "
                f"{self._connection.display_name}: set DATABASE or JOURNAL in the task backend's OPTIONS"
            )
        self.dialect: Dialect = self._connection.vendor
        self.url = f"in the database {alias!r}"
        self._deferred: list[Statement] | None = None
        """The statements that have yet to be sent, or None while each one is sent at once."""
        self._owns_transaction = False

    def connection_string(self) -> str:
        """Return the journal's address, with its password, for a process that connects without Django."""
        if self.dialect == "sqlite":
            if self._connection.is_in_memory_db():
                raise ImproperlyConfigured(f"a worker cannot share the in-memory database {self._alias!r}")
            return f"sqlite:///{self._sqlite_path()}"
        parameters = self._connection.get_connection_params()
        if role := self._connection.settings_dict["OPTIONS"].get("assume_role"):
            parameters["options"] = f"{parameters.get('options', '')} -c role={role}"
        parameters.pop("prepare_threshold", None)  # an option of psycopg, not of libpq
        return " ".join(
            "{}='{}'".format(name, str(value).replace("\\", "\\\\").replace("'", "\\'"))
            for name, value in parameters.items()
            if isinstance(value, str | int | os.PathLike)
        )

    def migrate(self) -> None:
        upgrade(self.transaction, self.dialect, self.url, MIGRATIONS)
        upgrade_tasks(self.transaction, self.dialect)

    def _sqlite_path(self) -> str:
        """Ask SQLite for the file, because the setting may be a relative path or a URI. It is "" for memory."""
        return str(self.execute("PRAGMA database_list")[0][2])

    # -- Journal ------------------------------------------------------------------------------------------------------

    def now(self) -> float:
        return time.time()

    @property
    def failures(self) -> tuple[type[Exception], ...]:
        return () if self._is_in_transaction else (Error, JournalError)

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        with confirming(self._confirm, read_only), self._atomic(read_only):
            yield self

    def on_commit(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the caller's `atomic` block has committed, or now if there is none."""
        if self._connection.in_atomic_block:
            transaction.on_commit(callback, self._alias)
        else:
            callback()

    @property
    def _is_in_transaction(self) -> bool:
        return bool(self._connection.in_atomic_block or not self._connection.get_autocommit())

    @contextmanager
    def _atomic(self, read_only: bool) -> Iterator[None]:
        """Join the caller's transaction, or else begin one with PALM's isolation level and durability."""
        is_own = self.dialect == "postgresql" and not self._is_in_transaction
        with ExitStack() as stack:
            if is_own:
                stack.enter_context(replication.checking_commits(self._connection.connection, self.url))
            if is_own or not read_only:
                # As in the ORM's `save`, there is no savepoint, so an error rolls back the caller's transaction.
                stack.enter_context(transaction.atomic(self._alias, savepoint=False))
            if is_own:
                self._owns_transaction = True
                stack.callback(setattr, self, "_owns_transaction", False)
                if self._binds_on_client():
                    stack.enter_context(self._deferring())
                for sql in _BEGIN_READING if read_only else _BEGIN_WRITING:
                    self.defer(sql)
            yield

    @contextmanager
    def _deferring(self) -> Iterator[None]:
        self._deferred = []
        try:
            yield
            if self._deferred and self._is_psycopg3:
                self.execute("COMMIT")  # psycopg notices this, so that Django's own commit sends nothing
            elif self._deferred:
                self.execute(*self._deferred.pop())
        finally:
            self._deferred = None

    def _binds_on_client(self) -> bool:
        """Whether a query may have several statements. `server_side_binding` or a `cursor_factory` can prevent that."""
        with self._connection.cursor() as cursor:
            return hasattr(cursor, "mogrify")

    @property
    def _is_psycopg3(self) -> bool:
        return bool(self._connection.Database.__name__ == "psycopg")

    def _confirm(self) -> None:
        if self.dialect == "sqlite" or self._connection.needs_rollback:
            return
        if self.execute(f"SELECT {replication.MAY_BE_BEHIND}") == [(True,)]:
            raise replication.behind_error(self.url)
        with self._atomic(read_only=False):
            pass

    def read(self, queries: Sequence[Statement]) -> list[list[Row]]:
        with self.transaction(read_only=True) as tx:
            return tx.execute_batch(queries)

    def subscribe(self, channel: str, callback: Callable[[str], None], *others: str) -> Callable[[], object]:
        """Deliver nothing, which subscribers must tolerate."""
        return lambda: None

    def close(self) -> None:
        """Do nothing, because Django owns the connection."""

    # -- Transaction --------------------------------------------------------------------------------------------------

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        if isinstance(sql, PlannerHint):
            if self._owns_transaction:
                self.defer(str(sql))
            return []
        statements = [*(self._deferred or ()), (sql, parameters)]
        if self._deferred:
            self._deferred.clear()
        with self._connection.cursor() as cursor:
            try:
                cursor.execute(*_joined(statements))
            except Error as error:
                if _needs_migration(error):
                    remedy = f"run `manage.py migrate --database {self._alias}` to create or upgrade PALM's tables"
                    error.args = (f"{remedy}: {error}",)
                raise
            while self._is_psycopg3 and cursor.nextset():  # skip the results of the deferred statements
                pass
            return _fetch_rows(cursor)

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        """Send a request for each. psycopg2 keeps only a request's last result, and so may an `execute_wrapper`."""
        return [self.execute(*statement) for statement in statements]

    def commit_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        return self.execute_batch(statements)

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> None:
        for row in rows:
            self.defer(sql, row)

    def defer(self, sql: str, parameters: Sequence[Any] = ()) -> None:
        if self._deferred is None:
            self.execute(sql, parameters)
        else:
            self._deferred.append((sql, parameters))

    def notify(self, channel: str, text: str = "") -> None:
        if self.dialect == "postgresql":
            self.defer("SELECT pg_notify(?, ?)", [channel_id(channel), text])
        elif path := self._sqlite_path():
            transaction.on_commit(partial(named_pipes.notify, os.path.realpath(path), channel, text), self._alias)


def _joined(statements: Sequence[Statement]) -> tuple[str, list[Any] | None]:
    """Return the arguments with which a Django cursor runs all of the statements."""
    texts = [sql for sql, _ in statements]
    parameters = [value for _, values in statements for value in values]
    if not parameters:
        return "; ".join(texts), None
    return "; ".join(map(with_percent_placeholders, texts)), parameters


def _fetch_rows(cursor: Any) -> list[Row]:
    rows = cursor.fetchall() if cursor.description else []
    # psycopg2 returns binary values as memory views.
    return [tuple(bytes(value) if isinstance(value, memoryview) else value for value in row) for row in rows]
