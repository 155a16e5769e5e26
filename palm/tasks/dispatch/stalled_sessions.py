"""Frees the tasks of a dispatcher that was frozen or cut off in the middle of a request to PostgreSQL.

The server's idle timeout does not run between the statements of a pipeline, so their rows would stay locked.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Iterable
from zlib import crc32

from palm.errors import JournalError
from palm.ports.journal import Journal
from palm.tasks.queries import Queries, query
from palm.tasks.transaction import TaskTransaction

MAX_SILENCE_S = 10.0
"""The same as the idle timeout of a transaction."""

_STALLED = (
    "FROM pg_stat_activity WHERE datname = current_database() AND backend_xid IS NOT NULL AND state = 'active' "
    "AND wait_event = 'ClientRead' AND extract(epoch FROM now() - state_change) > ?"
)
_END_UNLESS_ALIVE = (
    f"SELECT pg_terminate_backend(pid) {_STALLED} AND pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' "
    "AND objsubid = 2 AND CAST(classid AS BIGINT) = ? AND CAST(objid AS BIGINT) <> ALL(CAST(? AS BIGINT[])))"
)


def label_session(tx: TaskTransaction, dispatcher: str) -> None:
    """Show in `pg_locks` whose transaction this is. A session's id would not tell, because a pooler shares sessions."""
    if tx.dialect == "postgresql":
        tx.raw.defer("SELECT pg_try_advisory_xact_lock_shared(?, ?)", [_key(tx.namespace), _key(dispatcher)])


def has_stalled_session(tx: TaskTransaction) -> Queries[bool]:
    """Return whether any writer to the database has stopped in the middle of a request."""
    if tx.dialect != "postgresql":
        return False
    rows = yield from query(f"SELECT 1 {_STALLED}", [MAX_SILENCE_S])
    return bool(rows)


def end_stalled_sessions(journal: Journal, namespace: str, alive: Iterable[str]) -> None:
    """End the stalled sessions of the namespace's dispatchers. Those that are `alive` may only have a slow link."""
    with suppress(JournalError):  # the role may lack the rights
        journal.read([(_END_UNLESS_ALIVE, [MAX_SILENCE_S, _key(namespace), list(map(_key, alive))])])


def _key(name: str) -> int:
    return crc32(f"palm dispatcher {name}".encode()) >> 1
