"""What an administrator does to a cluster in a scenario, by the code behind `palm secure`; the same in both worlds."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

from palm.core.message import Peer
from palm.errors import BadRequest, RegistryError
from palm.runtime.client.engine import ClientEngine
from palm.runtime.security.secure_mode import open_again, secure, security
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import standing_of

Work = Callable[[ClientEngine, set[Peer]], Awaitable[None]]
"""Changes instances or members, and adds them to the set."""

TIMEOUT_NS = 30_000_000_000
RETRY_DELAY_NS = 300_000_000


async def administer(engine: ClientEngine, work: Work, touched: set[Peer]) -> None:
    """Do the work, repeated while the registry is away, and then add what it changed to `touched`. The engine need not
    be started."""
    found = set[Peer]()  # also by attempts that failed half-way: what they did is done
    try:
        while True:
            try:
                await work(engine, found)
            except RegistryError:
                await engine.host.sleep(RETRY_DELAY_NS)
            except BadRequest:
                return  # some instance did not follow, and all is as it was: that has touched nothing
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
    """Delete the records of these members, wherever they are."""
    registry = engine.host.registry
    for key in [record.key for record in (await registry.get(cluster_prefix(engine.cluster))).records]:
        standing = standing_of(key)
        if standing is not None and standing[0] in members:
            found.add(standing[0])
            await registry.delete(key)
