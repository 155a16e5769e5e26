"""Administrative actions in scenarios. They use the code behind `palm secure`, in the simulator and on real
processes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

from palm.core.message import Peer
from palm.errors import BadRequest, RegistryError
from palm.runtime.client.engine import ClientEngine
from palm.runtime.security.secure_mode import open_again, secure, security
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import parse_member_key

Work = Callable[[ClientEngine, set[Peer]], Awaitable[None]]
"""An administrative task. It adds the instances or members that it changes to the set."""

TIMEOUT_NS = 30_000_000_000
RETRY_DELAY_NS = 300_000_000


async def administer(engine: ClientEngine, work: Work, touched: set[Peer]) -> None:
    """Run the administrative task `work`, retrying while the registry is unavailable. The peers that the task changed
    are then added to `touched`. The client engine does not have to be started.
    """
    found = set[Peer]()  # includes changes made by attempts that failed partway
    try:
        while True:
            try:
                await work(engine, found)
            except RegistryError:
                await engine.host.sleep(RETRY_DELAY_NS)
            except BadRequest:
                return  # an instance did not switch, so the change was rolled back
            else:
                touched |= found
                return
    finally:
        await engine.host.registry.aclose()


async def make_secure(engine: ClientEngine, found: set[Peer]) -> None:
    found.update(one.peer for one in (await security(engine)).open)
    await secure(engine, TIMEOUT_NS)


async def make_open(engine: ClientEngine, found: set[Peer]) -> None:
    found.update(one.peer for one in (await security(engine)).guarded)
    await open_again(engine, TIMEOUT_NS)


async def revoke(engine: ClientEngine, found: set[Peer], members: Collection[Peer]) -> None:
    """Delete the membership records of these peers."""
    registry = engine.host.registry
    for key in [record.key for record in (await registry.get(cluster_prefix(engine.cluster))).records]:
        standing = parse_member_key(key)
        if standing is not None and standing[0] in members:
            found.add(standing[0])
            await registry.delete(key)
