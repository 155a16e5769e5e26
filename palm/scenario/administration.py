"""Lets a scenario switch secure mode on or off and revoke clients, as an administrator would.

The functions in this module call the same code as the `palm secure` command, both in the simulator and on real
processes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

from palm.core.message import Peer
from palm.errors import BadRequest, RegistryError
from palm.runtime.client.engine import ClientEngine
from palm.runtime.security.secure_mode import disable_security, secure, security
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import parse_member_key

AdminTask = Callable[[ClientEngine, set[Peer]], Awaitable[None]]
"""The type of an async function that performs an administrative task, such as turning secure mode on. The function
receives a set as an argument, and adds to that set every process that the task affects.
"""

TIMEOUT_NS = 30_000_000_000
RETRY_DELAY_NS = 300_000_000


async def administer(engine: ClientEngine, task: AdminTask, affected: set[Peer]) -> None:
    """Run the administrative task `task`, retrying while the registry is unavailable.

    When the task succeeds, the processes that the task affected are added to the set `affected`. The client engine does
    not have to be started before this call.
    """
    affected_so_far = set[Peer]()  # includes changes made by attempts that failed partway
    try:
        while True:
            try:
                await task(engine, affected_so_far)
            except RegistryError:
                await engine.host.sleep(RETRY_DELAY_NS)
            except BadRequest:
                return  # a server instance did not switch mode, so the change was rolled back
            else:
                affected |= affected_so_far
                return
    finally:
        await engine.host.registry.aclose()


async def enable_secure_mode(engine: ClientEngine, affected: set[Peer]) -> None:
    affected.update(instance.peer for instance in (await security(engine)).open)
    await secure(engine, TIMEOUT_NS)


async def disable_secure_mode(engine: ClientEngine, affected: set[Peer]) -> None:
    affected.update(instance.peer for instance in (await security(engine)).guarded)
    await disable_security(engine, TIMEOUT_NS)


async def revoke(engine: ClientEngine, affected: set[Peer], members: Collection[Peer]) -> None:
    """Revoke the given processes' access to a secure cluster, by deleting their membership records from the
    registry.
    """
    registry = engine.host.registry
    for key in [record.key for record in (await registry.get(cluster_prefix(engine.cluster))).records]:
        member = parse_member_key(key)
        if member is not None and member[0] in members:
            affected.add(member[0])
            await registry.delete(key)
