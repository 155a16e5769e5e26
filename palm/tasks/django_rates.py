"""The rate limits of a Django queue's tasks.

Each worker takes an equal share of a rate, and needs no other to do so. The last start under a slow rate is also stored
in the journal, because a new worker would otherwise begin with a fresh share.
"""

from __future__ import annotations

from palm.tasks.roster import DISPATCHER_TIMEOUT_S
from palm.tasks.transaction import TaskTransaction

CATCH_UP_S = 0.1
"""How late a rate-limited task may be claimed without that delaying the next one."""

MAX_STORED_RATE = 10.0
"""The highest rate, in starts a second, that is stored. A new worker takes longer to start than such an interval."""

_OF_NAME = "namespace = ? AND server = ? AND name = ?"


class Rates:
    """One dispatcher's use of the rates of its server's tasks."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._share_free_at: dict[str, float] = {}
        self._workers = 0.0, 1
        """The time of the transaction in which the workers were last counted, and their number."""

    def next_start(self, tx: TaskTransaction, name: str, rate: float) -> float:
        """Return the time from which a task of this name may start here."""
        start = self._share_free_at.get(name, tx.now)
        if start > tx.now or rate > MAX_STORED_RATE:
            return start
        rows = tx.execute(f"SELECT started_at FROM palm_task_rates WHERE {_OF_NAME}", self._key(tx, name))
        # A start that lies far ahead was stored on a clock that has since been corrected.
        return max([start, *(at + 1 / rate for (at,) in rows if at <= tx.now + DISPATCHER_TIMEOUT_S)])

    def spend(self, tx: TaskTransaction, name: str, rate: float) -> bool:
        """Record the start of a task that `next_start` allows. Returns False if another worker is doing the same."""
        if rate <= MAX_STORED_RATE and not self._store_start(tx, name, rate):
            return False
        start = _caught_up(self._share_free_at.get(name, tx.now), tx.now)
        self._share_free_at[name] = start + self._count_workers(tx) / rate
        return True

    def _store_start(self, tx: TaskTransaction, name: str, rate: float) -> bool:
        key = self._key(tx, name)
        if not tx.execute(f"SELECT 1 FROM palm_task_rates WHERE {_OF_NAME}", key):
            sql = "INSERT INTO palm_task_rates (namespace, server, name, started_at) VALUES (?, ?, ?, ?)"
            return bool(tx.execute(f"{sql} ON CONFLICT DO NOTHING RETURNING 1", [*key, tx.now]))
        locked = tx.execute(f"SELECT started_at FROM palm_task_rates WHERE {_OF_NAME} {tx.skip_locked}", key)
        if not locked or self.next_start(tx, name, rate) > tx.now:
            return False
        start = _caught_up(min(locked[0][0] + 1 / rate, tx.now), tx.now)
        tx.execute(f"UPDATE palm_task_rates SET started_at = ? WHERE {_OF_NAME}", [start, *key])
        return True

    def _count_workers(self, tx: TaskTransaction) -> int:
        """Count the live workers in the journal, because they need not share a registry."""
        if self._workers[0] != tx.now:
            sql = "SELECT COUNT(*) FROM palm_dispatchers WHERE namespace = ? AND server = ? AND seen_at > ?"
            [(count,)] = tx.execute(sql, [tx.namespace, self._server, tx.now - DISPATCHER_TIMEOUT_S])
            self._workers = tx.now, max(1, count)
        return self._workers[1]

    def _key(self, tx: TaskTransaction, name: str) -> list[str]:
        return [tx.namespace, self._server, name]


def _caught_up(due: float, now: float) -> float:
    """Return the time from which to count the next interval, for a start that was allowed from `due` on."""
    return due if due >= now - CATCH_UP_S else now
