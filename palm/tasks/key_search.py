"""Finds the newest tasks with a key, at a cost that does not depend on how many other tasks the journal has.

Unfinished tasks are indexed by key and `is_blocked`, and finished ones by key and state. Each value of those columns
is one range of an index, in the order of row numbers.
"""

from __future__ import annotations

from typing import Any, Collection, Sequence

from palm.ports.journal import Dialect
from palm.tasks.states import FINAL_STATES
from palm.tasks.transaction import TaskTransaction

NO_NUMBER = 2**63 - 1


def has_key(
    tx: TaskTransaction,
    key: str,
    states: Collection[str],
    where: str,
    values: Sequence[object],
    limit: int = NO_NUMBER,
    before: int = NO_NUMBER,
) -> tuple[str, list[Any]]:
    """Return the SQL condition for the tasks with the key that are in these stored states, and its parameters.

    It holds for at least the newest `limit` of those that match `where` and have row numbers below `before`. `where`
    must give the database no other index to choose.
    """
    tx.prefer_indexes()
    ranges: list[tuple[str, str, object]] = [("NOT NULL", "state", state) for state in FINAL_STATES if state in states]
    if set(states).difference(FINAL_STATES):
        blocked_values = (-1, 0, 1) if "scheduled" in states else (0,)
        ranges += [("NULL", "is_blocked", is_blocked) for is_blocked in blocked_values]
    searches, parameters = [], list[Any]()
    for finished_at, column, value in ranges:
        searches.append(
            "SELECT number FROM (SELECT number FROM palm_tasks WHERE namespace = ? AND key = ? "
            f"AND finished_at IS {finished_at} AND state || '' IN ({', '.join('?' * len(states))}) AND {where} "
            f"AND {newest_with(tx.dialect, column)} LIMIT ?) AS newest"
        )
        parameters += [tx.namespace, key, *states, *values, value, value, before, limit]
    return f"number {tx.is_among(' UNION ALL '.join(searches))}", parameters


def newest_with(dialect: Dialect, column: str) -> str:
    """Return the last condition and the order of a query for the newest tasks with one value of a column.

    The parameters are that value, twice, and the row number before which to start.
    """
    if dialect == "sqlite":
        return f"{column} = ? AND {column} = ? AND number < ? ORDER BY number DESC"
    # With an equality, PostgreSQL may walk the primary key backwards, past every task that does not match.
    return f"{column} >= ? AND ({column}, number) < (?, ?) ORDER BY {column} DESC, number DESC"
