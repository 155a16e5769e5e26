"""The SQL that reads and writes the state of streams in the journal. Throughout this module, `stage` is the index of a
stage in the job's route.
"""

from __future__ import annotations

from itertools import chain
from typing import Any, Callable, Sequence

from palm.named_jobs.job_records import JobRecords, RecordKey
from palm.named_jobs.page_limits import page_length
from palm.named_jobs.queries import Queries
from palm.named_jobs.records import pack, unpack
from palm.ports.journal import Transaction

MAX_ARCHIVE_BYTES = 32 << 20
"""How much of the archive of closed windows is fetched at once."""

StateKey = RecordKey
"""The key of a stored state: the end time of its window (0 if the stage has no windows) and the JSON-encoded key."""

BEFORE_ALL: StateKey = (-(2**63), b"")

TIMERS = "timers"
"""The shape of a timed stage in `palm_stream_stages`."""
TIMED_STATE = 1
"""The `window_end` of a timed stage's states. Those that it has stored as a keyed stage have 0."""

RETRIABLE_STEPS = (
    "sequence IS NULL AND stage >= (SELECT min(timed.stage) FROM palm_stream_stages AS timed "
    f"WHERE timed.job = palm_stream_failures.job AND shape = '{TIMERS}')"
)
"""The condition for the rows of `palm_stream_failures` that have no message, and are retried by themselves."""


Write = Callable[[Transaction], Any]
"""A part of a commit, which runs later on the committer's thread."""


def write_of(sql: str, *parameters: object) -> Write:
    return lambda tx: tx.defer(sql, parameters)


class StateTable(JobRecords):
    """The states of one stage of one job. Only the states that a batch needs are ever in memory."""

    def page(
        self, tx: Queries, limit: int, *, after: StateKey = BEFORE_ALL, until: int = 0
    ) -> list[tuple[int, bytes, bytes]]:
        """Return up to `limit` rows of `(window_end, key, value)`, in sorted order.

        A row is returned only if it sorts after the position given in `after`, and its window ends at or before the
        time `until`.
        """
        return tx.execute(f"SELECT window_end, key, value {self._page_clauses} LIMIT ?", [*after, until, limit])

    def bounded_page(self, tx: Queries, *, after: StateKey, until: int) -> list[tuple[int, bytes, bytes]]:
        """Like `page`, with as many rows as the limits in `page_limits` allow."""
        limit = page_length(tx, "length(key) + length(value)", self._page_clauses, [*after, until])
        return self.page(tx, limit, after=after, until=until)

    @property
    def _page_clauses(self) -> str:
        return (
            f"FROM palm_stream_states WHERE {self._filter} "
            "AND (window_end, key) > (?, ?) AND window_end <= ? ORDER BY window_end, key"
        )

    def archive(self, tx: Transaction, rows: Sequence[tuple[int, bytes, bytes]], now: float) -> None:
        """Move the rows that `page` has returned to the table of closed windows, where a replay finds them."""
        last = rows[-1][:2]
        tx.defer(
            "INSERT INTO palm_closed_windows (job, stage, closed_at, first_end, last_end, data) "
            "VALUES (?, ?, ?, ?, ?, ?)",
            [self._job, self._kind, now, rows[0][0], last[0], pack(rows)],
        )
        tx.defer(
            f"DELETE FROM palm_stream_states WHERE {self._filter} AND window_end <= ? AND (window_end, key) <= (?, ?)",
            [last[0], *last],
        )

    def load_closed(self, tx: Queries, state_keys: set[StateKey]) -> dict[StateKey, bytes | None]:
        """Return the value with which each window and key last closed, if the journal still has it."""
        find = (
            f"SELECT number, length(data) FROM palm_closed_windows WHERE {self._filter} "
            "AND last_end >= ? AND first_end <= ?"
        )
        ends = {end for end, _ in state_keys}
        sizes = dict[int, int](chain.from_iterable(tx.execute_batch([(find, [end, end]) for end in ends])))
        queries = [("SELECT data FROM palm_closed_windows WHERE number = ?", [number]) for number in sorted(sizes)]
        group_size = max(1, MAX_ARCHIVE_BYTES // max(sizes.values(), default=1))
        states: dict[StateKey, bytes | None] = {}
        for start in range(0, len(queries), group_size):
            for (data,) in chain.from_iterable(tx.execute_batch(queries[start : start + group_size])):
                states.update({(end, key): value for end, key, value in unpack(data) if (end, key) in state_keys})
        return states

    def last_window_end(self, tx: Queries) -> int | None:
        [(end,)] = tx.execute(f"SELECT max(window_end) FROM palm_stream_states WHERE {self._filter}")
        return None if end is None else int(end)

    def count_filled(self, tx: Queries, *, before: int) -> int:
        """Count the values that are not empty, in the windows that end before this time."""
        [(count,)] = tx.execute(*self._select("count(*)", "AND window_end < ? AND length(value) > 0", before))
        return int(count)
