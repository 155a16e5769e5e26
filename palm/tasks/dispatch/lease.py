"""`Lease`, the time for which a heartbeat lets a dispatcher start functions. All times are the host's (ns)."""

from __future__ import annotations

import logging
from collections import deque

from palm.tasks.roster import LEASE_S

START_MARGIN_NS = 250_000_000
"""How much of the lease a new claim needs, to get from the dispatcher to its function."""

HEARTBEAT_ROUND_TRIPS = 2

MAX_LATE_CLAIMS = 3
"""How many claims or heartbeats in a row must outlast the lease for a warning. A freeze or a lock explains one."""

log = logging.getLogger("palm.server")


class Lease:
    """No function may start after `until`."""

    def __init__(self, server: str) -> None:
        self.until = 0
        self._server = server
        self._heartbeats_ns: deque[int] = deque(maxlen=MAX_LATE_CLAIMS)
        self._late_claims = 0
        self._has_warned = False

    @property
    def round_trip_ns(self) -> int:
        """The time of one round trip to the journal, from the quickest of the last heartbeats."""
        if len(self._heartbeats_ns) < 2:  # the first one includes connecting
            return 0
        return min(self._heartbeats_ns) // HEARTBEAT_ROUND_TRIPS

    def renew(self, began: int, now: int) -> None:
        """Record a heartbeat. The lease counts from its beginning, because its reply may arrive after a takeover."""
        self.until = began + int(LEASE_S * 1e9)
        self._heartbeats_ns.append(now - began)
        if len(self._heartbeats_ns) == MAX_LATE_CLAIMS and self.is_ending(began + min(self._heartbeats_ns)):
            self._warn_once()  # the dispatcher may not even get to claim

    def is_ending(self, now: int) -> bool:
        return now >= self.until - START_MARGIN_NS

    def on_claimed(self, now: int) -> None:
        """Record that claims have been committed, and warn once if they keep being too late."""
        self._late_claims = self._late_claims + 1 if self.is_ending(now) else 0
        if self._late_claims >= MAX_LATE_CLAIMS:
            self._warn_once()

    def _warn_once(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "the tasks of %s start late or not at all, because claiming them keeps outlasting the lease of %g s. "
                "A round trip to the journal takes %.0f ms: move the worker closer to it, or reduce its load",
                self._server,
                LEASE_S,
                self.round_trip_ns / 1e6,
            )
