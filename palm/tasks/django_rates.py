"""The rate limits of a Django queue's tasks.

Each worker takes an equal share of a rate, and needs no other to do so. The last start under a slow rate is also stored
in the journal, because a new worker would otherwise begin with a fresh share.
"""

from __future__ import annotations

from math import inf

from palm.ports.journal import Statement
from palm.tasks.queries import Queries
from palm.tasks.rate_use import RateUse
from palm.tasks.roster import DISPATCHER_TIMEOUT_S
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction

CATCH_UP_S = 0.1
"""How late a rate-limited task may be claimed without that delaying the next one."""

MAX_STORED_RATE = 10.0
"""The highest rate, in starts a second, that is stored. A new worker takes longer to start than such an interval."""

_OF_SERVER = "namespace = ? AND server = ?"
_OF_NAME = f"{_OF_SERVER} AND name = ?"


class Rates:
    """One dispatcher's use of the rates of its server's tasks. A transaction calls `load` first and `store` last."""

    def __init__(self, server: str) -> None:
        self.use = RateUse()
        self._server = server
        self._share_free_at: dict[str, float] = {}
        self._workers = 1
        self._stored: dict[str, float] = {}
        """The last start of each name, as `load` has read it."""
        self._unstored: dict[str, float] = {}

    def load(self, tx: TaskTransaction) -> Queries[None]:
        """Read the last starts, and count the live workers in the journal, because they need not share a registry."""
        key = tx.namespace, self._server
        starts, [(workers,)] = yield [
            (f"SELECT name, started_at FROM palm_task_rates WHERE {_OF_SERVER}", key),
            (
                f"SELECT COUNT(*) FROM palm_dispatchers WHERE {_OF_SERVER} AND seen_at > ?",
                [*key, tx.now - DISPATCHER_TIMEOUT_S],
            ),
        ]
        self._stored, self._unstored = dict[str, float](starts), {}
        self._workers = max(1, workers)

    def next_start(self, tx: TaskTransaction, name: str, rate: float) -> float:
        """Return the time from which a task of this name may start here."""
        start = self._share_free_at.get(name, tx.now)
        last = self._last_start(name)
        # A start that lies far ahead was stored on a clock that has since been corrected.
        if start > tx.now or rate > MAX_STORED_RATE or last > tx.now + DISPATCHER_TIMEOUT_S:
            return start
        return max(start, last + 1 / rate)

    def spend(self, tx: TaskTransaction, name: str, rate: float) -> None:
        """Record the start of a task that `next_start` allows."""
        if rate <= MAX_STORED_RATE:
            self._unstored[name] = _caught_up(min(self._last_start(name) + 1 / rate, tx.now), tx.now)
        start = _caught_up(self._share_free_at.get(name, tx.now), tx.now)
        self._share_free_at[name] = start + self._workers / rate
        self.use.add(name, self._workers / rate, tx.now)

    def store(self, tx: TaskTransaction) -> Queries[set[str]]:
        """Store the new starts. Returns the names whose tasks must not start, because another worker was quicker."""
        names = sorted(self._unstored)  # in one order, so that two dispatchers cannot deadlock
        changed = yield [self._store_start(tx, name) for name in names]
        lost = {name for name, rows in zip(names, changed, strict=True) if not rows}
        for name in lost:
            del self._share_free_at[name]
        return lost

    def _last_start(self, name: str) -> float:
        return self._unstored.get(name, self._stored.get(name, -inf))

    def _store_start(self, tx: TaskTransaction, name: str) -> Statement:
        key = tx.namespace, self._server, name
        if name not in self._stored:
            sql = "INSERT INTO palm_task_rates (namespace, server, name, started_at) VALUES (?, ?, ?, ?)"
            return f"{sql} ON CONFLICT DO NOTHING RETURNING 1", [*key, self._unstored[name]]
        unchanged = f"SELECT 1 FROM palm_task_rates WHERE {_OF_NAME} AND started_at = ? {tx.skip_locked}"
        sql = f"UPDATE palm_task_rates SET started_at = ? WHERE {_OF_NAME} AND EXISTS ({unchanged}) RETURNING 1"
        return sql, [self._unstored[name], *key, *key, self._stored[name]]


def max_burst(rate: float) -> int:
    """Return how many tasks one claim can start under this rate, at most."""
    return int(min(rate * CATCH_UP_S, MAX_SWEEP_TASKS)) + 1


def _caught_up(due: float, now: float) -> float:
    """Return the time from which to count the next interval, for a start that was allowed from `due` on."""
    return due if due >= now - CATCH_UP_S else now
