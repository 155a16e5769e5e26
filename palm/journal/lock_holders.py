"""Finds the PostgreSQL sessions whose locks a journal's requests are waiting for.

Every role sees who blocks whom. A session's state and statement need its role's privileges, or `pg_read_all_stats`.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from typing import NamedTuple, Sequence

from palm.errors import JournalError, PalmError
from palm.journal.pool import PooledJournal
from palm.ports.journal import Journal, journal_timeout

LOOKUP_TIMEOUT_S = 3.0
MAX_NAMED_SESSIONS = 3

_LOCK_NOT_AVAILABLE = "55P03"

_KEYWORDS_AND_NAMES = re.compile(r"[A-Za-z_ .]{0,60}")
"""The beginning of a statement, up to anything that could be a value."""

# A pooler hides which session is ours. Then any session of this role counts that waits to read one of PALM's tables.
# The depth is bounded because of deadlocks.
_BLOCKERS = """\
WITH RECURSIVE chain(pid, depth) AS (
    SELECT pid, 0 FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE NOT granted AND datname = current_database()
      AND (pid = ANY(CAST(string_to_array(?, ',') AS INTEGER[]))
           OR (? = 1 AND usename = session_user AND mode = 'AccessShareLock'
               AND relation IN (SELECT oid FROM pg_class WHERE relname ~ '^palm_' AND pg_table_is_visible(oid))))
    UNION
    SELECT blocker, depth + 1 FROM chain, unnest(pg_blocking_pids(pid)) AS blocker WHERE depth < 4
)
SELECT pid, cardinality(pg_blocking_pids(pid)) > 0, usename, application_name, state,
       CAST(extract(epoch FROM now() - xact_start) AS FLOAT), query
FROM (SELECT pid, min(depth) AS depth FROM chain WHERE depth > 0 GROUP BY pid) AS blockers
     LEFT JOIN pg_stat_activity USING (pid)
ORDER BY depth, xact_start, pid"""


class Blocker(NamedTuple):
    """A session that has a lock, or is ahead in the queue for one. Fields that the role may not see are None."""

    pid: int
    is_waiting: bool
    role: str | None
    application: str | None
    state: str | None
    open_s: float | None
    statement: str | None

    def __str__(self) -> str:
        if not self.pid:
            return "a prepared transaction (see pg_prepared_xacts)"
        facts = [self.role and f"role {self.role}", self.application and f"application {self.application}"]
        if self.state == "active":
            beginning = _KEYWORDS_AND_NAMES.match(" ".join((self.statement or "").split()))
            facts.append(f"running {beginning[0].strip() if beginning else ''}".strip())
        else:
            facts.append(self.state)
        if self.open_s is not None:
            facts.append(f"begun {self.open_s:,.0f} s ago")
        known = ", ".join(filter(None, facts))
        return f"PostgreSQL session {self.pid}" + (f" ({known})" if known else "")


def find_blockers(journal: Journal) -> list[Blocker]:
    """Return the sessions that block the journal's requests, nearest first. The list is also empty if that is unknown.

    The search has its own connection, because all those of the pool may be waiting.
    """
    if not isinstance(journal, PooledJournal) or journal.dialect != "postgresql":
        return []
    sessions = journal.postgres_sessions()
    pids = ",".join(str(session.backend_pid) for session in sessions if not session.is_pooled)
    has_pooler = any(session.is_pooled for session in sessions)
    try:
        with journal_timeout(LOOKUP_TIMEOUT_S), closing(journal.connect_unpooled()) as connection:
            return list(map(Blocker._make, connection.execute(_BLOCKERS, [pids, int(has_pooler)])))
    except JournalError:
        return []


def describe_blockers(blockers: Sequence[Blocker]) -> str:
    """Name the session that is directly ahead, and those at the head of the queue, which everyone is waiting for."""
    holders = [blocker for blocker in blockers if not blocker.is_waiting]
    names = " and ".join(map(str, holders[:MAX_NAMED_SESSIONS]))
    if len(holders) > MAX_NAMED_SESSIONS:
        names += f" and {len(holders) - MAX_NAMED_SESSIONS:,} more"
    if not blockers[0].is_waiting:
        return f"it is blocked by a lock of {names}"
    return f"it is blocked by a lock of {blockers[0]}, which is itself waiting for {names or 'another session'}"


def is_lock_error(error: PalmError) -> bool:
    """Whether the database has given up waiting for a lock, as SQLite always does, and PostgreSQL at `lock_timeout`."""
    cause = error.__cause__
    is_sqlite_busy = getattr(cause, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
    return is_sqlite_busy or getattr(cause, "sqlstate", None) == _LOCK_NOT_AVAILABLE
