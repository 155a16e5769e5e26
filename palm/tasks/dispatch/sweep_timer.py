"""`SweepTimer`, which says when a dispatcher looks for work that no notice has announced, and how thoroughly."""

from __future__ import annotations

import time
from math import inf

from palm.tasks.roster import HEARTBEAT_INTERVAL_S
from palm.tasks.transaction import TaskTransaction

SNAPSHOT_SWEEP_INTERVAL_S = 30.0
"""The interval between full sweeps while another transaction holds a snapshot, which makes them slow. Otherwise there
is one for every heartbeat.
"""


class SweepTimer:
    """A *full* sweep searches the whole table. Any other continues from remembered positions. Times are monotonic."""

    def __init__(self) -> None:
        self.due_at = -inf
        self._full_sweep_at = -inf
        """When the whole table was last searched."""
        self._snapshot: str | None = None
        """The database's oldest snapshot at the last sweep."""

    def request_full_sweep(self) -> None:
        self.due_at = self._full_sweep_at = -inf

    def needs_full_sweep(self, tx: TaskTransaction) -> bool:
        """Call this once in each sweep."""
        before, self._snapshot = self._snapshot, _oldest_snapshot(tx)
        is_snapshot_held = before is not None and before == self._snapshot
        return not is_snapshot_held or time.monotonic() - self._full_sweep_at >= SNAPSHOT_SWEEP_INTERVAL_S

    def on_full_sweep(self) -> None:
        self._full_sweep_at = time.monotonic()

    def schedule_next(self, heartbeat_at: float) -> None:
        # A slow sweep must leave time in which tasks can start.
        self.due_at = max(heartbeat_at, time.monotonic() + HEARTBEAT_INTERVAL_S / 2)


def _oldest_snapshot(tx: TaskTransaction) -> str | None:
    """Return a value that stays the same for as long as one transaction keeps PostgreSQL from removing old rows."""
    if tx.dialect == "sqlite":
        return None
    [(oldest,)] = tx.execute(
        "SELECT CAST(backend_xmin AS TEXT) FROM pg_stat_activity WHERE datname = current_database() "
        "OR datname IS NULL ORDER BY age(backend_xmin) DESC NULLS LAST LIMIT 1"
    ) or [(None,)]
    return None if oldest is None else str(oldest)
