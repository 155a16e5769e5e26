"""Tracks etcd leases: which keys are attached to each lease, and when each lease expires.

This module does not delete keys: `Lessor.revoke` returns a lease's keys, and its caller deletes them. Times are in ns
on the caller's clock. TTLs are whole seconds, as in etcd.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush

from palm.fake_etcd.values import EtcdRefused, Refusal

MIN_TTL_S = 2
"""etcd's minimum TTL, which is 1.5 times the election timeout, rounded up to whole seconds. The default election
timeout is 1 s.
"""

EXPIRY_INTERVAL_NS = 500_000_000
"""How often etcd checks for expired leases. A lease's keys can remain for up to this long after the lease has
expired.
"""

MAX_TTL_S = 9_000_000_000
_SECOND = 1_000_000_000


@dataclass(slots=True)
class Lease:
    id: int
    ttl_s: int
    expires_at: int
    """The time at which the lease expires, after which it cannot be renewed."""
    ends_at: int = 0
    """The time at which the lease's keys are deleted."""
    keys: set[bytes] = field(default_factory=set)
    """The keys attached to the lease. Sort the keys before using them in a response, so that simulations stay
    deterministic.
    """


def first_lease(started_ms: int) -> int:
    """Return the first lease ID that etcd would assign if it started at the time `started_ms`. etcd includes its start
    time in lease IDs, so that IDs are not reused after a restart.
    """
    return 0x1000 << 48 | started_ms % 2**40 << 8 | 1


class Lessor:
    """All leases of one etcd, with a heap of their expiry times."""

    def __init__(self, *, first: int) -> None:
        self._next = first
        self._leases: dict[int, Lease] = {}
        self._ends: list[tuple[int, int]] = []  # a heap of (ends_at, id); renewals leave stale entries
        self._has_leader = True

    def continue_ids_of(self, other: Lessor) -> None:
        """Continue numbering leases from where the lessor `other` stopped, so that no lease ID is reused."""
        self._next, self._has_leader = other._next, other._has_leader

    def number_from(self, first: int) -> None:
        """Make the next lease ID at least `first`."""
        self._next = max(self._next, first)

    def grant(self, ttl_s: int, now: int, *, id: int = 0) -> tuple[int, int]:
        """Create a lease, and return its ID and its TTL in seconds. If `id` is 0, the next free ID is used."""
        if ttl_s > MAX_TTL_S:
            raise EtcdRefused(Refusal.LEASE_TTL_TOO_LARGE)
        if id in self._leases:
            raise EtcdRefused(Refusal.LEASE_EXISTS)
        if id == 0:
            while self._next in self._leases:
                self._next += 1
            id = self._next
            self._next += 1
        ttl_s = max(ttl_s, MIN_TTL_S)
        self._leases[id] = Lease(id, ttl_s, expires_at=0)
        self._start(self._leases[id], now)
        return id, ttl_s

    def renew(self, id: int, now: int) -> int:
        """Renew a lease and return its TTL in seconds, or 0 if it does not exist or has expired."""
        lease = self._leases.get(id)
        if lease is None or (self._has_leader and lease.expires_at <= now):
            return 0
        self._start(lease, now)
        return lease.ttl_s

    def revoke(self, id: int) -> set[bytes]:
        """Remove a lease and return the keys that were attached to it."""
        lease = self._leases.pop(id, None)
        if lease is None:
            raise EtcdRefused(Refusal.LEASE_NOT_FOUND)
        return lease.keys

    def find(self, id: int) -> Lease | None:
        return self._leases.get(id)

    def remaining_s(self, id: int, now: int) -> int:
        """Return the lease's remaining time in whole seconds, rounded towards zero. The result is negative if the lease
        is overdue by a second or more.
        """
        remaining_ns = self._leases[id].expires_at - now
        return remaining_ns // _SECOND if remaining_ns >= 0 else -(-remaining_ns // _SECOND)

    def ids(self) -> tuple[int, ...]:
        """Return the IDs of all leases, in order of expiry."""
        return tuple(lease.id for lease in sorted(self._leases.values(), key=_expiry_order))

    # -- keys ----------------------------------------------------------------------------------------------------------

    def attach(self, id: int, key: bytes) -> None:
        """Attach `key` to lease `id`. An `id` of 0 means no lease."""
        if id:
            self._leases[id].keys.add(key)

    def detach(self, id: int, key: bytes) -> None:
        """Detach `key` from lease `id`. Does nothing if the key is not attached or the lease does not exist."""
        lease = self._leases.get(id)
        if lease is not None:
            lease.keys.discard(key)

    # -- time ----------------------------------------------------------------------------------------------------------

    @property
    def next_expiry(self) -> int | None:
        """When the next lease expires, or None if there are no leases or there is no leader."""
        if not self._has_leader:
            return None
        while self._ends and self._is_stale(*self._ends[0]):
            heappop(self._ends)
        return self._ends[0][0] if self._ends else None

    def due(self, now: int) -> list[int]:
        """Return the IDs of the leases that have expired by `now`, in order of expiry."""
        if (self._ends and self._ends[0][0] > now) or (earliest := self.next_expiry) is None or earliest > now:
            return []
        expired = [lease for lease in self._leases.values() if lease.ends_at <= now]
        return [lease.id for lease in sorted(expired, key=_expiry_order)]

    def demote(self) -> None:
        """Stop expiring leases, as etcd does while its cluster has no leader."""
        self._has_leader = False

    def promote(self, now: int, extend: int) -> None:
        """Restart every lease's TTL after a leader election. etcd does this because a new leader does not know which
        leases the old leader had renewed.
        """
        self._has_leader = True
        for lease in self._leases.values():
            self._start(lease, now + extend)

    def _start(self, lease: Lease, now: int) -> None:
        lease.expires_at = now + lease.ttl_s * _SECOND
        lease.ends_at = -(-lease.expires_at // EXPIRY_INTERVAL_NS) * EXPIRY_INTERVAL_NS
        heappush(self._ends, (lease.ends_at, lease.id))
        if len(self._ends) > 64 + 4 * len(self._leases):  # keep stale entries from piling up
            self._ends = [(live.ends_at, live.id) for live in self._leases.values()]
            heapify(self._ends)

    def _is_stale(self, ends_at: int, id: int) -> bool:
        lease = self._leases.get(id)
        return lease is None or lease.ends_at != ends_at


def _expiry_order(lease: Lease) -> tuple[int, int]:
    return lease.expires_at, lease.id
