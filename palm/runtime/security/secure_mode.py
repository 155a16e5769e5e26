"""Switches secure mode on or off in a running cluster.

The mode is stored in one registry record, which every process watches. When the mode changes, each instance first
starts listening on a new address, and keeps its connections on the previous address. The previous address is closed
only when all instances have switched and no connection to it is left.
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
    """The instances that encrypt their connections and accept only cluster members."""
    open: list[Instance]
    """The instances that anybody can connect to."""
    members: Counter[MemberRecord]
    """The number of clients with each set of permissions, excluding the client that makes this query."""


async def security(engine: ClientEngine) -> Security:
    """Read the cluster's current security state from the registry. Raises `RegistryError` if the registry is
    unavailable.
    """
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
    """Switch the cluster to secure mode. If a `RegistryError` is raised, call this function again to complete the
    switch.

    If some instance has not switched within `patience` nanoseconds, secure mode is switched off again, and a
    `BadRequest` that names the instance is raised. Any client connections that still use an instance's previous address
    after that time are closed.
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
    """Switch secure mode off, so that anybody who can reach the cluster's ports can use it. If a `RegistryError` is
    raised, call this function again to complete the switch.
    """
    await _write_state(engine, "opening")
    await _wait_for_instances(engine, patience, guarded=False)
    await _write_state(engine, "open")  # deleting the record would look like data loss
    return await security(engine)


async def _write_state(engine: ClientEngine, state: State) -> None:
    await engine.host.registry.put(secure_key(engine.cluster), encode_state(state))


async def _wait_for_instances(engine: ClientEngine, patience: int, *, guarded: bool) -> Security:
    """Wait up to `patience` nanoseconds for all instances to switch encryption on or off, and return the cluster's
    security state.
    """
    until = engine.host.now() + patience
    while True:
        now = await security(engine)
        left = now.open if guarded else now.guarded
        moving = any(one.moving for one in (*now.open, *now.guarded))
        if not (left or moving) or engine.host.now() >= until:
            return now
        await engine.host.sleep(POLL_INTERVAL_NS)
