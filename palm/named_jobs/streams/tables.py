"""The SQL that reads and writes the state of streams in the journal. Throughout this module, `stage` is the index of a
stage in the job's route.
"""

from __future__ import annotations

from functools import cache
from itertools import chain
from typing import Any, Callable, Iterable, Sequence

from palm.named_jobs.queries import Queries
from palm.named_jobs.records import pack, unpack
from palm.ports.journal import Row, Transaction

ROWS_PER_STATEMENT = 1024
"""Each SQL statement reads or writes a group of rows, because every statement makes the thread release and reacquire
the GIL. All groups share one round trip.
"""

MAX_ARCHIVE_BYTES = 32 << 20
"""How much of the archive of closed windows is fetched at once."""

StateKey = tuple[int, bytes]
"""The key of a stored state: the end time of its window (0 if the stage has no windows) and the JSON-encoded key."""

BEFORE_ALL: StateKey = (-(2**63), b"")

TIMERS = "timers"
"""The shape of a timed stage in `palm_stream_stages`. Releases up to 0.6.0 refuse to continue a job that has it."""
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


class StateTable:
    """The states of one stage of one job. Only the states that a batch needs are ever in memory."""

    def __init__(self, job: int, stage: int) -> None:
        self._job = int(job)
        self._stage = int(stage)
        self._stage_filter = f"job = {self._job} AND stage = {self._stage}"

    def get(self, tx: Queries, state_key: StateKey) -> bytes | None:
        return self.load(tx, [state_key]).get(state_key)

    def load(self, tx: Queries, state_keys: Iterable[StateKey]) -> dict[StateKey, bytes | None]:
        """Return the stored state for each `(window_end, key)` pair in `state_keys`, omitting the pairs that have
        none."""
        wanted = sorted(state_keys)
        values = self.load_columns(tx, *_columns_of(wanted, 2))
        return {state_key: value for state_key, value in zip(wanted, values, strict=True) if value is not None}

    def save(self, tx: Transaction, rows: Iterable[tuple[int, bytes, bytes | None]]) -> None:
        """Store rows of `(window_end, key, value)`. If a value is None, delete that key's row instead."""
        self.save_columns(tx, *_columns_of(sorted(rows), 3))

    def load_columns(self, tx: Queries, ends: list[int], keys: list[bytes]) -> list[bytes | None]:
        """Return the state or None for each window end and key. It is fastest if they are sorted, like the index."""
        sizes = []
        queries = []
        for size, parameters in _groups(ends, keys):
            # CROSS JOIN forces SQLite to look up each wanted row by key, regardless of its query planner's statistics.
            query = (
                f"WITH wanted (number, at, name) AS (VALUES {_numbered_rows(size)}) SELECT number, value FROM wanted "
                f"CROSS JOIN palm_stream_states WHERE {self._stage_filter} AND window_end = at AND key = name"
            )
            sizes.append(size)
            queries.append((query, parameters))
        values: list[bytes | None] = []
        for size, rows in zip(sizes, tx.execute_batch(queries), strict=True):
            values += map(dict[int, bytes](rows).get, range(size))
        return values

    def save_columns(self, tx: Transaction, ends: list[int], keys: list[bytes], values: list[Any]) -> None:
        """Like `save`, with a list for each column. It is fastest if the rows are sorted."""
        if None in values:
            deleted = [(end, key) for end, key, value in zip(ends, keys, values, strict=True) if value is None]
            tx.executemany(
                f"DELETE FROM palm_stream_states WHERE {self._stage_filter} AND window_end = ? AND key = ?", deleted
            )
            kept = (row for row in zip(ends, keys, values, strict=True) if row[2] is not None)
            ends, keys, values = _columns_of(kept, 3)
        for size, parameters in _groups(ends, keys, values):
            rows = ", ".join([f"({self._job}, {self._stage}, ?, ?, ?)"] * size)
            tx.defer(
                f"INSERT INTO palm_stream_states (job, stage, window_end, key, value) VALUES {rows} "
                "ON CONFLICT (job, stage, window_end, key) DO UPDATE SET value = excluded.value",
                parameters,
            )

    def page(
        self, tx: Queries, limit: int, *, after: StateKey = BEFORE_ALL, until: int = 0
    ) -> list[tuple[int, bytes, bytes]]:
        """Return up to `limit` rows of `(window_end, key, value)`, in sorted order.

        A row is returned only if it sorts after the position given in `after`, and its window ends at or before the
        time `until`.
        """
        return tx.execute(
            f"SELECT window_end, key, value FROM palm_stream_states WHERE {self._stage_filter} "
            "AND (window_end, key) > (?, ?) AND window_end <= ? ORDER BY window_end, key LIMIT ?",
            [*after, until, limit],
        )

    def archive(self, tx: Transaction, rows: Sequence[tuple[int, bytes, bytes]], now: float) -> None:
        """Move the rows that `page` has returned to the table of closed windows, where a replay finds them."""
        last = rows[-1][:2]
        tx.defer(
            "INSERT INTO palm_closed_windows (job, stage, closed_at, first_end, last_end, data) "
            "VALUES (?, ?, ?, ?, ?, ?)",
            [self._job, self._stage, now, rows[0][0], last[0], pack(rows)],
        )
        tx.defer(
            f"DELETE FROM palm_stream_states WHERE {self._stage_filter} AND window_end <= ? "
            "AND (window_end, key) <= (?, ?)",
            [last[0], *last],
        )

    def load_closed(self, tx: Queries, state_keys: set[StateKey]) -> dict[StateKey, bytes | None]:
        """Return the value with which each window and key last closed, if the journal still has it."""
        find = (
            f"SELECT number, length(data) FROM palm_closed_windows WHERE {self._stage_filter} "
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
        [(end,)] = tx.execute(f"SELECT max(window_end) FROM palm_stream_states WHERE {self._stage_filter}")
        return None if end is None else int(end)


def _columns_of(rows: Iterable[Row], width: int) -> list[list[Any]]:
    """Split rows into columns. Unlike `zip(*rows)`, this keeps no tuple per row to trigger garbage collections."""
    cells = list(chain.from_iterable(rows))
    return [cells[column::width] for column in range(width)]


@cache
def _numbered_rows(size: int) -> str:
    return ", ".join(f"({number}, ?, ?)" for number in range(size))


def _groups(ends: list[int], *binary_columns: list[bytes]) -> Iterable[tuple[int, list[object]]]:
    """Split rows into groups for one statement each, and yield each group's size and parameters."""
    start = 0
    width = 1 + len(binary_columns)
    while start < len(ends):
        # Database drivers cache each distinct statement, and a long one takes much memory, so use only a few sizes.
        size = min(ROWS_PER_STATEMENT, 1 << (len(ends) - start).bit_length() - 1)
        parameters: list[object] = [None] * (size * width)
        parameters[::width] = ends[start : start + size]
        for position, column in enumerate(binary_columns, 1):
            # `sqlite3` binds a bytearray directly, but searches for an adapter for bytes.
            parameters[position::width] = map(bytearray, column[start : start + size])
        yield size, parameters
        start += size
