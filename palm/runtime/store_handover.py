"""Keeps a draining instance alive until its replica of the store is no longer needed.

During a rolling restart every instance leaves within a short time. Copying the store to a new instance takes time, so
an old instance stays until an in-sync replica is on an instance that is not draining.
"""

from __future__ import annotations

from collections.abc import Callable

from palm.core.message import Instance
from palm.core.store.node import StoreNode
from palm.errors import RegistryError
from palm.ports.host import Host
from palm.ports.registry import Record
from palm.wire.record import decode_instance, instances_prefix
from palm.wire.store import decode_store, store_key

POLL_INTERVAL_NS = 100_000_000

READ_POLL_INTERVAL_NS = 1_000_000

READ_TIMEOUT_NS = 1_000_000_000
"""A drain must not depend on the registry, so a read that takes longer than this is abandoned."""


class StoreHandover:
    """Decides whether a draining instance must stay for the sake of the store."""

    def __init__(self, host: Host, cluster: str, server: str, store: StoreNode) -> None:
        self._host = host
        self._cluster = cluster
        self._server = server
        self._store = store
        self.expect_successor: Callable[[], bool] = lambda: False
        """Asks for a new instance to be started, and returns whether one is on its way. It is called repeatedly."""

    def is_waiting_for_successor(self) -> bool:
        """Whether this instance has the only replica in memory, and a new instance is starting to take it over."""
        return self._store.last_copy() is not None and self.expect_successor()

    async def other_instances(self) -> list[Instance] | None:
        """Return the other instances of this server that are not draining, or None if the registry is unavailable."""
        records = await self._read(instances_prefix(self._cluster, self._server))
        if records is None:
            return None
        instances = (decode_instance(record.key, record.value) for record in records)
        return [one for one in instances if one and one.peer != self._host.transport.peer and not one.draining]

    async def wait(self, until: int) -> bool:
        """Wait until another instance has the store, or no instance is left that could take it.

        Returns False if neither is true at `until` (ns). The caller must have resigned as leader, so that the next
        leader can fetch the data from this instance.
        """
        while self._store.copy.store.epoch and await self._is_needed():
            if self._host.now() >= until:
                return False
            await self._host.sleep(POLL_INTERVAL_NS)
        return True

    async def _is_needed(self) -> bool:
        key = store_key(self._cluster, self._server)
        values = [record.value for record in await self._read(key) or () if record.key == key]
        record = decode_store(values[0]) if values else None
        if record is None or all(member.copy != self._store.copy.name for member in record.members):
            return False
        others = await self.other_instances()
        if others is None or {one.peer for one in others} & {member.peer for member in record.members}:
            return False
        return bool(others) or self.expect_successor()

    async def _read(self, prefix: str) -> list[Record] | None:
        found: list[Record] | None = None

        async def read() -> None:
            nonlocal found
            try:
                found = list((await self._host.registry.get(prefix)).records)
            except RegistryError:
                pass

        reading = self._host.spawn(read(), "read the registry for a handover")
        until = self._host.now() + READ_TIMEOUT_NS
        while not reading.done and self._host.now() < until:
            await self._host.sleep(READ_POLL_INTERVAL_NS)
        reading.cancel()
        return found
