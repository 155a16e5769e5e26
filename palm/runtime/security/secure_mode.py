"""Switches a running cluster between open and secure.

Every process follows one registry record. First all instances open a new listener, while connections to the previous
address continue. The previous address is closed only when all instances have switched and no connection to it is left.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from palm.core.message import Instance
from palm.core.peers.address import without_key
from palm.errors import BadRequest
from palm.runtime.client.engine import ClientEngine
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import (
    PLACES,
    MemberRecord,
    State,
    decode_state,
    encode_state,
    parse_member_key,
    secure_key,
)

POLL_INTERVAL_NS = 50_000_000


class Security(NamedTuple):
    """The security state of a cluster, for `palm secure status`."""

    state: State
    guarded: list[Instance]
    """The instances that encrypt and admit only members."""
    open: list[Instance]
    """The instances that anybody can connect to."""
    members: Counter[MemberRecord]
    """The number of clients with each kind of rights, excluding the client that makes this query."""


async def security(engine: ClientEngine) -> Security:
    """Return the current state according to the registry. Raises `RegistryError`."""
    records = (await engine.host.registry.get(cluster_prefix(engine.cluster))).records
    values = {record.key: record.value for record in records}
    found = [one for one in map(parse_member_key, values) if one is not None and one[0] != engine.host.transport.peer]
    by_peer = dict(sorted(found, key=lambda one: -PLACES.index(one[1].place)))  # the highest rights come last and win
    members = Counter(one for one in by_peer.values() if one.place != "instances")
    instances = await engine.instances()
    keyed = [one for one in instances if without_key(one.address)[1]]
    state = decode_state(values.get(secure_key(engine.cluster)))
    return Security(state, keyed, [one for one in instances if one not in keyed], members)


async def secure(engine: ClientEngine, patience: int) -> Security:
    """Make the cluster secure. After a `RegistryError`, call this again.

    If an instance has not switched within `patience` (ns), the cluster is opened again and `BadRequest` names the
    instance. Client connections that still use a previous address at that time are closed.
    """
    await _write_state(engine, "securing")
    now = await _wait_for_instances(engine, patience, guarded=True)
    if now.open:
        await open_again(engine, patience)
        names = ", ".join(f"{one.server} {one.peer} on {one.host}" for one in now.open)
        raise BadRequest(
            f"the cluster is still open: {len(now.open)} of its instances did not switch, because they run an older "
            f"release or cannot reach the registry ({names}); restart them with this release and try again"
        )
    await _write_state(engine, "on")
    return await security(engine)


async def open_again(engine: ClientEngine, patience: int) -> Security:
    """Make the cluster open to anybody who can reach its ports. After a `RegistryError`, call this again."""
    await _write_state(engine, "opening")
    await _wait_for_instances(engine, patience, guarded=False)
    await _write_state(engine, "open")  # deleting the record would look like data loss
    return await security(engine)


async def _write_state(engine: ClientEngine, state: State) -> None:
    await engine.host.registry.put(secure_key(engine.cluster), encode_state(state))


async def _wait_for_instances(engine: ClientEngine, patience: int, *, guarded: bool) -> Security:
    """Wait up to `patience` (ns) for all instances to switch, and return the state."""
    until = engine.host.now() + patience
    while True:
        now = await security(engine)
        left = now.open if guarded else now.guarded
        moving = any(one.moving for one in (*now.open, *now.guarded))
        if not (left or moving) or engine.host.now() >= until:
            return now
        await engine.host.sleep(POLL_INTERVAL_NS)
