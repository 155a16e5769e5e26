"""Finds the instances that are still running although they have lost their registration.

etcd keeps deleted records until it is compacted, so any machine can read where such an instance listens, and ask it.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress

from palm.core.message import Instance
from palm.core.peers.address import without_key
from palm.errors import Compacted, RegistryError
from palm.ports.registry import ChangeKind, Record, Registry, Revision
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.survey import InstanceStatus, survey_instances
from palm.runtime.registry.directory import decode_instances
from palm.wire.record import instances_prefix

MAX_REVISIONS = 100_000
MAX_DELETED_KEYS = 100
HISTORY_TIMEOUT_NS = 500_000_000
"""How long to read the history. etcd sends it within 100 ms, but does not mark its end."""


async def unregistered_instances(engine: ClientEngine) -> list[InstanceStatus]:
    """Poll the instances whose record was deleted, unless a later one has their address. Most of them have exited, and
    do not answer. Raises RegistryError.
    """
    latest = {instance.display_address: instance for instance in await _departed_instances(engine)}
    instances = [
        instance for instance in latest.values() if without_key(instance.address)[1] or not engine.is_in_secure_cluster
    ]
    if not instances:
        return []
    for instance in instances:
        engine.directory.add_unregistered(instance)
    statuses = await survey_instances(engine, instances)
    in_use = {instance.display_address for instance in await engine.instances()}
    return [status for status in statuses if status.instance.display_address not in in_use]


async def _departed_instances(engine: ClientEngine) -> list[Instance]:
    registry, prefix = engine.host.registry, instances_prefix(engine.cluster, None)
    listing = await registry.get(prefix)
    deletions: deque[Record] = deque(maxlen=MAX_DELETED_KEYS)
    reading = engine.host.spawn(
        _read_deletions(registry, prefix, max(1, listing.revision - MAX_REVISIONS), deletions), "read deleted records"
    )
    try:
        await engine.host.sleep(HISTORY_TIMEOUT_NS)
    finally:
        reading.cancel()
    records: list[Record] = []
    for deletion in list(deletions):
        if listing.find(deletion.key) is None:
            with suppress(Compacted):
                records += (await registry.get(deletion.key, at=Revision(deletion.mod_revision - 1))).records
    return decode_instances(records)


async def _read_deletions(registry: Registry, prefix: str, after: int, deletions: deque[Record]) -> None:
    """Add each deletion since the revision `after`, or since the last compaction, until cancelled."""
    while after:
        watch = registry.watch(prefix, Revision(after))
        try:
            after = 0
            async for events in watch:
                deletions.extend(event.record for event in events if event.kind is ChangeKind.DELETE)
        except RegistryError as error:
            after = error.compact_revision if isinstance(error, Compacted) else 0
        finally:
            await watch.aclose()
