"""`TaskTransaction`, which holds the SQL that clients and dispatchers share when they change tasks."""

from __future__ import annotations

import time
from contextlib import contextmanager
from math import inf
from typing import Collection, Iterator, Mapping, Sequence
from zlib import crc32

from palm.errors import JobCancelled, PalmError
from palm.ports.journal import Dialect, Journal, Row, Transaction
from palm.tasks.notices import DUE, FINISHED_CHANNEL, READY, queue_tag, work_channel
from palm.tasks.records import encode_error

MAX_SWEEP_TASKS = 2_000
"""The maximum number of tasks that one statement of a background or bulk operation selects."""

_PREFER_INDEXES = (
    "SELECT set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), "
    "set_config('enable_sort', 'off', true), set_config('jit', 'off', true)"
)


class TaskTransaction:
    """An open write transaction on the tasks of one namespace.

    Attributes:
        now: The time at which the transaction began.
        notices: The server and text of each notice that the transaction has sent to dispatchers.
        skip_locked: The clause with which a query locks its rows, and skips those that others have locked.
    """

    def __init__(self, tx: Transaction, dialect: Dialect, namespace: str) -> None:
        self.raw = tx
        self.execute = tx.execute
        self.dialect = dialect
        self.namespace = namespace
        self.now = time.time()
        self.notices: list[tuple[str, str]] = []
        self._unsent: list[tuple[str, str]] = []
        self._prefers_indexes = False
        self.skip_locked = "" if dialect == "sqlite" else "FOR UPDATE SKIP LOCKED"

    def for_tasks(self, sql: str, numbers: Collection[int], *values: object) -> list[Row]:
        """Run `sql` for the tasks with the given row numbers.

        The marker `{numbers}` in `sql` is replaced by a test for those numbers, as in `WHERE number {numbers}`. The
        test takes the last parameter, so the marker must come after every `?` in `sql`.
        """
        if not numbers:
            return []
        listed = ",".join(map(str, sorted(numbers)))
        if self.dialect == "sqlite":
            return self.execute(sql.format(numbers="IN (SELECT value FROM json_each(?))"), [*values, f"[{listed}]"])
        return self.execute(sql.format(numbers="= ANY(CAST(? AS BIGINT[]))"), [*values, f"{{{listed}}}"])

    def prefer_indexes(self) -> None:
        """Make PostgreSQL use indexes. The statistics of a queue are always out of date, and a plan that trusts them
        can read every row.
        """
        if self.dialect == "postgresql" and not self._prefers_indexes:
            self._prefers_indexes = True
            self.raw.executemany(_PREFER_INDEXES, [()])

    def lock_namespace(self) -> None:
        """Wait for the other transactions that block or unblock tasks. Call this before changing any row."""
        self.prefer_indexes()
        if self.dialect == "postgresql":
            self.execute("SELECT pg_advisory_xact_lock(?)", [crc32(self.namespace.encode()) + (1 << 40)])

    def fail(self, errors: Mapping[int, PalmError]) -> None:
        """End each of the tasks with its error, unless it has finished. The keys are row numbers."""
        if errors:
            self.raw.executemany(
                "UPDATE palm_tasks SET state = ?, error = ?, finished_at = ?, due_at = ? + keep_s "
                "WHERE number = ? AND finished_at IS NULL",
                [
                    (final_state(error), encode_error(error), self.now, self.now, number)
                    for number, error in sorted(errors.items())
                ],
            )
            self.notify_finished(errors)

    def update_waiting(self, changes: str, numbers: Collection[int], *values: object, where: str = "TRUE") -> list[int]:
        """Apply the SQL assignments `changes`, which make tasks ready or delayed, and notify their dispatchers. Returns
        the numbers of the tasks that matched `where`.
        """
        rows = self.for_tasks(
            f"UPDATE palm_tasks SET {changes} WHERE {where} AND number {{numbers}} "
            "RETURNING number, server, queue, state, due_at",
            numbers,
            *values,
        )
        first: dict[tuple[str, str], int] = {}
        due: dict[str, float] = {}
        for number, server, queue, state, due_at in sorted(rows):
            if state == "ready":
                first.setdefault((server, queue), number)
            elif state == "scheduled" and due_at is not None:
                due[server] = min(due_at, due.get(server, inf))
        for (server, queue), number in first.items():
            self.notify(server, f"{READY} {number} {queue_tag(queue)}")
        for server, due_at in due.items():
            self.notify(server, f"{DUE} {due_at!r}")
        return [row[0] for row in rows]

    def notify(self, server: str, text: str = "") -> None:
        self.notices.append((server, text))
        self._unsent.append((work_channel(self.namespace, server), text))

    def notify_finished(self, numbers: Collection[int]) -> None:
        self._unsent.append((FINISHED_CHANNEL, f"{min(numbers)} {max(numbers)}"))

    def send_notifications(self) -> None:
        """Pass the notifications to the database. Doing so last lets them share the commit's round trip."""
        for channel, text in self._unsent:
            self.raw.notify(channel, text)


@contextmanager
def task_transaction(journal: Journal, namespace: str) -> Iterator[TaskTransaction]:
    with journal.transaction() as tx:
        tasks = TaskTransaction(tx, journal.dialect, namespace)
        yield tasks
        tasks.send_notifications()


def final_state(error: PalmError) -> str:
    return "cancelled" if isinstance(error, JobCancelled) else "failed"


def first_column(rows: Sequence[Row]) -> list[int]:
    return [row[0] for row in rows]
