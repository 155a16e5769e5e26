"""Reads and writes a job's records in the table `palm_stream_states`. `stored_records.py` lists their kinds.

Only this module and `streams/tables.py` know the table's layout.
"""

from __future__ import annotations

from functools import cache
from itertools import chain
from typing import Any, Iterable

from palm.named_jobs.queries import Queries
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Row, Statement, Transaction

ROWS_PER_STATEMENT = 1024
"""Each SQL statement reads or writes a group of rows, because every statement makes the thread release and reacquire
the GIL. All groups share one round trip.
"""

RecordKey = tuple[int, bytes]
"""A record's `window_end` and `key`. Each kind gives them its own meaning, and calls the first a *group*."""

ONLY_KEY: RecordKey = (0, b"")
"""The key for a kind of which a job has one record."""


class JobRecords:
    """The records of one kind of one job. `kind` is a `RecordKind`, or the index of a stage for its states."""

    def __init__(self, job: int, kind: int) -> None:
        self._job = int(job)
        self._kind = int(kind)
        self._filter = f"job = {self._job} AND stage = {self._kind}"

    def get(self, tx: Queries, record_key: RecordKey = ONLY_KEY) -> bytes | None:
        return self.load(tx, [record_key]).get(record_key)

    def load(self, tx: Queries, record_keys: Iterable[RecordKey]) -> dict[RecordKey, bytes | None]:
        """Return the value of each of these records that exists."""
        wanted = sorted(record_keys)
        values = self.load_columns(tx, *_columns_of(wanted, 2))
        return {record_key: value for record_key, value in zip(wanted, values, strict=True) if value is not None}

    def all(self, tx: Queries) -> list[tuple[int, bytes, bytes]]:
        """Return rows of `(window_end, key, value)`, in any order."""
        return tx.execute(*self.all_query())

    def all_query(self) -> Statement:
        """Return the statement of `all`, so that it can share a round trip with others."""
        return self._select("window_end, key, value")

    def in_group(self, tx: Queries, group: int) -> dict[bytes, bytes]:
        return dict(tx.execute(*self._select("key, value", "AND window_end = ?", group)))

    def keys_in_group(self, tx: Queries, group: int) -> list[bytes]:
        return [key for (key,) in tx.execute(*self._select("key", "AND window_end = ?", group))]

    def starting_with(self, tx: Queries, group: int, prefix: bytes) -> dict[bytes, bytes]:
        """Return the records of a group whose keys are `prefix` followed by ASCII text, in the order of their keys."""
        clauses = "AND window_end = ? AND key >= ? AND key < ? ORDER BY key"
        return dict(tx.execute(*self._select("key, value", clauses, group, prefix, prefix + b"\xff")))

    def count(self, tx: Queries, group: int, *, limit: int = 2**63 - 1) -> int:
        rows, parameters = self._select("1", "AND window_end = ? LIMIT ?", group, limit)
        [(count,)] = tx.execute(f"SELECT count(*) FROM ({rows}) AS records", parameters)
        return int(count)

    def clear(self, tx: Transaction) -> None:
        tx.defer("DELETE FROM palm_stream_states WHERE job = ? AND stage = ?", [self._job, self._kind])

    def put(self, tx: Transaction, value: bytes | None, record_key: RecordKey = ONLY_KEY) -> None:
        self.save(tx, [(*record_key, value)])

    def save(self, tx: Transaction, rows: Iterable[tuple[int, bytes, bytes | None]]) -> None:
        """Store rows of `(window_end, key, value)`. If a value is None, delete that key's row instead."""
        self.save_columns(tx, *_columns_of(sorted(rows), 3))

    def load_columns(self, tx: Queries, ends: list[int], keys: list[bytes]) -> list[bytes | None]:
        """Return the value or None for each window end and key. It is fastest if they are sorted, like the index."""
        sizes = []
        queries = []
        for size, parameters in _groups(ends, keys):
            # CROSS JOIN forces SQLite to look up each wanted row by key, regardless of its query planner's statistics.
            query = (
                f"WITH wanted (number, at, name) AS (VALUES {_numbered_rows(size)}) SELECT number, value FROM wanted "
                f"CROSS JOIN palm_stream_states WHERE {self._filter} AND window_end = at AND key = name"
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
                f"DELETE FROM palm_stream_states WHERE {self._filter} AND window_end = ? AND key = ?", deleted
            )
            kept = (row for row in zip(ends, keys, values, strict=True) if row[2] is not None)
            ends, keys, values = _columns_of(kept, 3)
        for size, parameters in _groups(ends, keys, values):
            rows = ", ".join([f"({self._job}, {self._kind}, ?, ?, ?)"] * size)
            tx.defer(
                f"INSERT INTO palm_stream_states (job, stage, window_end, key, value) VALUES {rows} "
                "ON CONFLICT (job, stage, window_end, key) DO UPDATE SET value = excluded.value",
                parameters,
            )

    def _select(self, columns: str, clauses: str = "", *parameters: object) -> Statement:
        query = f"SELECT {columns} FROM palm_stream_states WHERE job = ? AND stage = ? {clauses}"
        return query, [self._job, self._kind, *parameters]


# -- the records of several jobs --------------------------------------------------------------------------------------


def value_sql(kind: RecordKind, group: int = 0) -> str:
    """Return an expression for a query of `palm_jobs`: the value of one of the job's records in a group, or NULL."""
    return f"(SELECT value {_of_each_job(kind)} AND window_end = {group:d} LIMIT 1)"


def has_key_sql(kind: RecordKind, group: int | None = None) -> str:
    """Return a condition for a query of `palm_jobs`, whose parameter is a key. By default it looks in all groups."""
    in_group = "" if group is None else f"AND window_end = {group:d} "
    return f"EXISTS (SELECT 1 {_of_each_job(kind)} {in_group}AND key = ?)"


def join_sql(kind: RecordKind, columns: str) -> str:
    """Return a query for some columns of `palm_jobs`, followed by each record's value. Add conditions with AND."""
    return f"SELECT {columns}, value FROM palm_jobs CROSS JOIN palm_stream_states WHERE job = id AND stage = {kind:d}"


def _of_each_job(kind: RecordKind) -> str:
    return f"FROM palm_stream_states WHERE job = palm_jobs.id AND stage = {kind:d}"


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
