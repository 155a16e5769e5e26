"""Compares an instance that is starting with the running instances that have the same server name."""

from __future__ import annotations

import logging
from typing import Collection

from palm.errors import NameTaken, RegistryError
from palm.ports.registry import Registry
from palm.process.terminal import say
from palm.runtime.registry.directory import decode_instances
from palm.runtime.registry.registration import LEASE_TTL_S
from palm.wire.record import instances_prefix


async def refuse_old_siblings(registry: Registry, cluster: str, server: str) -> None:
    """Raise NameTaken if the server has an instance that is too old to share its store and its leader with this one."""
    listing = await registry.get(instances_prefix(cluster, server))
    for other in decode_instances(listing.records):
        if other.is_too_old:
            raise NameTaken(f"{other.refusal} (a crashed instance disappears after {LEASE_TTL_S} s)")


async def warn_of_name_clash(registry: Registry, cluster: str, server: str, functions: Collection[str]) -> None:
    """Log a warning if a running instance has the same server name as this one but different functions. Only the first
    such instance is reported. Does nothing if the registry is unavailable.

    Such an instance may run another version of the server, or belong to another project that uses the same registry.
    """
    try:
        listing = await registry.get(instances_prefix(cluster, server))
    except RegistryError:
        return
    for other in decode_instances(listing.records):
        if set(other.functions) != set(functions):
            say(
                f"palm: another {server} (pid {other.pid} on {other.host}) has other functions "
                f"({', '.join(other.functions)}), and both get messages: unless it is another version of this "
                "server, give one of them a different --name or --namespace",
                logging.WARNING,
            )
            return
