"""Switches secure mode on or off in a running cluster.

The mode is stored in one registry record, which every process watches. When the mode changes, each instance first
starts listening on a new address, and keeps its existing connections to the old address open. An instance stops
listening on its old address only when all instances have switched and no connection to the old address is left.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from palm.core.message import Instance, Peer
from palm.core.peers.address import without_key
from palm.errors import BadRequest
from palm.ports.registry import Revision
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.survey import survey_instances
from palm.wire.record import client_key, cluster_prefix
from palm.wire.secure_record import (
    ROLE_PREFIXES,
    MemberRecord,
    State,
    decode_state,
    encode_state,
    is_turned_off,
    parse_member_key,
    secure_key,
)

POLL_INTERVAL_NS = 50_000_000
CLIENT_TIMEOUT_NS = 3_000_000_000
"""How long the switch waits for clients to register with their roles. A frozen or crashed one must not hold it up."""


class Security(NamedTuple):
    """The security state of a cluster, for `palm secure status`."""

    state: State
    guarded: list[Instance]
    """The instances that encrypt their connections and accept only cluster members."""
    open: list[Instance]
    """The instances that accept connections from anybody, without authentication."""
    members: Counter[MemberRecord]
    """For each set of permissions, the number of clients that have those permissions. The client that asks for the
    security state is not counted.
    """
    is_turned_off: bool
    """Whether the state is the result of `palm secure off`."""


async def security(engine: ClientEngine) -> Security:
    """Read the cluster's current security state from the registry. Raises `RegistryError` if the registry is
    unavailable.
    """
    records = (await engine.host.registry.get(cluster_prefix(engine.cluster))).records
    values = {record.key: record.value for record in records}
    parsed = [
        pair for pair in map(parse_member_key, values) if pair is not None and pair[0] != engine.host.transport.peer
    ]
    # The most privileged record wins.
    by_peer = dict(sorted(parsed, key=lambda pair: -ROLE_PREFIXES.index(pair[1].role)))
    members = Counter(member for member in by_peer.values() if member.role != "instances")
    instances = await engine.instances()
    encrypted = [instance for instance in instances if without_key(instance.address)[1]]
    unencrypted = [instance for instance in instances if instance not in encrypted]
    record = values.get(secure_key(engine.cluster))
    return Security(decode_state(record), encrypted, unencrypted, members, is_turned_off(record))


async def secure(engine: ClientEngine, timeout_ns: int) -> Security:
    """Switch the cluster to secure mode. If a `RegistryError` is raised, call this function again to complete the
    switch.

    If some instance has not switched within `timeout_ns` nanoseconds, a `BadRequest` that names the instance is
    raised. The switch is then undone, provided that the whole cluster was open before. Any client connections that
    still use an instance's previous address after that time are closed.
    """
    before = await security(engine)
    if before.state != "on":
        await _wait_for_clients(engine, await _write_state(engine, "securing"), min(timeout_ns, CLIENT_TIMEOUT_NS))
    status = await _wait_for_instances(engine, timeout_ns, guarded=True)
    if status.open:
        outcome = "the cluster is only partly secure"
        if status.state == "securing" and await _was_open(engine, before, status.open):
            await _open(engine, timeout_ns, is_undo=True)
            outcome = "the cluster is still open"
        names = ", ".join(f"{instance.server} {instance.peer} on {instance.host}" for instance in status.open)
        raise BadRequest(
            f"{outcome}: {len(status.open)} of its instances did not switch, because they are too old or "
            f"cannot reach the registry ({names}); restart them with this release and try again"
        )
    await _write_state(engine, "on")
    return await security(engine)


async def disable_security(engine: ClientEngine, timeout_ns: int) -> Security:
    """Switch secure mode off, so that anybody who can reach the cluster's ports can use it. If a `RegistryError` is
    raised, call this function again to complete the switch.
    """
    await _open(engine, timeout_ns, is_undo=False)
    return await security(engine)


async def _was_open(engine: ClientEngine, before: Security, remaining: list[Instance]) -> bool:
    """Whether no instance was secure before the switch.

    An instance that cannot be reached at its unencrypted address may be a secure one, whose old record has come back
    with a restore of the registry.
    """
    if before.guarded or before.state not in ("open", "opening"):
        return False
    return all(status.state != "unreachable" for status in await survey_instances(engine, remaining))


async def _open(engine: ClientEngine, timeout_ns: int, *, is_undo: bool) -> None:
    await _write_state(engine, "opening", is_undo)
    await _wait_for_instances(engine, timeout_ns, guarded=False)
    await _write_state(engine, "open", is_undo)  # deleting the record would look like data loss


async def _write_state(engine: ClientEngine, state: State, is_undo: bool = False) -> Revision:
    return await engine.host.registry.put(secure_key(engine.cluster), encode_state(state, is_undo=is_undo))


async def _wait_for_clients(engine: ClientEngine, announced: Revision, timeout_ns: int) -> None:
    """Wait until each client has moved or rewritten its record since the revision `announced`.

    Instances that are encrypted already have nothing to switch, and would otherwise apply the roles before the clients
    have claimed them.
    """
    until = engine.host.now() + timeout_ns
    while engine.host.now() < until:
        clients = await engine.host.registry.get(client_key(engine.cluster, Peer("")))
        if all(record.mod_revision > announced for record in clients.records):
            return
        await engine.host.sleep(POLL_INTERVAL_NS)


async def _wait_for_instances(engine: ClientEngine, timeout_ns: int, *, guarded: bool) -> Security:
    """Wait up to `timeout_ns` nanoseconds for all instances to switch encryption on or off, and return the cluster's
    security state.
    """
    until = engine.host.now() + timeout_ns
    while True:
        status = await security(engine)
        remaining = status.open if guarded else status.guarded
        moving = any(instance.moving for instance in (*status.open, *status.guarded))
        if not (remaining or moving) or engine.host.now() >= until:
            return status
        await engine.host.sleep(POLL_INTERVAL_NS)
