"""Revokes an etcd user's access to a secure cluster, and disconnects the processes that run as that user.

The user's processes cannot be identified directly, because etcd does not record who wrote a key and a process could lie
about its user. To find those processes, the user's roles are removed first, and then every process is asked to rewrite
its own registry record. Without the roles, the user's processes cannot write the cluster's keys. The records that were
not rewritten are then deleted.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from palm.errors import AuthRefused, BadRequest, LeaseLost
from palm.ports.host import Host
from palm.ports.registry import NO_LEASE, Compare, Put, Record, Registry
from palm.runtime.etcd.calls import Calls
from palm.runtime.etcd.client import EtcdClient
from palm.wire import etcd as wire
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import decode_state, encode_state, parse_member_key, secure_key

POLL_INTERVAL_NS = 100_000_000
ADMIN = "root"
"""The name of etcd's built-in administrator, and of the role that allows everything."""


class Revocation(NamedTuple):
    roles: list[str] | None
    """The roles that the user lost; None if etcd has no such user."""
    removed: list[Record]
    """The records of the processes that were disconnected."""


async def revoke(host: Host, cluster: str, user: str, timeout_ns: int) -> Revocation:
    """Revoke the access of the etcd user `user` to the cluster. `host.registry` must be logged in as an etcd
    administrator.

    Raises `BadRequest` if the cluster is not secure or etcd has authentication disabled, and `RegistryError` if a
    request to etcd fails.
    """
    registry = host.registry
    assert isinstance(registry, EtcdClient), "managing users is not part of the registry port"
    await _secure_record(registry, cluster)
    if not await registry.requires_login():
        raise BadRequest("etcd has authentication disabled, so its users have no effect; run `etcdctl auth enable`")
    roles = await _remove_roles(registry.calls, cluster, user)
    return Revocation(roles, await roll_call(host, cluster, timeout_ns))


async def _remove_roles(calls: Calls, cluster: str, user: str) -> list[str] | None:
    """Remove from `user` every etcd role that gives access to the cluster's keys, and return the names of those roles.

    Returns None if etcd has no such user. The user keeps any roles that cover only keys outside the cluster.
    """
    try:
        roles = (await calls.send(wire.USER_GET, wire.AuthUserGetRequest(name=user))).roles
    except AuthRefused as error:
        if "user name not found" in str(error):  # etcd has no status code of its own for this
            return None
        raise
    removed = [role for role in roles if await _gives_access(calls, role, cluster_prefix(cluster).encode())]
    for role in removed:
        await calls.send(wire.USER_REVOKE_ROLE, wire.AuthUserRevokeRoleRequest(name=user, role=role))
    return removed


async def roll_call(host: Host, cluster: str, timeout_ns: int) -> list[Record]:
    """Ask every cluster member to rewrite its registry record. Remove the members that have not done so within
    `timeout_ns`, and return their records.

    A legitimate process may fail to respond because it is frozen. Such a process loses its etcd lease, and then
    registers again as it would after any other lost lease.
    """
    registry, secure = host.registry, await _secure_record(host.registry, cluster)
    request = await registry.transact(
        [Compare(key=secure.key, target="mod", value=secure.mod_revision)],
        [Put(key=secure.key, value=encode_state("on", roll_call=secure.mod_revision))],
    )
    if not request.succeeded:
        raise BadRequest("another `palm secure` command is changing this cluster; try again")
    deadline = host.now() + timeout_ns
    while True:
        members = [
            member for member in (await registry.get(cluster_prefix(cluster))).records if parse_member_key(member.key)
        ]
        absent = [member for member in members if member.mod_revision < request.revision]
        if not absent or host.now() >= deadline:
            break
        await host.sleep(POLL_INTERVAL_NS)
    confirmed = {member.lease for member in members if member.mod_revision > request.revision}
    for record in absent:
        if record.lease == NO_LEASE or record.lease in confirmed:
            await registry.delete(record.key)
        else:
            with suppress(LeaseLost):
                await registry.revoke(record.lease)  # also deletes the key that makes an instance the leader
    return absent


async def _secure_record(registry: Registry, cluster: str) -> Record:
    """Return the registry record that marks the cluster as secure. Raises `BadRequest` if the cluster is not secure."""
    key = secure_key(cluster)
    record = (await registry.get(key)).find(key)
    if record is not None and decode_state(record.value) == "on":
        return record
    raise BadRequest(f"the cluster {cluster} is not secure, so anybody can use it; run `palm secure on` first")


async def _gives_access(calls: Calls, role: str, prefix: bytes) -> bool:
    if role == ADMIN:
        return True
    permissions = (await calls.send(wire.ROLE_GET, wire.AuthRoleGetRequest(role=role))).perm
    return any(_overlaps(permission, prefix) for permission in permissions)


def _overlaps(permission: wire.Permission, prefix: bytes) -> bool:
    if not permission.range_end:
        return permission.key.startswith(prefix)
    is_unbounded = permission.range_end == b"\0"
    return permission.key < wire.prefix_end(prefix) and (is_unbounded or permission.range_end > prefix)
