"""`SweepTimer`, which says when a dispatcher looks for work that no notice has announced, and how thoroughly."""

from __future__ import annotations

import time
from math import inf

from palm.tasks.queries import Queries, query
from palm.tasks.roster import HEARTBEAT_INTERVAL_S
from palm.tasks.transaction import TaskTransaction

SNAPSHOT_SWEEP_INTERVAL_S = 30.0
"""The interval between full sweeps while another transaction holds a snapshot, which makes them slow. Otherwise there
is one for every heartbeat.
"""

SLOW_SWEEP_S = HEARTBEAT_INTERVAL_S / 2
"""A sweep that takes this long is followed by a pause of three times its duration, in which tasks can start."""

MAX_PAUSE_S = 10.0
"""Behind a pooler no notices arrive, so a longer pause would delay new tasks."""

MAX_PROBE_S = 0.25
"""After a sweep or probe that has taken longer, heartbeats do not probe, because that could delay their commits."""

PROBE_PAUSE_S = 30.0
"""How long heartbeats do not probe after two probes in a row have needed a sweep. A waiting task with `when` needs
every sweep, and probing as well would double the database's work.
"""

OLDEST_SNAPSHOT = (
    "SELECT CAST(backend_xmin AS TEXT) FROM pg_stat_activity WHERE datname = current_database() "
    "OR datname IS NULL ORDER BY age(backend_xmin) DESC NULLS LAST LIMIT 1"
)
"""Returns a value that stays the same for as long as one transaction keeps PostgreSQL from removing old rows."""


class SweepTimer:
    """A *full* sweep searches the whole table. Any other continues from remembered positions. Times are monotonic."""

    def __init__(self) -> None:
        self._due_at = -inf
        self._has_heartbeat = False
        """Whether there has been a heartbeat since the last sweep."""
        self._full_sweep_at = -inf
        """When the whole table was last searched."""
        self._snapshot: str | None = None
        """The database's oldest snapshot at the last heartbeat."""
        self._swept_snapshot: str | None = None
        """The same at the heartbeat before the last sweep."""
        self._may_probe = False
        self._last_probe_needed_sweep = False
        self._probes_resume_at = -inf

    @property
    def is_probe_due(self) -> bool:
        """Whether a sweep would follow a heartbeat that begins now, and a probe may take its place."""
        return self._may_probe and time.monotonic() >= max(self._due_at, self._probes_resume_at)

    @property
    def is_due(self) -> bool:
        return self._has_heartbeat and time.monotonic() >= self._due_at

    def on_heartbeat(self, tx: TaskTransaction) -> Queries[None]:
        """Read the oldest snapshot, which would cost the sweep a round trip of its own."""
        snapshot = None
        if tx.dialect == "postgresql":
            [(snapshot,)] = yield from query(f"SELECT ({OLDEST_SNAPSHOT})")
        self.on_snapshot(snapshot)

    def on_snapshot(self, snapshot: str | None) -> None:
        self._snapshot, self._has_heartbeat = snapshot, True

    def on_probe(self, needs_sweep: bool) -> None:
        if needs_sweep and self._last_probe_needed_sweep:
            self._probes_resume_at = time.monotonic() + PROBE_PAUSE_S
        self._last_probe_needed_sweep = needs_sweep

    def request_full_sweep(self) -> None:
        self._due_at = self._full_sweep_at = -inf
        self._may_probe = False

    @property
    def _is_snapshot_held(self) -> bool:
        return self._snapshot is not None and self._snapshot == self._swept_snapshot

    def needs_full_sweep(self) -> bool:
        return not self._is_snapshot_held or time.monotonic() - self._full_sweep_at >= SNAPSHOT_SWEEP_INTERVAL_S

    def on_full_sweep(self) -> None:
        self._full_sweep_at = time.monotonic()

    def skip(self, began_at: float, heartbeat_at: float) -> None:
        """Like `schedule_next`, for a heartbeat whose probe has made the sweep unnecessary."""
        self.on_full_sweep()
        self.schedule_next(began_at, heartbeat_at)
        self._due_at = heartbeat_at  # a slow heartbeat is no reason for a pause

    def schedule_next(self, began_at: float, heartbeat_at: float) -> None:
        """Record the end of a sweep, given the time of its beginning and that of the next heartbeat."""
        now = time.monotonic()
        duration_s = now - began_at
        self._may_probe = duration_s < MAX_PROBE_S and not self._is_snapshot_held
        self._has_heartbeat, self._swept_snapshot = False, self._snapshot
        if duration_s < SLOW_SWEEP_S:
            self._due_at = heartbeat_at
        else:
            self._due_at = now + min(3 * duration_s, MAX_PAUSE_S)
