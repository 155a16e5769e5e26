"""The journal's adapter for PostgreSQL. It needs psycopg 3, which the `postgres` extra installs."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, Iterable, Sequence

import psycopg
from psycopg.conninfo import conninfo_to_dict

from palm.errors import BadRequest, JournalError
from palm.journal.subscriptions import channel_id
from palm.ports.journal import Dialect, Row

DEFAULTS = {
    "application_name": "palm",
    "connect_timeout": "5",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "3",
    "tcp_user_timeout": "15000",
}
"""Default connection parameters, which the URL can override. Without the timeouts and keepalives, it takes hours to
notice that the database server is unreachable.
"""

_BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'"
"""The SQL that starts a write transaction. The statement sets an idle timeout, after which PostgreSQL releases the
locks that a frozen client holds. Another client can then take over the frozen client's job.
"""
_BEGIN_READ_ONLY = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"

_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|\?""")
_PASSWORD = re.compile(r"(?<=://)([^:/@]*):.*(?=@)|(?<=[?&])((?:ssl)?password)=[^&]*")
_REFUSED_LOGIN = re.compile(r"authentication failed|does not exist|no password supplied|pg_hba\.conf|permission denied")
_FAILURES = (psycopg.Error, UnicodeEncodeError)


class PostgresDatabase:
    """A PostgreSQL database. The journal's tables are in the first schema of the search path."""

    dialect: Dialect = "postgresql"

    def __init__(self, url: str) -> None:
        self.url = _PASSWORD.sub(lambda match: f"{match[2]}=***" if match[2] else match[1], url)
        try:
            self._parameters: dict[str, Any] = DEFAULTS | conninfo_to_dict(url)
        except psycopg.Error:
            # Hide psycopg's error message, because it contains the URL with the password.
            raise BadRequest(f"the journal {self.url} is not a valid PostgreSQL URL") from None

    def connect(self) -> PostgresConnection:
        try:
            return PostgresConnection(psycopg.connect(**self._parameters, autocommit=True), self.url)
        except psycopg.Error as error:
            raise _journal_error(error, self.url) from error

    def listen(self, channel: str) -> PostgresConnection:
        connection = self.connect()
        try:
            connection.execute(f"LISTEN {channel_id(channel)}")
        except JournalError:
            connection.close()
            raise
        return connection


class PostgresConnection:
    """Implements `palm.journal.pool.Connection` and `palm.journal.subscriptions.Listener`."""

    def __init__(self, raw: psycopg.Connection[Any], url: str) -> None:
        self._raw = raw
        self._url = url

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        try:
            with self._raw.cursor(row_factory=psycopg.rows.tuple_row) as cursor:
                if parameters:
                    cursor.execute(_with_percent_placeholders(sql), parameters, binary=True)
                else:
                    cursor.execute(sql)
                return cursor.fetchall() if cursor.description else []
        except _FAILURES as error:
            raise _journal_error(error, self._url) from error

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> None:
        try:
            with self._raw.cursor() as cursor:
                cursor.executemany(_with_percent_placeholders(sql), rows)
        except _FAILURES as error:
            raise _journal_error(error, self._url) from error

    def notify(self, channel: str, text: str = "") -> None:
        self.execute("SELECT pg_notify(?, ?)", [channel_id(channel), text])

    def fileno(self) -> int:
        return self._raw.fileno()

    def receive(self) -> list[str]:
        try:
            return [notification.payload for notification in self._raw.notifies(timeout=0)]
        except _FAILURES as error:
            raise _journal_error(error, self._url) from error

    def begin(self, read_only: bool) -> None:
        self.execute(_BEGIN_READ_ONLY if read_only else _BEGIN)

    def commit(self) -> None:
        if self._raw.info.transaction_status == psycopg.pq.TransactionStatus.INERROR:  # COMMIT would not raise
            raise JournalError(f"the journal {self._url} rolled back a transaction after a failed statement", "refused")
        self.execute("COMMIT")

    def rollback(self) -> None:
        self.execute("ROLLBACK")

    def close(self) -> None:
        self._raw.close()


@lru_cache(maxsize=512)
def _with_percent_placeholders(sql: str) -> str:
    return _TOKEN.sub(lambda token: "%s" if token[0] == "?" else token[0], sql.replace("%", "%%"))


def _journal_error(error: Exception, url: str) -> JournalError:
    text, state = " ".join(str(error).split()), getattr(error, "sqlstate", None) or ""
    if state == "53100":
        return JournalError(f"the journal {url} cannot be written: the disk is full ({text})", "full")
    if isinstance(error, psycopg.DataError | psycopg.IntegrityError | UnicodeEncodeError) or state == "54000":
        return JournalError(f"the journal {url} rejected a value: {text}", "data")
    is_transient = isinstance(error, psycopg.OperationalError | psycopg.InterfaceError) or state == "25P03"
    if is_transient and not _REFUSED_LOGIN.search(text):
        return JournalError(f"the journal {url} is unavailable: {text}", "unavailable")
    return JournalError(f"the journal {url} cannot be used: {text}", "refused")
