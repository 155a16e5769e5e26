"""Makes a cluster secure, or open again, while it works.

This is done by one record that every process follows. First all listeners change over, while links to the former
addresses go on. A former address is closed only when all instances have changed over and nobody has a link there.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from palm.core.message import Instance
from palm.core.peers.address import without_key
from palm.errors import BadRequest
from palm.runtime.client.engine import ClientEngine
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import PLACES, MemberRecord, State, decode_state, encode_state, secure_key, standing_of

POLL_INTERVAL_NS = 50_000_000


class Security(NamedTuple):
    state: State
    guarded: list[Instance]
    """Instances that let in members only, and encrypt."""
    open: list[Instance]
    """Instances that anybody may reach."""
    members: Counter[MemberRecord]
    """Number of members by their rights, without instances and without the client that asks."""


async def security(engine: ClientEngine) -> Security:
    """The present state, as the registry shows it. Raises a RegistryError."""
    records = (await engine.host.registry.get(cluster_prefix(engine.cluster))).records
    values = {record.key: record.value for record in records}
    found = [one for one in map(standing_of, values) if one is not None and one[0] != engine.host.transport.peer]
    standings = dict(sorted(found, key=lambda one: -PLACES.index(one[1].place)))  # the best of each is last, and stays
    members = Counter(one for one in standings.values() if one.place != "instances")
    instances = await engine.instances()
    keyed = [one for one in instances if without_key(one.address)[1]]
    state = decode_state(values.get(secure_key(engine.cluster)))
    return Security(state, keyed, [one for one in instances if one not in keyed], members)


async def secure(engine: ClientEngine, patience: int) -> Security:
    """Make the cluster secure.

    If an instance has not changed over after `patience` (ns), the cluster is opened again, and BadRequest names the
    instance. Links that clients still have to a former address end then. After a RegistryError, call this again.
    """
    await _write(engine, "securing")
    now = await _reached(engine, patience, guarded=True)
    if now.open:
        await open_again(engine, patience)
        names = ", ".join(f"{one.server} {one.peer} on {one.host}" for one in now.open)
        raise BadRequest(
            f"the cluster is open as it was: {len(now.open)} of its instances did not change over, since they are of "
            f"an older release or do not reach the registry ({names}); start them anew with this release, and try again"
        )
    await _write(engine, "on")
    return await security(engine)


async def open_again(engine: ClientEngine, patience: int) -> Security:
    """Make the cluster open: anybody who reaches a port may call. After a RegistryError, call this again."""
    await _write(engine, "opening")
    await _reached(engine, patience, guarded=False)
    await _write(engine, "open")  # said, not deleted: a missing record opens nothing
    return await security(engine)


async def _write(engine: ClientEngine, state: State) -> None:
    await engine.host.registry.put(secure_key(engine.cluster), encode_state(state))


async def _reached(engine: ClientEngine, patience: int, *, guarded: bool) -> Security:
    """Wait until all instances have changed over, for `patience` at most, and return the state."""
    until = engine.host.now() + patience
    while True:
        now = await security(engine)
        left = now.open if guarded else now.guarded
        moving = any(one.moving for one in (*now.open, *now.guarded))
        if not (left or moving) or engine.host.now() >= until:
            return now
        await engine.host.sleep(POLL_INTERVAL_NS)
