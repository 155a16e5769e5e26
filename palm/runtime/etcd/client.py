"""Implements the `palm.ports.registry.Registry` interface with etcd's API."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from palm.core.bounded import put_bounded
from palm.errors import AuthRefused, Compacted, LeaseLost
from palm.ports.registry import (
    NO_LEASE,
    Committed,
    Compare,
    Lease,
    LeaseId,
    Listing,
    Operation,
    Put,
    Record,
    Revision,
    StorageUsage,
)
from palm.runtime.etcd import records
from palm.runtime.etcd.calls import Calls
from palm.runtime.etcd.connection import ClientSettings, Connection, Scheduler
from palm.runtime.etcd.failures import AuthDisabled, ResponseTooLarge
from palm.runtime.etcd.watch import EtcdWatch
from palm.wire import etcd as wire

MAX_LISTINGS = 3
"""The maximum number of attempts to list keys page by page. All pages are read at one etcd revision, so the listing has
to start again if etcd compacts that revision before the last page is read.
"""
MAX_KNOWN_LEASES = 1024
"""The maximum number of leases whose TTL is remembered. Renewing a lease whose TTL has been forgotten uses the default
request timeout.
"""


class EtcdClient:
    """A `palm.ports.registry.Registry` for etcd 3.4 or later. The client connects on first use, and is not
    thread-safe.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        dial: Callable[[str], Connection],
        scheduler: Scheduler,
        settings: ClientSettings,
    ) -> None:
        self.calls = Calls(endpoints, dial, scheduler, settings)
        """Sends requests to etcd, including administrative ones that the `Registry` interface does not cover."""
        self._page = settings.page
        self._ttl_s: dict[LeaseId, int] = {}
        self._watches: dict[EtcdWatch, None] = {}

    async def grant(self, ttl_s: int) -> Lease:
        response = await self.calls.send(wire.LEASE_GRANT, wire.LeaseGrantRequest(ttl=records.int64(ttl_s, "ttl_s")))
        lease = Lease(id=LeaseId(response.id), ttl_s=response.ttl)
        self._remember_ttl(lease.id, lease.ttl_s)
        return lease

    async def keep_alive(self, lease: LeaseId) -> int:
        """Renew a lease. The request times out after a quarter of the lease's TTL, which leaves time to try again
        before the lease expires.
        """
        request = wire.LeaseKeepAliveRequest(id=records.int64(lease, "lease"))
        ttl_s = self._ttl_s.get(lease)
        attempts = self.calls.begin(wire.LEASE_KEEP_ALIVE.name, None if ttl_s is None else ttl_s * 1_000_000_000 // 4)
        ttl_s = (await self.calls.send(wire.LEASE_KEEP_ALIVE, request, attempts)).ttl
        if ttl_s <= 0:
            self._ttl_s.pop(lease, None)
            raise LeaseLost(f"etcd has no lease {lease:x}: it has expired or was revoked; grant a new one")
        self._remember_ttl(lease, ttl_s)
        return ttl_s

    async def revoke(self, lease: LeaseId) -> None:
        request = wire.LeaseRevokeRequest(id=records.int64(lease, "lease"))
        attempts = self.calls.begin(wire.LEASE_REVOKE.name)
        self._ttl_s.pop(lease, None)
        try:
            await self.calls.send(wire.LEASE_REVOKE, request, attempts)
        except LeaseLost:
            if not attempts.may_be_applied:  # otherwise an earlier attempt revoked it, and its response was lost
                raise

    async def get(self, prefix: str, *, at: Revision | None = None) -> Listing:
        first, end = records.prefix_range(prefix)
        if at is not None:
            return await self._read_pages(first, end, at)
        for _ in range(MAX_LISTINGS - 1):
            with suppress(Compacted):
                return await self._read_pages(first, end)
        return await self._read_pages(first, end)

    async def put(self, key: str, value: bytes, lease: LeaseId = NO_LEASE) -> Revision:
        request = records.put_request(Put(key=key, value=value, lease=lease))
        return Revision((await self.calls.send(wire.PUT, request)).header.revision)

    async def delete(self, key: str) -> int:
        """Delete one key and return the number of keys deleted. The result can be 0 for a key that existed, if an
        earlier attempt deleted the key and its response was lost.
        """
        return (await self.calls.send(wire.DELETE_RANGE, wire.DeleteRangeRequest(key=records.key_bytes(key)))).deleted

    async def transact(
        self, compare: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation] = ()
    ) -> Committed:
        request = records.txn_request(compare, then, otherwise)
        return records.committed(await self.calls.send(wire.TXN, request, once=True))

    def watch(self, prefix: str, after: Revision) -> EtcdWatch:
        watch = EtcdWatch(self.calls, prefix, records.int64(after, "after"), self._forget_watch)
        self._watches[watch] = None
        return watch

    async def requires_login(self) -> bool:
        tokens = self.calls.tokens
        if tokens.has_credentials:
            return bool(await tokens.get(self.calls.begin(wire.AUTHENTICATE.name).deadline))
        # A certificate may be this client's login. AuthStatus would tell, but etcd 3.4 lacks it.
        try:
            await self.calls.send(wire.AUTHENTICATE, wire.AuthenticateRequest())
        except AuthDisabled:
            return False
        except AuthRefused:
            pass  # etcd has looked for the user
        return True

    async def usage(self) -> StorageUsage:
        status = await self.calls.send(wire.STATUS, wire.StatusRequest())
        return StorageUsage(
            size_bytes=status.db_size, in_use_bytes=status.db_size_in_use, quota_bytes=max(0, status.db_size_quota)
        )

    async def aclose(self) -> None:
        for watch in list(self._watches):
            await watch.aclose()
        await self.calls.endpoints.aclose()

    async def _read_pages(self, first: bytes, end: bytes, revision: int = 0) -> Listing:
        collected: list[Record] = []
        page = self._page
        while True:
            request = wire.RangeRequest(key=first, range_end=end, limit=page, revision=revision)
            try:
                response = await self.calls.send(wire.RANGE, request)
            except ResponseTooLarge:
                if page == 1:
                    raise
                page = max(1, page // 4)
                continue
            collected += map(records.record, response.kvs)
            revision = revision or response.header.revision
            if not response.more:
                return Listing(records=tuple(collected), revision=Revision(revision))
            first = response.kvs[-1].key + b"\0"

    def _remember_ttl(self, lease: LeaseId, ttl_s: int) -> None:
        self._ttl_s.pop(lease, None)  # makes it the newest entry
        put_bounded(self._ttl_s, lease, ttl_s, MAX_KNOWN_LEASES)

    def _forget_watch(self, watch: EtcdWatch) -> None:
        self._watches.pop(watch, None)
