"""The SQL and checks that make a commit as durable as PostgreSQL's replication is configured to make it.

A commit waits for the synchronous standbys. If that wait is cancelled, for example by a timeout, the commit becomes
visible although a failover would lose it. Finding a row therefore does not prove that the row is durable.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import Any, Iterator

from palm.errors import JournalError

AWAIT_STANDBYS = (
    "DO $$ BEGIN IF current_setting('synchronous_standby_names') <> '' THEN "
    "SET LOCAL client_min_messages = warning; PERFORM pg_logical_emit_message(true, 'palm', ''); END IF; END $$"
)
"""Makes the transaction's commit wait for the synchronous standbys, and so for every commit that it has seen.

PostgreSQL waits only if the transaction has written to the write-ahead log. An empty message does that without taking a
lock or needing a right to any table.
"""

CONFIRM_WRITE = AWAIT_STANDBYS.replace(
    "BEGIN", "BEGIN IF current_setting('transaction_read_only') = 'on' THEN RAISE read_only_sql_transaction; END IF;", 1
)
"""Like `AWAIT_STANDBYS`, but fails if the server has been made read-only since the session began. A write transaction
that finds its work done runs no other statement that would fail there.
"""

MAY_BE_BEHIND = (
    "CASE WHEN pg_is_in_recovery() THEN true WHEN current_setting('default_transaction_read_only') = 'off' THEN false "
    "ELSE (SELECT source NOT IN ('user', 'database user', 'client', 'session') FROM pg_settings "
    "WHERE name = 'default_transaction_read_only') END"
)
"""The SQL condition for a standby, or a former primary that was made read-only. A read-only role is neither."""


class CancelledWait:
    """Detects a commit whose wait for the standbys someone else has cancelled. PostgreSQL reports it as a success."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._has_happened = False

    def on_notice(self, notice: Any) -> None:
        """Handle a psycopg notice. Its text may be in any language, so the function that sent it identifies it."""
        self._has_happened |= notice.source_function == "SyncRepWaitForLSN"

    def check(self) -> None:
        """Raise JournalError if a wait has been cancelled since the last check."""
        has_happened, self._has_happened = self._has_happened, False
        if has_happened:
            raise JournalError(f"the journal {self._url} is unavailable: no standby has the commit", "unavailable")


@contextmanager
def checking_commits(connection: Any, url: str) -> Iterator[None]:
    """Raise JournalError if the block commits on an application's connection, and the commit's wait is cancelled."""
    if not hasattr(connection, "add_notice_handler"):  # psycopg2 has none
        yield
        return
    cancelled_wait = CancelledWait(url)
    connection.add_notice_handler(cancelled_wait.on_notice)
    try:
        yield
    finally:
        connection.remove_notice_handler(cancelled_wait.on_notice)
    cancelled_wait.check()


def behind_error(url: str) -> JournalError:
    return JournalError(f"the journal {url} is unavailable: the server is read-only, and may be behind", "unavailable")
