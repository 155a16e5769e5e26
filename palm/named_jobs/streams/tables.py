"""The SQL that reads and writes the state of streams in the journal. Throughout this module, `stage` is the index of a
stage in the job's route.
"""

from __future__ import annotations

from itertools import chain
from typing import Any, Iterable, Sequence

from palm.named_jobs.records import pack, unpack
from palm.ports.journal import Row, Transaction

ROWS_PER_STATEMENT = 1024
"""Each SQL statement reads or writes a group of rows, because every statement costs a database round trip and makes the
thread release and reacquire the GIL.
"""

StateKey = tuple[int, bytes]
"""The key of a stored state: the end time of its window (0 if the stage has no windows) and the JSON-encoded key."""

BEFORE_ALL: StateKey = (-(2**63), b"")


class StateTable:
    """The states of one stage of one job. Only the states that a batch needs are ever in memory."""

    def __init__(self, job: int, stage: int) -> None:
        self._job = int(job)
        self._stage = int(stage)
        self._stage_filter = f"job = {self._job} AND stage = {self._stage}"

    def load(self, tx: Transaction, state_keys: Iterable[StateKey]) -> dict[StateKey, bytes | None]:
        """Return the stored state for each `(window_end, key)` pair in `state_keys`, omitting the pairs that have
        none."""
        states: dict[StateKey, bytes | None] = {}
        ends, keys = _columns_of(state_keys, 2)
        for rows, parameters in _groups("(?, ?)", range(len(keys)), ends, keys):
            # CROSS JOIN forces SQLite to look up each wanted row by key, regardless of its query planner's statistics.
            stored_rows = tx.execute(
                f"WITH wanted (at, name) AS (VALUES {rows}) SELECT window_end, key, value FROM wanted "
                f"CROSS JOIN palm_stream_states WHERE {self._stage_filter} AND window_end = at AND key = name",
                parameters,
            )
            states.update({(end, key): value for end, key, value in stored_rows})
        return states

    def save(self, tx: Transaction, rows: Iterable[tuple[int, bytes, bytes | None]]) -> None:
        """Store rows of `(window_end, key, value)`. If a value is None, delete that key's row instead."""
        ends, keys, values = _columns_of(rows, 3)
        kept = [index for index, value in enumerate(values) if value is not None]
        for text, parameters in _groups(f"({self._job}, {self._stage}, ?, ?, ?)", kept, ends, keys, values):
            tx.execute(
                f"INSERT INTO palm_stream_states (job, stage, window_end, key, value) VALUES {text} "
                "ON CONFLICT (job, stage, window_end, key) DO UPDATE SET value = excluded.value",
                parameters,
            )
        if deleted := [(ends[index], keys[index]) for index, value in enumerate(values) if value is None]:
            tx.executemany(
                f"DELETE FROM palm_stream_states WHERE {self._stage_filter} AND window_end = ? AND key = ?", deleted
            )

    def page(
        self, tx: Transaction, limit: int, *, after: StateKey = BEFORE_ALL, until: int = 0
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
        tx.execute(
            "INSERT INTO palm_closed_windows (job, stage, closed_at, first_end, last_end, data) "
            "VALUES (?, ?, ?, ?, ?, ?)",
            [self._job, self._stage, now, rows[0][0], last[0], pack(rows)],
        )
        tx.execute(
            f"DELETE FROM palm_stream_states WHERE {self._stage_filter} AND window_end <= ? "
            "AND (window_end, key) <= (?, ?)",
            [last[0], *last],
        )

    def load_closed(self, tx: Transaction, state_keys: set[StateKey]) -> dict[StateKey, bytes | None]:
        """Return the value with which each window and key last closed, if the journal still has it."""
        states: dict[StateKey, bytes | None] = {}
        numbers = {
            number
            for end in {end for end, _ in state_keys}
            for (number,) in tx.execute(
                f"SELECT number FROM palm_closed_windows WHERE {self._stage_filter} "
                "AND last_end >= ? AND first_end <= ?",
                [end, end],
            )
        }
        for number in sorted(numbers):
            for (data,) in tx.execute("SELECT data FROM palm_closed_windows WHERE number = ?", [number]):
                states.update({(end, key): value for end, key, value in unpack(data) if (end, key) in state_keys})
        return states

    def last_window_end(self, tx: Transaction) -> int | None:
        [(end,)] = tx.execute(f"SELECT max(window_end) FROM palm_stream_states WHERE {self._stage_filter}")
        return None if end is None else int(end)


def _columns_of(rows: Iterable[Row], width: int) -> list[list[Any]]:
    """Split rows into columns. Unlike `zip(*rows)`, this keeps no tuple per row to trigger garbage collections."""
    cells = list(chain.from_iterable(rows))
    return [cells[column::width] for column in range(width)]


def _groups(
    row_text: str, indexes: Iterable[int], ends: list[int], *binary_columns: list[bytes]
) -> Iterable[tuple[str, list[object]]]:
    """Yield the text of a `VALUES` clause and its parameters for each group of the rows at `indexes`. The rows are
    sorted like the table's index: by `ends`, and then by the first binary column.
    """
    order, start = sorted(sorted(indexes, key=binary_columns[0].__getitem__), key=ends.__getitem__), 0
    while start < len(order):
        # Database drivers cache each distinct statement, and a long one takes much memory, so use only a few sizes.
        size = min(ROWS_PER_STATEMENT, 1 << (len(order) - start).bit_length() - 1)
        group = order[start : start + size]
        # `sqlite3` binds a bytearray directly, but searches for an adapter for bytes.
        arrays = [map(bytearray, map(column.__getitem__, group)) for column in binary_columns]
        rows = zip(map(ends.__getitem__, group), *arrays, strict=True)
        yield ", ".join([row_text] * size), list(chain.from_iterable(rows))
        start += size
