"""Delays the exit of an instance until its replica of the key-value store is no longer needed.

During a rolling restart, all old instances exit within a short time, possibly before the store has been copied to a new
instance. To avoid losing data, an old instance keeps running until an instance that is not shutting down has an
up-to-date replica. If there is none, the instance is the last one, and has to save the store.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from palm.core.message import Instance, Peer
from palm.core.store.node import StoreNode
from palm.core.store_data.rows import StoreRecord
from palm.errors import RegistryError
from palm.ports.host import Host
from palm.ports.registry import Compare, Listing, Put
from palm.runtime.polling import wait_until
from palm.runtime.registry.directory import decode_instances
from palm.wire.record import instances_prefix, leader_key
from palm.wire.store import decode_store, encode_store, store_key

POLL_INTERVAL_NS = 100_000_000

READ_POLL_INTERVAL_NS = 1_000_000

READ_TIMEOUT_NS = 1_000_000_000
"""The time limit for a registry read. The limit lets an instance shut down even if the registry is unavailable."""

ELECTION_TIMEOUT_NS = 1_000_000_000
"""How long an exiting replica waits for a sign of a running leader, before it assumes that the others have crashed."""


class StoreHandover:
    """Decides whether an instance that is shutting down must keep running because its replica of the key-value store is
    still needed.
    """

    def __init__(
        self,
        host: Host,
        cluster: str,
        server: str,
        store: StoreNode,
        expect_successor: Callable[[], bool],
        has_sent_since: Callable[[Peer, int], bool],
    ) -> None:
        self._host = host
        self._key = store_key(cluster, server)
        self._instances_prefix = instances_prefix(cluster, server)
        self._leader_key = leader_key(cluster, server)
        self._store = store
        self._has_sent_since = has_sent_since
        self._expect_successor = expect_successor
        """A callback that requests a replacement instance, and returns whether one is being started. The callback may
        be called many times.
        """

    def is_waiting_for_successor(self) -> bool:
        """Return whether this instance holds the only copy of an in-memory store, and a new instance is being started
        to take over the data.
        """
        return self._store.closing_record() is not None and self._expect_successor()

    async def siblings(self) -> list[Instance] | None:
        """Return all other instances of this server, or None if the registry is unavailable."""
        listing = await self._read(self._instances_prefix)
        if listing is None:
            return None
        return [other for other in decode_instances(listing.records) if other.peer != self._host.transport.peer]

    async def wait(self, until: int) -> bool:
        """Wait until another instance has a replica of the store, or until no instance is left that could receive a
        replica.

        Returns False if the wait is still not over at the time `until` (ns). This instance must already have given up
        the leadership, so that a new leader can be elected and can fetch the data from this instance.
        """
        while self._store.replica.store.epoch and await self._is_needed():
            if self._host.now() >= until:
                return False
            await self._host.sleep(POLL_INTERVAL_NS)
        return True

    async def _is_needed(self) -> bool:
        record, _ = await self._read_record()
        if record is None or all(member.copy != self._store.replica.name for member in record.members):
            return False
        siblings, members = await self.siblings(), {member.peer for member in record.members}
        if siblings is None or any(other.peer in members and not other.draining for other in siblings):
            return False
        # A leader that began to drain right after its election still needs the data, for the running functions.
        needs_copy = (other.peer not in members and (other.term or not other.draining) for other in siblings)
        return any(needs_copy) or self._expect_successor()

    async def is_last(self, draining_since: int) -> bool:
        """Return whether the store may be lost unless this instance saves its replica. It must not be the leader.

        A crashed instance stays registered for a while, so only a recent message from the leader shows that others are
        running. Each of them asks this question later, when it exits.
        """
        name, until = self._store.replica.name, self._host.now() + ELECTION_TIMEOUT_NS
        since = max(draining_since, self._host.now() - ELECTION_TIMEOUT_NS)
        while True:
            record, _ = await self._read_record()
            if record is None:
                return True
            if not record.names_as_last_state(name) or any(member.durable for member in record.members):
                return False
            members = {member.peer for member in record.members}
            leader, siblings = await self._leader(), await self.siblings() or []
            staying = {other.peer for other in siblings if not other.drained}
            if leader and self._has_sent_since(leader, since) and (leader in members or staying & members):
                return False
            if record.closed or not (leader or staying) or self._host.now() >= until:
                return True
            await self._host.sleep(POLL_INTERVAL_NS // 10)

    async def close(self, saved: str) -> None:
        """Record that the store has ended with the saved copy `saved`, unless an instance may still become its primary.

        The next primary then waits for none of the exited replicas. This replica must be frozen.
        """
        (record, revision), siblings = await self._read_record(), await self.siblings()
        if record is None or record.closed or not record.names_as_last_state(self._store.replica.name):
            return
        if siblings is None or not all(other.drained for other in siblings):
            return
        is_unchanged = Compare(key=self._key, target="mod", value=revision)
        has_no_leader = Compare(key=self._leader_key, target="version", value=0)
        closed = StoreRecord(record.epoch, (), closed=True, saved=saved)
        with suppress(RegistryError):  # the open record names the copy too
            await self._host.registry.transact(
                [is_unchanged, has_no_leader], [Put(key=self._key, value=encode_store(closed))]
            )

    async def _read_record(self) -> tuple[StoreRecord | None, int]:
        """Return the store's record and its revision. The record is None if it is missing or cannot be read."""
        listing = await self._read(self._key)
        stored = None if listing is None else listing.find(self._key)
        return (None, 0) if stored is None else (decode_store(stored.value), stored.mod_revision)

    async def _leader(self) -> Peer | None:
        listing = await self._read(self._leader_key)
        stored = None if listing is None else listing.find(self._leader_key)
        # The value is the leader's own key in the registry.
        return None if stored is None else Peer(stored.value.decode(errors="replace").rpartition("/")[2])

    async def _read(self, prefix: str) -> Listing | None:
        listing: Listing | None = None

        async def read() -> None:
            nonlocal listing
            with suppress(RegistryError):
                listing = await self._host.registry.get(prefix)

        reading = self._host.spawn(read(), "read the registry for a handover")
        await wait_until(self._host, lambda: reading.done, READ_POLL_INTERVAL_NS, READ_TIMEOUT_NS)
        reading.cancel()
        return listing
