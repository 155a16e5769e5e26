"""Frees a job whose owner was frozen or cut off while it sent a commit to PostgreSQL.

The server's idle timeout does not run between the statements of a pipeline, so the job's row would stay locked.
"""

from __future__ import annotations

import time
from contextlib import suppress

from palm.errors import JournalError
from palm.ports.journal import Journal

MAX_SILENCE_S = 10.0
"""The same as the idle timeout of a transaction."""

POLL_INTERVAL_S = 0.25

# A row's `xmax` is the transaction that is updating it. But it can also be one that only references the row, or the id
# of a group of transactions, which may equal any transaction's. The table's lock rules those out.
_END_IF_STALLED = """
    SELECT CASE WHEN extract(epoch FROM now() - state_change) > ? THEN pg_terminate_backend(pid) END
    FROM palm_jobs AS job JOIN pg_stat_activity AS session ON backend_xid = job.xmax
    WHERE job.namespace = ? AND job.name = ? AND datname = current_database()
    AND session.state = 'active' AND wait_event = 'ClientRead'
    AND pid IN (SELECT pid FROM pg_locks WHERE relation = job.tableoid AND mode = 'RowExclusiveLock')
"""


def end_stalled_commit(journal: Journal, namespace: str, name: str) -> None:
    """Wait while the session that has locked the job is in the middle of a request, and end it if it stays there."""
    if journal.dialect != "postgresql":
        return
    with suppress(JournalError):  # the role may lack the rights, and the claim then waits for the lock
        while journal.read([(_END_IF_STALLED, [MAX_SILENCE_S, namespace, name])]) == [[(None,)]]:
            time.sleep(POLL_INTERVAL_S)
